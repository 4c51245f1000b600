//! Commands: every change that can be requested of the replicated state. A command contains everything that `apply`
//! needs: the proposer puts time, ids and random values into it.

mod fields;
mod gateway;

use std::collections::BTreeMap;

pub use self::{fields::*, gateway::*};
use super::{
    authority::{AuthorityCertificate, Fingerprint, NodeTrust},
    ids::{
        CertificateId, ClusterId, ImageId, LeaseId, MapId, NodeId, OperationId, SnapshotId,
        TokenId, VmId,
    },
    model::{
        Accelerator, Blob, Capacity, CaptureMode, Checksums, ChildResult, Content, DiskBlob,
        FileId, Firmware, FirstBoot, GuestAgent, HostDevice, Labels, Life, Limits, Machine,
        MapAsker, MapJob, MapResult, Millis, Network, ObjectId, RestartPolicy, Role, Schedule,
        Unready,
    },
    quotas::Quota,
};

/// A change of the replicated state. Strings that refer to objects may hold a name, an id or an unambiguous prefix of
/// an id; `apply` resolves them. Fields are named like the fields of the objects that they fill; exceptions are
/// documented at the field or variant.
#[allow(missing_docs)] // See the doc comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Founds the cluster and adds its first node as number 1. The first command of every cluster.
    Found {
        cluster: ClusterId,
        name: String,
        address: String,
    },

    // -- Trust and membership ----------------------------------------------------------------------------------------
    /// Records a join token.
    CreateToken {
        id: TokenId,
        key_hash: [u8; 32],
        expires_at: Millis,
        authority: Fingerprint,
    },
    /// Deletes a join token.
    RevokeToken { id: String },
    /// Records a certificate before it is signed. Answered with `Response::Certificate`.
    IssueCertificate {
        id: CertificateId,
        name: String,
        owner: String,
        role: Role,
        expires_at: Millis,
        authority: Fingerprint,
        /// True revokes a valid certificate with this name. False refuses the command if there is one.
        replace: bool,
    },
    /// Revokes a certificate. Answered with `Response::Certificate`.
    RevokeCertificate { certificate: String },
    /// Starts to replace the certificate authority, or starts over if the new authority has not signed anything yet. In
    /// a later phase the command can only record, with `is_compromised`, that the old key was stolen.
    ReplaceAuthority {
        old: AuthorityCertificate,
        new: AuthorityCertificate,
        cross: Vec<u8>,
        is_compromised: bool,
    },
    /// Makes the new authority sign. Takes effect only if all nodes except `absent` hold its key.
    SignWithNewAuthority { number: u64, absent: Vec<NodeId> },
    /// Ends the trust in the old authority. Without `force`, refused while a node still uses a certificate signed by
    /// it.
    FinishAuthority { force: bool },
    /// Reports a node's certificate and trusted authority.
    ReportTrust { node: NodeId, trust: NodeTrust },
    /// Admits a new node with a join token. Answered with `Response::Node`. The node's agent must start before
    /// `start_by` or before the token expires, whichever is later. Refused if no valid token has this hash, if the name
    /// is taken, or if the agent does not understand the cluster's format version. Until the node has started, the
    /// token can be used again with the same name; the node then gets a new number.
    Join {
        key_hash: [u8; 32],
        name: String,
        address: String,
        newest_version: u32,
        start_by: Millis,
    },
    /// Forgets the node that a token admitted and that gave up before its first start. The token can be used again.
    WithdrawJoin { key_hash: [u8; 32] },
    /// Forgets new nodes that have not started before their deadline.
    ForgetNewcomers,
    /// Reports the address and capacity of a node whose agent has started.
    ReportNode {
        node: NodeId,
        address: String,
        capacity: Capacity,
    },
    /// Raises the format version of the cluster. Refused if a node has not reported that it understands version `to`.
    RaiseVersion { to: u32 },
    /// Changes a node's address.
    MoveNode { node: NodeId, address: String },
    /// Removes a node permanently. Objects that exist only on this node are lost; without `force` the command is
    /// refused if there are any. Answered with `Response::DeletedNode`.
    DeleteNode { node: String, force: bool },
    /// Sets and removes a node's labels.
    LabelNode {
        node: String,
        set: Labels,
        remove: Vec<String>,
    },
    /// Allows or forbids the placement of new VMs on a node. Allowing it also ends a drain.
    CordonNode { node: String, schedulable: bool },
    /// Stops placing new VMs on a node and moves its VMs to other nodes, including VMs whose earlier move failed.
    /// `voters` are the Raft voters and `silent` the unreachable ones, as the proposer knows them. Without `force`,
    /// refused if fewer than a majority of the voters would remain; silent and drained voters do not count.
    DrainNode {
        node: String,
        voters: Vec<NodeId>,
        silent: Vec<NodeId>,
        force: bool,
        /// True suspends the VMs in place until the host has restarted, instead of moving them.
        rest: bool,
    },
    /// Resumes the VMs that were suspended for a restart of the node's host. Does nothing if the node was not drained
    /// for that.
    WakeNode { node: NodeId },
    /// Records that a VM could not be moved away from a drained node.
    StayOnNode {
        node: NodeId,
        vm: VmId,
        reason: String,
    },

    // -- Images ------------------------------------------------------------------------------------------------------
    /// Adds an image whose files are on `node`.
    ImportImage {
        id: ImageId,
        name: String,
        kernel: Option<Blob>,
        initrd: Option<Blob>,
        disk: Option<DiskBlob>,
        cmdline: String,
        ready_line: Option<String>,
        boot_timeout_ms: u64,
        guest_agent: GuestAgent,
        /// The firmware that starts the disk, if the image has no kernel.
        firmware: Option<Firmware>,
        is_layer: bool,
        node: NodeId,
    },
    /// Reports that a node has fetched an image's files.
    ReportImage { image: ImageId, node: NodeId },
    /// Deletes an image.
    DeleteImage { image: String },
    /// Changes the boot timeout of an image's guests.
    SetBootTimeout { image: String, boot_timeout_ms: u64 },

    // -- VMs ---------------------------------------------------------------------------------------------------------
    /// Creates a VM. `node` is the user's choice; without one, the planner chooses the least loaded suitable node (see
    /// `state::placement`).
    CreateVm {
        id: VmId,
        name: String,
        image: String,
        node: Option<String>,
        constraints: Constraints,
        candidates: Vec<Candidate>,
        cpus: u32,
        memory_bytes: u64,
        disk_bytes: u64,
        machine: Machine,
        accelerator: Accelerator,
        cpu_model: Option<String>,
        cmdline: String,
        /// Resource limits of the QEMU process.
        limits: Limits,
        restart: RestartPolicy,
        labels: Labels,
        network: Network,
        /// In any order, without duplicates.
        publish: Vec<u16>,
        self_fork: u32,
        unready: Unready,
        life: Life,
        schedule: Option<Schedule>,
        /// Whether the VM is restored on another node if its node is lost.
        ha: bool,
        /// The group to join. Created if the owner has no group of this name.
        group: Option<String>,
        /// Host ports that the user chose for published ports, by guest port.
        node_ports: BTreeMap<u16, u16>,
        /// What the guest gets when it boots for the first time. Requires an image that boots from its disk.
        first_boot: Option<FirstBoot>,
        attach: Attach,
    },
    /// Changes a VM's desired power state.
    SetPower { vm: String, action: PowerAction },
    /// Deletes a VM. A running VM is deleted only with `force`.
    DeleteVm { vm: String, force: bool },
    /// Grows a VM's disk.
    ResizeVm { vm: String, disk_bytes: u64 },
    /// Changes the layers of a running or stopped VM. Answered with `Response::Vm`.
    SetLayers { vm: String, to: Vec<MountRequest> },
    /// Reports the result of a change of layers, or that a guest no longer uses a replaced layer.
    ReportLayers { report: LayersReport },
    /// Reports all devices of a node.
    ReportDevices { node: NodeId, all: Vec<HostDevice> },
    /// Lets VMs use a device, or changes its name.
    ReleaseDevice {
        node: String,
        address: String,
        name: String,
    },
    /// Returns a device that no VM has to its host.
    ReclaimDevice { node: String, address: String },
    /// Reports the host ports that forward to a VM's published ports, by guest port.
    ReportPorts { vm: VmId, ports: BTreeMap<u16, u16> },
    /// Reports the states of VMs as their node sees them.
    ReportVms {
        node: NodeId,
        reports: Vec<VmReport>,
    },
    /// Reports all failed setup steps of a VM. Used when steps fail after the fork was answered.
    ReportSteps {
        vm: VmId,
        /// The boot that the report is about. Ignored if it is not the current one.
        boot: u64,
        failed: Vec<String>,
    },

    // -- Snapshots and forks -----------------------------------------------------------------------------------------
    /// Starts to capture a VM.
    CreateSnapshot {
        operation: OperationId,
        vm: String,
        name: Option<String>,
        mode: CaptureMode,
        life: Life,
        /// How many nodes must hold the snapshot; 0 for no requirement.
        replicas: u32,
        candidates: Vec<Candidate>,
        expires_at: Millis,
    },
    /// Starts to set a VM to a snapshot. `to` is the snapshot and, if the user wrote `VM@SNAPSHOT`, the VM's name or
    /// id. With `None`, a suspended VM is resumed.
    ResetVm {
        operation: OperationId,
        vm: String,
        to: Option<(String, Option<String>)>,
        paused: bool,
        expires_at: Millis,
    },
    /// Starts to capture a VM to disk and to end its process.
    SuspendVm {
        operation: OperationId,
        vm: String,
        mode: CaptureMode,
        expires_at: Millis,
    },
    /// Starts to move a VM to `node`. Without `node`, the planner chooses among the online nodes in `candidates`.
    MoveVm {
        operation: OperationId,
        vm: String,
        node: Option<String>,
        candidates: Vec<Candidate>,
        expires_at: Millis,
    },
    /// Assigns a moved VM to its destination. `content` is set if the VM's process moves: it is the snapshot that the
    /// destination loads. `disk` lists the disk layers of a VM that moves without a process and has run before. Refused
    /// if the operation has ended.
    Arrive {
        operation: OperationId,
        node: NodeId,
        content: Option<Content>,
        disk: Option<Vec<FileId>>,
    },
    /// Starts a fork: adds the operation, the children and, if a VM is forked, the snapshot. With `by_guest`, the fork
    /// was requested by the VM's own guest; it is refused if the children would exceed the family's `self_fork` limit.
    Fork {
        operation: OperationId,
        source: ForkSource,
        count: u32,
        name: Option<String>,
        mode: CaptureMode,
        paused: bool,
        labels: Labels,
        settings: Labels,
        by_guest: bool,
        /// Whether the request contained secrets. The secrets themselves never enter the state.
        has_secrets: bool,
        attach: Attach,
        placing: Placing,
        /// How long the children are kept.
        life: Life,
        constraints: Constraints,
        candidates: Vec<Candidate>,
        expires_at: Millis,
    },
    /// Starts to fork a group `count` times, with one operation for each member. `operation` is the first; the ids of
    /// the others are given by [`OperationId::part`]. Each operation creates `count` children, one for each copy of the
    /// group.
    ForkGroup {
        operation: OperationId,
        group: String,
        count: u32,
        /// Name of the copies. Without one, the copies are named after the group, with the next free numbers.
        name: Option<String>,
        mode: CaptureMode,
        /// How long the members of the copies are kept.
        life: Life,
        candidates: Vec<Candidate>,
        expires_at: Millis,
    },
    /// Reports that all members of a group were captured at the same instant, with the content for each operation.
    GroupCaptured {
        captured: Vec<(OperationId, Content)>,
    },
    /// Reports results for the children of a group fork's operations.
    ReportGroup {
        results: Vec<(OperationId, Vec<(u32, ChildResult)>)>,
    },
    /// Deletes all members of a group. Running members are deleted only with `force`.
    DeleteGroup { group: String, force: bool },
    /// Reports that a capture is complete and the snapshot can be forked. Ends an operation of kind `Snapshot`.
    SnapshotReady {
        operation: OperationId,
        content: Content,
    },
    /// Reports results for an operation's children. The operation completes when all results are known.
    ReportChildren {
        operation: OperationId,
        results: Vec<(u32, ChildResult)>,
    },
    /// Fails an operation. Deletes its children that are not known to run, and its snapshot unless that is ready and
    /// named. Does nothing if the operation has already ended.
    FailOperation {
        operation: OperationId,
        reason: String,
        cancelled: bool,
    },
    /// Fails the open captures and children of a node that has been silent for too long. The rest of each fork
    /// continues without them.
    CloseParts { node: NodeId, reason: String },
    /// Asks the node that carries out an operation to cancel it.
    CancelOperation { operation: String },
    /// Names a snapshot.
    TagSnapshot { snapshot: String, name: String },
    /// Sets how many forks of a snapshot are kept ready. `vm` is the VM's name or id if the user gave one.
    WarmSnapshot {
        snapshot: String,
        vm: Option<String>,
        count: u32,
    },
    /// Sets how many nodes must hold a snapshot. The copies are placed on nodes that hold the snapshot already and on
    /// online nodes from `candidates`; refused if there are too few. `vm` is the VM's name or id if the user gave one.
    ReplicateSnapshot {
        snapshot: String,
        vm: Option<String>,
        replicas: u32,
        candidates: Vec<Candidate>,
    },
    /// Changes a VM's protection against the loss of its node. Fields that are `None` leave their setting unchanged.
    /// Existing snapshots are kept.
    ProtectVm {
        vm: String,
        snapshots: Option<ScheduleChange>,
        /// Whether the VM is restored on another node if its node is lost.
        ha: Option<bool>,
        candidates: Vec<Candidate>,
    },
    /// Confirms that `vms` cannot keep running on `node` unnoticed: the node's watchdog guards those that run. After
    /// that they may be restored elsewhere.
    GuardVms { node: NodeId, vms: Vec<VmId> },
    /// Restores the VMs of a lost node on other nodes, each from its newest snapshot that an online node holds. The
    /// proposer must ensure that the VMs no longer run on the lost node; otherwise they would run twice.
    RestoreVms {
        node: NodeId,
        /// Milliseconds since the node was last heard of.
        silent_for: Millis,
        candidates: Vec<Candidate>,
    },
    /// Starts a due scheduled snapshot; proposed by the VM's node. Refused if no snapshot is due, so that each one is
    /// taken only once.
    TakeScheduled {
        operation: OperationId,
        vm: VmId,
        node: NodeId,
        candidates: Vec<Candidate>,
        expires_at: Millis,
    },
    /// Chooses new nodes for snapshot copies whose nodes are in `lost`, which lists nodes that have been silent for too
    /// long.
    PlaceCopies {
        candidates: Vec<Candidate>,
        lost: Vec<NodeId>,
    },
    /// Deletes a snapshot.
    DeleteSnapshot { snapshot: String },
    /// Reports that a node lost its copy of a snapshot, for example because its host restarted or a file is damaged.
    /// The snapshot stays listed, without this node, while other objects depend on it.
    LostSnapshot {
        snapshot: SnapshotId,
        node: NodeId,
        reason: String,
    },
    /// Reports that a node has fetched a snapshot's files to its disk.
    HoldSnapshot { snapshot: SnapshotId, node: NodeId },
    /// Reports that a node has written a snapshot's files to its disk, with the checksums of the files shared with
    /// other snapshots.
    SecureSnapshot {
        snapshot: SnapshotId,
        node: NodeId,
        checksums: Checksums,
    },

    // -- How long objects are kept -----------------------------------------------------------------------------------
    /// Creates a lease that ends `ttl` milliseconds after its last renewal. Answered with `Response::Lease`.
    CreateLease { id: LeaseId, ttl: Millis },
    /// Renews a lease.
    RenewLease { lease: String },
    /// Ends a lease and deletes the objects bound to it. Answered with `Response::EndedLease`.
    EndLease { lease: String },
    /// Sets how long a VM or snapshot is kept. Answered with `Response::Vm` or `Response::Snapshot`.
    SetLife { object: ObjectName, life: Life },
    /// Deletes all objects whose lifetime is over.
    Expire,

    // -- Maps that the cluster runs ----------------------------------------------------------------------------------
    /// Starts a map. If `source` is a VM, `operation` captures it first. `node` drives the map if it can; otherwise an
    /// online node from `candidates` does. Answered with `Response::Map`.
    StartMap {
        id: MapId,
        name: Option<String>,
        asker: Option<MapAsker>,
        source: ForkSource,
        job: MapJob,
        operation: OperationId,
        node: NodeId,
        candidates: Vec<Candidate>,
        /// Retention time after the end, in milliseconds.
        kept_for: Millis,
        /// When the capture is given up.
        expires_at: Millis,
    },
    /// Assigns a map to another driver from `candidates`. Ignored if `epoch` is not the current drive. Forks made by
    /// the previous driver are deleted.
    PlaceMap {
        map: MapId,
        epoch: u64,
        candidates: Vec<Candidate>,
    },
    /// Starts a new drive of a map on its assigned node, with a lease for the forks.
    TakeMap {
        map: MapId,
        node: NodeId,
        epoch: u64,
        lease: LeaseId,
    },
    /// Reports results from a map's driver. Ignored if `epoch` is not the current drive; further results for a finished
    /// item are ignored too.
    ReportMap {
        map: MapId,
        epoch: u64,
        results: Vec<MapResult>,
        note: String,
    },
    /// Ends a map: all items are done, or `failure` says why the driver cannot continue.
    EndMap {
        map: MapId,
        epoch: u64,
        failure: Option<String>,
        reduced: Option<MapResult>,
    },
    /// Cancels a map and the work in progress. Existing results are kept. Answered with `Response::Map`.
    CancelMap { map: String },
    /// Deletes a map and its results. A running map is deleted only with `force`. Answered with `Response::DeletedMap`.
    DeleteMap { map: String, force: bool },

    // -- Owners ------------------------------------------------------------------------------------------------------
    /// Shares an object with the owner `with`, or with everybody if `with` is `None`. With `stop`, ends the sharing.
    /// Answered with the response for a change of that kind of object.
    Share {
        object: ObjectName,
        with: Option<String>,
        stop: bool,
    },

    /// Sets an owner's quota. Limits that are `None` stay unchanged.
    SetQuota { owner: String, quota: Quota },
    /// Removes an owner's quota: the owner has no limits.
    DeleteQuota { owner: String },
    /// Creates an API key, or changes how a VM is served.
    Gateway(GatewayCommand),

    // -- Removal -----------------------------------------------------------------------------------------------------
    /// Reports that a node has deleted its files of these objects.
    Purged {
        node: NodeId,
        objects: Vec<ObjectId>,
    },
}
