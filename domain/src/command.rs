//! Commands: every change that can be requested of the replicated state. A command contains everything that `apply`
//! needs: the proposer puts time, ids and random values into it.
//!
//! Strings that refer to objects may hold a name, an id or an unambiguous prefix of an id; `apply` resolves them.
//! Fields are named like the fields of the objects that they fill; exceptions are documented at the field or command.

mod backups;
mod checkpoint;
mod egress;
mod eviction;
mod fields;
mod gateway;
mod image;
mod life;
mod map;
mod membership;
mod owner;
mod reassignment;
mod resume;
mod review;
mod snapshot;
mod store;
mod template;
mod vm;
mod volume;

pub use self::{
    backups::*, checkpoint::*, egress::*, eviction::*, fields::*, gateway::*, image::*, life::*,
    map::*, membership::*, owner::*, reassignment::*, resume::*, review::*, snapshot::*, store::*,
    template::*, vm::*, volume::*,
};
use crate::layout::layouts;

/// Defines [`Command`] with one variant for each struct, by its stored number. A new command names its feature, as in
/// `99: Rename in "release-0.9"`.
macro_rules! commands {
    ($($number:literal: $name:ident $(in $feature:literal)?,)+) => {
        /// A change of the replicated state.
        #[allow(clippy::large_enum_variant, reason = "commands exist briefly, and few at a time")]
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Command {
            $($name($name),)+
        }

        $(impl From<$name> for Command {
            fn from(command: $name) -> Self {
                Self::$name(command)
            }
        })+

        layouts! {
            enum Command { $($number: $name(command) $(in $feature)?),+ }
        }
    };
}

commands! {
    0: Found,
    1: CreateToken,
    2: RevokeToken,
    3: IssueCertificate,
    4: RevokeCertificate,
    5: ReplaceAuthority,
    6: SignWithNewAuthority,
    7: FinishAuthority,
    8: ReportTrust,
    9: Join,
    10: WithdrawJoin,
    11: ForgetNewcomers,
    12: ReportNode,
    13: RaiseVersion,
    14: MoveNode,
    15: DeleteNode,
    16: LabelNode,
    17: CordonNode,
    18: DrainNode,
    19: WakeNode,
    20: StayOnNode,
    21: ImportImage,
    22: ReportImage,
    23: DeleteImage,
    24: CreateVm,
    25: SetPower,
    26: DeleteVm,
    27: ReportVms,
    28: ReportSteps,
    29: CreateSnapshot,
    30: ResetVm,
    31: SuspendVm,
    32: MoveVm,
    33: Arrive,
    34: Fork,
    35: ForkGroup,
    36: GroupCaptured,
    37: ReportGroup,
    38: DeleteGroup,
    39: SnapshotReady,
    40: ReportChildren,
    41: FailOperation,
    42: CloseParts,
    43: CancelOperation,
    44: TagSnapshot,
    45: WarmSnapshot,
    46: ReplicateSnapshot,
    47: ProtectVm,
    48: GuardVms,
    49: RestoreVms,
    50: TakeScheduled,
    51: PlaceCopies,
    52: DeleteSnapshot,
    53: LostSnapshot,
    54: HoldSnapshot,
    55: SecureSnapshot,
    56: CreateLease,
    57: RenewLease,
    58: EndLease,
    59: SetLife,
    60: Expire,
    61: StartMap,
    62: PlaceMap,
    63: TakeMap,
    64: ReportMap,
    65: EndMap,
    66: CancelMap,
    67: DeleteMap,
    68: SetQuota,
    69: DeleteQuota,
    70: Share,
    71: Purged,
    72: ReportPorts,
    73: SetBootTimeout,
    74: ResizeVm,
    75: SetLayers,
    76: ReportLayers,
    77: ReportDevices,
    78: ReleaseDevice,
    79: ReclaimDevice,
    80: CreateKey,
    81: SetServing,
    82: EnableFeatures,
    83: SetEgress in "egress",
    84: SetEgressLimit in "egress",
    85: CreateVault in "egress",
    86: PutSecret in "egress",
    87: DeleteSecret in "egress",
    88: SetLock in "templates",
    89: TagTemplate in "templates",
    90: DeleteTemplate in "templates",
    91: CreateBuild in "templates",
    92: AdvanceBuild in "templates",
    93: ImportSnapshot in "history",
    94: RedeemLink in "sessions",
    95: Evict in "eviction",
    96: SetImageCopies in "eviction",
    97: SetBucket in "bucket",
    98: UnsetBucket in "bucket",
    99: BeginUploads in "bucket",
    100: FinishUploads in "bucket",
    101: AbandonUploads in "bucket",
    102: LoseUploads in "bucket",
    103: ReleaseFiles in "bucket",
    104: SetSecondCopies in "second-copies",
    105: ReportDrainCopies in "second-copies",
    106: AdoptBackups in "bucket",
    107: BeginBackup in "bucket",
    108: FinishBackup in "bucket",
    109: ExpireBackups in "bucket",
    110: ReportBackups in "bucket",
    111: ClaimResume in "resume-anywhere",
    112: ReassignResume in "resume-anywhere",
    113: CreateVolume in "volumes",
    114: ResizeVolume in "volumes",
    115: DeleteVolume in "volumes",
    116: VolumeCreated in "volumes",
    117: ReportVolumeUsage in "volumes",
    118: ReportVolumeFolder in "volumes",
    119: MoveVolume in "volumes",
    120: ReportDrainVolumes in "volumes",
    121: SetIsolationLimit in "isolation",
    122: ReportSize in "kept-sizes",
    123: ClaimVms in "reassignment",
    124: ReassignVms in "reassignment",
    125: SetCheckpoints in "checkpoints",
    126: RecordSteps in "checkpoints",
    127: SaveBeforeUndo in "checkpoints",
    128: ReportHost in "restore-review",
    129: BeginStep in "running-steps",
    130: ThinCheckpoints in "yielding-checkpoints",
    131: Migrate,
}

impl Command {
    /// The text by which a user's command names an existing snapshot.
    pub fn snapshot_name(&self) -> Option<&str> {
        match self {
            Self::Fork(Fork { source, .. }) | Self::StartMap(StartMap { source, .. }) => {
                match source {
                    ForkSource::Snapshot { snapshot, .. } => Some(snapshot),
                    ForkSource::Vm(_) => None,
                }
            }
            Self::Share(Share { object, .. }) | Self::SetLife(SetLife { object, .. }) => {
                match object {
                    ObjectName::Snapshot(snapshot) => Some(snapshot),
                    _ => None,
                }
            }
            Self::ResetVm(reset) => Some(&reset.to.as_ref()?.0),
            Self::TagSnapshot(TagSnapshot { snapshot, .. })
            | Self::TagTemplate(TagTemplate { snapshot, .. })
            | Self::WarmSnapshot(WarmSnapshot { snapshot, .. })
            | Self::ReplicateSnapshot(ReplicateSnapshot { snapshot, .. })
            | Self::DeleteSnapshot(DeleteSnapshot { snapshot }) => Some(snapshot),
            _ => None,
        }
    }
}
