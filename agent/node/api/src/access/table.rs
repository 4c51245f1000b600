//! The permission that each call needs.

use domain::Role;

/// The permission that a call needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    /// A user with at least this role, or access to the Unix socket.
    Role(Role),
    /// A join token.
    Token,
    /// The certificate of a node of the cluster.
    Node,
    /// A node of the cluster, or a removed node that is still a member of the Raft group. Raft may need its vote until
    /// it has left.
    RaftMember,
}

pub(super) const VIEWER: Permission = Permission::Role(Role::Viewer);
pub(super) const OPERATOR: Permission = Permission::Role(Role::Operator);
pub(super) const ADMIN: Permission = Permission::Role(Role::Admin);
const TOKEN: Permission = Permission::Token;
const NODE: Permission = Permission::Node;
const RAFT_MEMBER: Permission = Permission::RaftMember;

pub(super) const SCREEN_SERVICE: &str = "forkypig.v1.ScreenService";

/// The methods of all services, each with the permission that it needs. Calls that are not listed are always refused.
pub(super) const TABLE: &[(&str, &[(&str, Permission)])] = &[
    (
        "forkypig.v1.ClusterService",
        &[
            ("GetStatus", VIEWER),
            ("CheckHost", VIEWER),
            ("CreateToken", ADMIN),
            ("ListTokens", ADMIN),
            ("RevokeToken", ADMIN),
            ("CreateCertificate", ADMIN),
            ("ListCertificates", ADMIN),
            ("RevokeCertificate", ADMIN),
            ("GetAuthority", VIEWER),
            ("ReplaceAuthority", ADMIN),
            ("FinishAuthority", ADMIN),
            ("CreateBackup", ADMIN),
        ],
    ),
    (
        "forkypig.v1.NodeService",
        &[
            ("ListNodes", VIEWER),
            ("GetNode", VIEWER),
            ("LabelNode", ADMIN),
            ("CordonNode", ADMIN),
            ("DrainNode", ADMIN),
            ("DeleteNode", ADMIN),
            ("LeaveNode", ADMIN),
        ],
    ),
    (
        "forkypig.v1.ImageService",
        &[
            ("ImportImage", OPERATOR),
            ("FindImageFiles", OPERATOR),
            ("ReadOutline", OPERATOR),
            ("ReadGuestFiles", OPERATOR),
            ("CommitImage", OPERATOR),
            ("ListImages", VIEWER),
            ("GetImage", VIEWER),
            ("DeleteImage", OPERATOR),
            ("UpdateImage", OPERATOR),
            ("ReplicateImage", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.VmService",
        &[
            ("CreateVm", OPERATOR),
            ("ListVms", VIEWER),
            ("GetVm", VIEWER),
            ("SetVmPower", OPERATOR),
            ("DeleteVm", OPERATOR),
            ("ResetVm", OPERATOR),
            ("SuspendVm", OPERATOR),
            ("MoveVm", OPERATOR),
            ("ProtectVm", OPERATOR),
            ("ResizeVm", OPERATOR),
            ("WaitVm", VIEWER),
            ("Fork", OPERATOR),
            ("ForkGroup", OPERATOR),
            ("ListGroups", VIEWER),
            ("GetGroup", VIEWER),
            ("DeleteGroup", OPERATOR),
            ("ReadLogs", VIEWER),
            ("Console", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.SnapshotService",
        &[
            ("CreateSnapshot", OPERATOR),
            ("ListSnapshots", VIEWER),
            ("GetSnapshot", VIEWER),
            ("TagSnapshot", OPERATOR),
            ("WarmSnapshot", OPERATOR),
            ("ReplicateSnapshot", OPERATOR),
            ("DeleteSnapshot", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.GuestService",
        &[
            ("Exec", OPERATOR),
            ("Forward", OPERATOR),
            ("CopyIn", OPERATOR),
            ("CopyOut", OPERATOR),
        ],
    ),
    (
        SCREEN_SERVICE,
        &[
            ("Screenshot", VIEWER),
            ("WatchScreen", VIEWER),
            ("SendInput", OPERATOR),
            ("ControlScreen", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.OperationService",
        &[
            ("ListOperations", VIEWER),
            ("GetOperation", VIEWER),
            ("CancelOperation", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.LeaseService",
        &[
            ("CreateLease", OPERATOR),
            ("RenewLease", OPERATOR),
            ("EndLease", OPERATOR),
            ("ListLeases", VIEWER),
            ("SetKeep", OPERATOR),
            ("SetLock", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.OwnerService",
        &[
            ("Share", OPERATOR),
            ("SetQuota", ADMIN),
            ("GetQuota", VIEWER),
            ("ListQuotas", VIEWER),
            ("DeleteQuota", ADMIN),
            ("SetIsolationLimit", ADMIN),
            ("ListIsolationLimits", VIEWER),
        ],
    ),
    (
        "forkypig.v1.MapService",
        &[
            ("StartMap", OPERATOR),
            ("ListMaps", VIEWER),
            ("GetMap", VIEWER),
            ("ReadMap", VIEWER),
            ("CancelMap", OPERATOR),
            ("DeleteMap", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.LayerService",
        &[("SetLayers", OPERATOR), ("ReadLayerIndex", OPERATOR)],
    ),
    (
        "forkypig.v1.VolumeService",
        &[
            ("CreateVolume", OPERATOR),
            ("ListVolumes", VIEWER),
            ("GetVolume", VIEWER),
            ("ResizeVolume", OPERATOR),
            ("DeleteVolume", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.VolumeContentService",
        &[
            ("StatPath", OPERATOR),
            ("ListFolder", OPERATOR),
            ("ReadFile", OPERATOR),
            ("WriteFile", OPERATOR),
            ("CreateFolder", OPERATOR),
            ("UpdatePath", OPERATOR),
            ("RemovePath", OPERATOR),
            ("CopyIn", OPERATOR),
            ("CopyOut", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.DeviceService",
        &[
            ("ListDevices", VIEWER),
            ("ReleaseDevice", ADMIN),
            ("ReclaimDevice", ADMIN),
        ],
    ),
    (
        "forkypig.v1.GatewayService",
        &[
            ("CreateKey", ADMIN),
            ("ListKeys", ADMIN),
            ("RevokeKey", ADMIN),
            ("SetServing", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.EgressService",
        &[
            ("SetEgress", OPERATOR),
            ("ReadConnections", VIEWER),
            ("SetEgressLimit", ADMIN),
            ("ListEgressLimits", VIEWER),
            ("CreateSecret", OPERATOR),
            ("ListSecrets", VIEWER),
            ("DeleteSecret", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.TemplateService",
        &[
            ("CreateBuild", OPERATOR),
            ("UploadArchive", OPERATOR),
            ("StartBuild", OPERATOR),
            ("ReadBuild", VIEWER),
            ("ListBuilds", VIEWER),
            ("CancelBuild", OPERATOR),
            ("TagTemplate", OPERATOR),
            ("DeleteTemplate", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.SpaceService",
        &[("GetSpace", VIEWER), ("Prune", ADMIN)],
    ),
    (
        "forkypig.v1.StoreService",
        &[
            ("SetStore", ADMIN),
            ("GetStore", ADMIN),
            ("SyncStore", ADMIN),
            ("CheckStore", ADMIN),
            ("UnsetStore", ADMIN),
            ("SetSecondCopies", ADMIN),
        ],
    ),
    (
        "forkypig.v1.HistoryService",
        &[
            ("GetHistory", VIEWER),
            ("Diff", OPERATOR),
            ("SetCheckpoints", OPERATOR),
            ("Undo", OPERATOR),
            ("Bisect", OPERATOR),
            ("Apply", OPERATOR),
            ("OpenChanges", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.ArchiveService",
        &[
            ("ExportSnapshot", OPERATOR),
            ("ImportSnapshot", OPERATOR),
            ("PushSnapshot", OPERATOR),
            ("PullSnapshot", OPERATOR),
            ("PullImage", OPERATOR),
            ("ResolveTag", OPERATOR),
        ],
    ),
    (
        "forkypig.v1.SessionService",
        &[
            ("CreateLink", VIEWER),
            ("RedeemLink", VIEWER),
            ("GetSession", VIEWER),
            ("EndSession", VIEWER),
        ],
    ),
    ("forkypig.v1.EventService", &[("ReadEvents", VIEWER)]),
    (
        "forkypig.v1.JoinService",
        &[("Join", TOKEN), ("WithdrawJoin", TOKEN)],
    ),
    (
        "forkypig.peer.v1.RaftService",
        &[
            ("AppendEntries", RAFT_MEMBER),
            ("Vote", RAFT_MEMBER),
            ("InstallSnapshot", RAFT_MEMBER),
            ("Propose", RAFT_MEMBER),
            ("HearLeader", RAFT_MEMBER),
            ("ReadIndex", RAFT_MEMBER),
        ],
    ),
    (
        "forkypig.peer.v1.PeerService",
        &[
            ("RenewLease", NODE),
            ("Observe", NODE),
            ("PrepareFork", NODE),
            ("ReceiveVm", NODE),
            ("FetchAuthority", NODE),
            ("FetchImage", NODE),
            ("ConfirmCopies", NODE),
            ("HurrySync", NODE),
            ("CancelCall", NODE),
            ("ConfirmMigration", NODE),
            ("FetchCopies", NODE),
            ("MeasureSpace", NODE),
            ("PruneNode", NODE),
            ("DescribeFile", NODE),
            ("ReadFile", NODE),
            ("ReadConsole", NODE),
            ("Console", NODE),
            ("Exec", NODE),
            ("WaitGuest", NODE),
            ("GrowDisk", NODE),
            ("EnforceEgress", NODE),
            ("ReadJournal", NODE),
            ("Forward", NODE),
            ("Carry", NODE),
            ("EndStep", NODE),
            ("AwaitCheckpoints", NODE),
            ("AwaitCall", NODE),
            ("Screenshot", NODE),
            ("SendInput", NODE),
            ("WatchScreen", NODE),
            ("ControlScreen", NODE),
            ("CopyIn", NODE),
            ("CopyOut", NODE),
            ("UploadArchive", NODE),
            ("StartBuild", NODE),
            ("ReadBuild", NODE),
        ],
    ),
    (
        "forkypig.peer.v1.StoreNodeService",
        &[("ProbeStore", NODE), ("ObserveStore", NODE)],
    ),
    (
        "forkypig.peer.v1.VolumeNodeService",
        &[
            ("ConnectVolume", NODE),
            ("ImportVolume", NODE),
            ("ConfirmVolume", NODE),
            ("CheckHostFolder", NODE),
        ],
    ),
    (
        "grpc.health.v1.Health",
        &[("Check", VIEWER), ("Watch", VIEWER), ("List", VIEWER)],
    ),
    (
        "grpc.reflection.v1.ServerReflection",
        &[("ServerReflectionInfo", VIEWER)],
    ),
];
/// Returns the permission that a call needs. `call` is its path without the leading slash. `None` if the call is
/// unknown.
pub(super) fn permission_for(call: &str) -> Option<Permission> {
    let (service, method) = call.split_once('/')?;
    let (_, methods) = TABLE.iter().find(|(name, _)| *name == service)?;
    let found = methods.iter().find(|(name, _)| *name == method);
    found.map(|(_, permission)| *permission)
}
