//! The reasons for refusals, as codes with values. The state stores the code and the values, so the wording here can
//! change in any release.

use std::fmt;

use crate::{
    ids::{ClusterId, OperationId},
    kind::ObjectKind,
    layout::{LayoutError, Reader, Stored, Variants as _, Writer, layouts, variants},
    sizes::size,
    version::THIRD,
};

/// Ends each error about memory that cannot be loaded, if the snapshot has a disk. The gateway finds this text in
/// errors, also in those of other nodes, and replaces it with the option of E2B's clients.
pub const BOOT_DISK_OFFER: &str = "--boot-disk boots its disk instead";

/// Defines [`Problem`] from lines of the form `CODE: Name { values } => wording;`. The wording is the arguments of
/// `format!`. Values that are added later follow a semicolon, as `TAG: name in "FEATURE": Type`.
macro_rules! problems {
    ($(
        $code:literal: $name:ident
            $({ $($field:ident: $type:ty),* $(; $($tag:literal: $tagged:ident in $feature:literal: $tagged_type:ty),+)? })?
        => $wording:literal $(, $argument:expr)*;
    )+) => {
        /// One reason for a refusal. Its text continues a sentence that starts with an object or a field, or is one
        /// line of a list.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Problem {$(
            #[doc = $wording]
            $name $({ $($field: $type,)* $($($tagged: $tagged_type,)+)? })?,
        )+}

        impl fmt::Display for Problem {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {$(
                    Self::$name $({ $($field,)* $($($tagged,)+)? })? => write!(f, $wording $(, $argument)*),
                )+}
            }
        }

        variants!(Problem {
            $($code: $name $({ $($field),* $(; $($tag: $tagged in $feature),+)? })?),+
        });
    };
}

// A released code keeps its meaning and its values. A new problem takes the next free code, in any section. `apply` may
// return it only under a feature, as it follows from a new field or a changed rule.
problems! {
    // Refusals that version 1 or 2 has stored, and those that an agent makes without a command
    0: Text { text: String } => "{text}";

    // Values of any field
    1: AtMost { max: usize } => "must be at most {max}";
    2: OutOfRange { min: u32, max: u32 } => "must be {min} to {max}";
    3: Zero => "must be more than 0";
    4: LessThanOne => "must be 1 or more";
    5: Empty => "must not be empty";
    6: TooLong { max: usize } => "must be at most {max} bytes";
    7: ControlCharacters => "must not hold line breaks or other control characters";
    8: ContainsNul => "must not hold NUL";
    9: BadRequestId => "must be 1 to 64 of A-Z, a-z, 0-9, _ and -";
    10: BadAddress => "must be HOST:PORT";
    11: BadName { shown: String } =>
        "{shown} is not a name: 1 to 63 of a-z, 0-9 and -, beginning with a letter or digit";
    12: ReservedOwner { name: String } => "{name:?} stands for all owners";
    13: GeneratedNameTooLong { name: String, max: usize } => "the name {name:?} would be longer than {max} letters";
    14: BadLabelKey { max: usize } => "a key must be 1 to {max} printable bytes";
    15: BadLabelValue { max: usize } => "a value must be at most {max} printable bytes";
    16: Exists => "exists already";
    17: IdTaken => "exists or existed already";
    18: Ended => "has ended";

    // Nodes, tokens, certificates and upgrades
    19: AlreadyFounded { cluster: ClusterId } => "cannot found a cluster: it is in {cluster} already";
    20: EndsInThePast => "must end in the future";
    21: TokenBeforeFounding => "cannot be made: the cluster is not founded yet";
    22: JoinsWithOldVersion { used: u32, newest: u32 } =>
        "cannot join: the cluster uses version {used} of its records, and this fpagent understands {newest} at most";
    23: JoinsWithoutFeatures { features: Vec<String> } =>
        "cannot join: the cluster uses features that this fpagent lacks ({}): install a newer one", features.join(", ");
    24: UpgradeBeforeFounding => "nobody has said what it understands: the cluster is not founded yet";
    25: LacksVersion { version: u32 } => "does not understand version {version} of the cluster's records";
    26: NeedsVersion { version: u32 } => "need version {version} of the cluster's records";
    27: LacksFeature { feature: String } => "does not support the feature {feature:?}";
    28: LastNode => "is the last node of the cluster: end its agent instead";
    269: LastPermanentNode => "is the last node that can vote: first join a host with a token that is not ephemeral";
    29: KeyTaken => "belongs to another key: choose a new key";
    30: TooManyReaders { max: usize } => "it is shared with {max} owners already: share it with everyone";
    31: DrainLosesQuorum { voters: usize, needed: usize, away: Vec<(String, bool)> } =>
        "cannot be drained: without it {} of {voters} voters would be away, and {needed} must be there{}",
        away.len() + 1, drain_advice(away);

    // The certificate authority
    32: ReplacementBeforeFounding => "cannot be replaced: the cluster is not founded yet";
    33: CertificateTooLong => "has too long a certificate";
    34: ReplacementUnfinished => "is being replaced, and the new one signs already: finish that first";
    35: AuthorityOutdated => "is not the cluster's any more, and the node that was asked does not know that yet";
    36: ReplacesItself => "cannot replace itself";
    37: KeyUnknown => "has not said yet which key it has: start its agent, or remove it";
    38: NoReplacement => "is not being replaced";
    39: DoesNotSignYet => "does not sign yet: not all nodes that are online have it";
    40: FinishLosesQuorum => "is what most nodes have their certificates of: without them there is no quorum";
    41: AuthorityDistrusted =>
        "is trusted no more: it is being replaced, and the node that was asked does not have the new one yet";

    // Images
    42: NoKernelOrDisk => "has neither a kernel nor a disk";
    43: InitrdWithoutKernel => "needs a kernel";
    44: EmptyDisk => "is empty";
    45: BootTimeoutTooLong => "must be at most a day";
    46: ImageLost => "is lost: the only node that held it was removed; delete and import it again";
    47: ImageHasNoLifetime => "an image is kept until it is deleted";

    // New VMs
    48: BadMemory => "must be a multiple of 2 MiB and at least 32 MiB";
    49: ImageIsLayer { name: String } => "{name:?} is a layer: use it with --layer PATH={name}";
    50: NoKernel { name: String } => "{name:?} has no kernel, which a VM is started from";
    51: NeedsQ35 { name: String } => "{name:?} boots from its disk, which needs the machine q35";
    52: NoCloudInit { name: String } =>
        "{name:?} boots without cloud-init: settings need Forky Pig's agent, and user data must begin with #!";
    53: FirstBootTooLarge { max: usize } => "must have at most {} KiB", max >> 10;
    54: BadCpuLimit { max: u32 } => "must be 1% to {max} processors";
    55: MemoryLimitTooLow => "must be at least 64 MiB";
    56: BadCpuModel => "may hold letters, digits and _.,=+- only";
    57: DiskSmallerThanImage { bytes: u64 } => "must be at least the image's {}", size(*bytes);
    58: UnalignedDisk { sector: u64 } => "must be a multiple of {sector} bytes";
    264: BadScreen => "must be 640x480 to 2560x1600 or as many pixels upright, with a width that is a multiple of 8";
    265: ScreenNeedsQ35 => "a screen needs the machine q35";
    266: HardwareWithKernel => "is only for a disk or a CD that boots by itself, without a kernel";
    267: AgentOnCd => "must be none for a CD";
    268: NoSettings { name: String } => "{name:?} has plain hardware and no guest agent, so its VMs take no settings";

    // Ports, sleep and sandboxes
    59: TooManyPorts { max: usize } => "must be at most {max} ports";
    60: PortZero => "a port must be 1 to 65535";
    61: PortsWithoutNetwork => "a VM without a network has no ports";
    62: PortTwice { port: u16 } => "port {port} is named twice";
    63: NodePortUnused { port: u16 } => "port {port} of the node leads to no published port";
    64: NodePortTwice { port: u16 } => "port {port} of the node is named twice";
    65: NodePortTaken { port: u16 } =>
        "port {port} of the node leads to another VM: choose another port, or another node with --node";
    66: CannotWake =>
        "connections from a group or to published ports would not wake the VM: use its web address instead";
    67: TooManyPublicPorts { max: usize } => "at most {max} ports of a VM can be public";
    68: MetadataTooLarge => "must be at most 16 KiB";
    69: BadServingTime => "must be 1 s to 100 years";
    70: NotASandbox => "is not a sandbox";

    // Egress policies and secrets.
    198: NoNetworkCard => "needs a network card: create the VM without --network none";
    199: BeyondEgressLimit { asked: String, owner: String, limit: String } =>
        "{asked} is wider than the limit of owner {owner}, which is {limit}: ask for less, or ask an administrator";
    200: PolicyTooLarge { rules: usize, bytes: usize } => "a policy has at most {rules} rules and {bytes} bytes of headers";
    201: HeaderNeedsName => "needs a host name, such as api.example.org: the server's certificate is checked for it";
    202: BadHeader { shown: String } =>
        "the header {shown} cannot be set: it has a control character, an invalid name, or is part of HTTP's framing";
    203: NoSuchSecret { name: String } => "there is no secret {name}: store it with `fpagent secret create {name}`";
    204: VaultDuringReplacement =>
        "the first secret or header rule cannot be stored while the authority is replaced: repeat the request afterwards";
    205: GuestSetsEgress => "a guest cannot change the policy of its forks";

    // Layers
    71: BadLayerPath { max: usize } => "needs an absolute path of at most {max} bytes, such as /srv/app";
    72: ReservedLayerPath { path: String, reserved: String } =>
        "cannot be at {path}: the guest's agent needs {reserved}";
    73: LayerWithoutDisk => "needs a VM with a disk";
    74: NothingAtPath { path: String } => "there is none at {path}";
    75: NestedLayerPaths { path: String, other: String } => "{path} and {other} must not lie inside each other";
    76: TooManyLayerPaths { max: usize } => "a VM can have layers at {max} paths";
    77: LayerWithoutAgent => "the guest agent mounts layers, and this guest has none: use an image with `fpguest`";
    78: TooManyLayers { max: u32 } => "a VM can have {max}, including replaced ones that its programs still use";
    79: LayerTwice { name: String } => "{name:?} is named twice for one path";
    80: LayerLost => "is lost with its only node: delete it and build it again";

    // Volumes
    227: BadVolumeName { shown: String, max: usize } => "{shown} must be 1 to {max} of A-Z, a-z, 0-9, _ and -";
    228: SizeOutOfRange { min: u64, max: u64 } => "must be {} to {}", size(*min), size(*max);
    229: BelowVolumeUsage { used: u64 } => "is less than the {} that the volume uses: delete files first", size(*used);
    230: HostFolderNeedsAdmin => "only an administrator can offer a folder of a host, or change its limit";
    231: BadHostPath => "must be an absolute path without . and .., such as /srv/data";
    232: VolumeLost => "is lost: its node was removed from the cluster; delete it and create it again";
    233: VolumeNotShared { owner: String } => "is not shared with {owner}, who would own the VM: see `fpagent share --help`";
    234: VolumeReadOnly { owner: String } => "is read-only for owner {owner}: mount it as PATH=NAME:ro";
    235: VolumeTwice { name: String } => "{name:?} is named twice: a VM mounts a volume at one path";
    236: TooManyMounts { max: usize } => "a VM can mount at most {max} volumes";
    237: NeedsGuestAgent => "needs Forky Pig's agent in the guest: use an image with `fpguest`";
    238: VolumeMovedMeanwhile => "was moved or lost meanwhile, or this move was given up";
    239: VolumeHasNoLifetime => "a volume is kept until it is deleted";
    240: OnlyVolumesAreWritable => "applies only when a volume is being shared";
    241: GuestSetsRights => "a guest cannot change the volumes or the rate limits of its forks";

    // Sizes and rates
    242: BeyondMaxCpus { max: u32 } => "the maximum is {max}: raise it with --max-cpus {SET_MAXIMA}";
    243: BeyondMaxMemory { max: u64 } => "the maximum is {}: raise it with --max-memory {SET_MAXIMA}", size(*max);
    244: ImageWithoutMaxima =>
        "needs an image with its own kernel and `fpguest`, such as a container image: resize other VMs while they are stopped";
    245: FixedSize { cpus: u32, memory_bytes: u64 } =>
        "the size is fixed at its maximum of {} and {cpus} {}: resize a VM while it is stopped, or set --max-memory and \
         --max-cpus when you create the VM or build the template",
        size(*memory_bytes), if *cpus == 1 { "processor" } else { "processors" };
    246: MaximaNeedStop => "needs a boot for other maxima: stop it first";
    247: DevicesWithMaxima => "a device pins all memory of its VM: use a VM without --max-memory and --max-cpus";
    248: NoDiskToGrow => "the source has no disk: create a VM with --disk";
    249: NoRoomToGrow { node: String, needed: u64, left: u64 } =>
        "{node} can promise {} more of memory, and the VM needs {}: move it with `fpagent vm move`", size(*left), size(*needed);
    250: MoreMemory { vm: String, bytes: u64 } =>
        "has more memory than {vm:?}: give the VM {} with `fpagent vm resize` first", size(*bytes);
    253: DiffersFromTemplate => "no longer matches the template that it resizes";
    251: RateOutOfRange { min: u64, max: u64, is_bytes: bool } =>
        "must be {} to {} a second", amount(*min, *is_bytes), amount(*max, *is_bytes);
    252: BeyondOwnerRate { allowed: u64, is_bytes: bool } =>
        "the owner's limit is {} a second: ask for less, or ask an administrator for `fpagent quota set`",
        amount(*allowed, *is_bytes);

    // Devices
    81: TooManyDevices { max: usize } => "a VM can have at most {max}";
    82: BadDeviceWord => "must be a kind, VENDOR:DEVICE, a name or an address, as in `fpagent device ls`";
    83: NoPciBus => "a microvm has no PCI bus: create the VM with --machine q35";
    84: DevicesInGroup => "members of a group cannot have devices";
    85: DevicesNotFree { wanted: Vec<String>, node: String } =>
        "needs devices ({}) that are not free on {node}: see `fpagent device ls`, or move it", wanted.join(", ");
    86: DeviceUnusable { reason: String } => "cannot be used: {reason}";
    87: IommuGroupReleased { other: String } => "is in the IOMMU group of {other}, which is released already";
    88: DeviceInUse { vm: String } => "is used by VM {vm}: stop it first";

    // The state of a VM
    89: Suspended => "is suspended: resume it first";
    90: SuspendedNotStartable => "is suspended: resume it, or stop it first to start it from its disk";
    91: Suspending => "is being suspended: wait until it is suspended";
    92: NotSuspended => "is not suspended";
    93: Paused => "is paused: resume it";
    94: PausedNotChangeable => "is paused: resume it first";
    95: Stopped => "is stopped or being stopped: start it";
    96: StoppedNotCapturable => "is stopped or being stopped: only a running VM can be captured";
    97: Stopping => "is being stopped: wait until it is stopped";
    98: NotRunning => "is not running: start it";
    99: NotRunningNotCapturable => "is not running: start it first";
    100: Pending => "is not up yet: wait until it is running";
    101: Starting => "is being started: wait until it is running, or stop it";
    102: Restarting => "is being started again: wait until it is running";
    103: BeingForked => "is still being made: wait until it is running";
    104: Running => "is running: stop it first, or use --force";
    105: NoDisk => "has no disk: create a VM with --disk";
    106: BeingMoved { operation: OperationId } => "is being moved by operation {operation}: wait for its end";
    107: BeingReset { operation: OperationId } =>
        "is being reset, suspended or resumed by operation {operation}: wait for its end";
    108: BeingCaptured { operation: OperationId } => "is being captured by operation {operation}: wait for its end";
    270: BeingCheckpointed { operation: OperationId } => "gets a checkpoint by operation {operation}: try again soon";
    271: StepWithoutCheckpoint { reason: String, earlier: String } =>
        "has no checkpoint ({reason}): the next earlier one is {earlier}";
    291: Inseparable { steps: String, advice: String } => "has steps that cannot be undone separately: {steps}; {advice}";
    292: ChangedDuringUndo => "has begun another step during the undo, so nothing was undone: see `fpagent log`, and try again";
    293: TooManySteps { max: usize } => "already runs {max} steps";
    294: SuspendedNotStoppable => "is suspended, and must be resumed to shut down; --force discards its memory instead";
    295: ForeignPrograms => "has volumes or secrets, which the programs in another owner's snapshot would get: fork that snapshot instead";
    272: BeforeHistory { oldest: String } => "is before the oldest snapshot, which is {oldest}";
    273: NoHistory => "has no snapshots to go back to: see `fpagent checkpoints --help`";
    274: Unconfirmed { nodes: Vec<String> } =>
        "may have changed since the restored backup: it waits until these nodes have followed or are removed: {}",
        nodes.join(", ");
    275: MemoryNotInBackup =>
        "was suspended after the restored backup, and only its node has its memory: restore a newer backup, or give the \
         memory up with `fpagent vm start`";
    276: LayersNotInBackup =>
        "has other layers than in the restored backup: restore a newer backup, or restart it with the backup's layers";
    277: NotInBackup { kind: ObjectKind, id: String } => "{kind} {id}, which the restored backup lacks";
    109: BeingCapturedByOther => "is being captured by another owner: wait for its end";
    110: DiskShrinks { bytes: u64 } => "cannot shrink: give the new total size, at least {}", size(*bytes);
    111: BadDiskSize { sector: u64, max: u64 } => "must be a multiple of {sector} bytes, and at most {}", size(*max);

    // Forks and groups
    112: NotOwnVm => "a guest can fork its own VM only";
    113: SelfForkForbidden => "may not fork itself: it was made without --allow-self-fork";
    114: FamilyFull { vm: String, max: u32, alive: usize, count: u32 } =>
        "guests of the family of VM {vm:?} may make {max} VMs, {alive} of theirs are alive, and {count} more are \
         wanted";
    115: BadSettingKey { shown: String } => "{shown} is not a key: {KEY_RULE}";
    116: BadSettingValue { key: String, max: usize } => "the value of {key} must be at most {max} bytes, without a NUL";
    117: SettingsTooLarge { max: usize, bytes: usize } => "must be at most {max} bytes together, and are {bytes}";
    118: GroupFull { max: u32 } => "has {max} members, and may not have more";
    119: GroupOnOtherNode { node: String } => "the group's members are on node {node}, and all of them live together";
    120: InGroup { group: String } =>
        "is in group {group:?}, whose members stay on one node; a fork of it alone can be moved";
    290: GroupSplit { nodes: Vec<String> } =>
        "is in a group that a leaving node has split between {}: wait until it has left, or bring the members together \
         with `fpagent vm move`", nodes.join(" and ");
    121: MemberNameTwice { name: String } => "two members of the copies would be called {name:?}";
    122: MemberRunning { vm: String } => "has a member that is running, {vm}: stop it first, or use --force";
    123: NoCaptures => "must name operations";
    124: NotOneGroup => "must be of all members of one group";
    125: PartOfGroupFork => "is part of a group's fork: all members are captured at once";

    // Snapshots and their copies
    126: SnapshotNotReady => "is not ready";
    127: CaptureIncomplete => "is not ready: its capture is under way or failed";
    128: SnapshotLost { reason: String } => "is lost: no node holds it any more ({reason})";
    129: HoldersOffline => "is on no node that is online: wait until one is back";
    130: SnapshotBeingMade { operation: OperationId } => "is being made: cancel operation {operation} instead";
    131: SnapshotElsewhere { node: String, vm: String } => "is not on node {node}, where VM {vm:?} lives";
    132: OtherMember { number: u32, vm: String, group: String } =>
        "was not captured from member {number} of a group, as {vm:?} is one of {group:?}: fork it instead";
    133: LargerDisk { vm: String, bytes: u64 } =>
        "has a larger disk than {vm:?}: grow the VM's disk to {} with `fpagent vm resize` first", size(*bytes);
    134: OtherMachine { vm: String } =>
        "was captured from a VM of another image, size or machine type than {vm:?}: fork it instead";
    135: BadInterval => "must be 10 s to a year";
    136: NoSnapshotDue => "has no snapshot due";
    137: OnOtherNode => "lives on another node";
    138: NothingToProtect =>
        "nothing is to be changed: say which snapshots are taken, or what becomes of it when its node is lost";
    139: FewHolders { possible: usize, nodes: usize } => "{possible} of {nodes} nodes can hold one";

    // Operations and moves
    140: UnalignedOperationId { unit: u128 } => "must be a multiple of {unit}";
    141: MakesNoSnapshot => "makes no snapshot";
    142: SnapshotGone => "has no snapshot any more";
    143: SnapshotAlreadyMade => "has made its snapshot already";
    144: OtherDestination => "moves nothing to this node";
    145: Cancelling => "is being given up";
    146: VmGone => "has no VM any more";
    147: OtherKindOfMove => "moves a VM with its process, or without one";
    148: FilesLeftAtDestination => "moves a VM to where something of it is left from before";
    149: SnapshotNotArrived => "moves a VM whose moment is not there yet";
    150: AlreadyOnNode { node: String } => "is on node {node} already";
    218: CopiesOffline { nodes: Vec<String> } =>
        "needs files that only offline nodes have ({}): start the agent of one, and try again", nodes.join(", ");
    219: GroupNotSuspended { node: String } =>
        "stays with its group, which is not all suspended, on node {node}, which is offline: start its agent";
    220: MayRunOffline { node: String } =>
        "may be running on node {node}, which is offline: start its agent, or make sure that its host is off and use \
         `fpagent node rm --force {node}`";
    221: StopNeedsNode { node: String } =>
        "would leave its disk to node {node}, which is offline: resume or move it first";
    222: RemainsEverywhere =>
        "has old files on all other nodes: start the agent of one, which removes them, and try again";

    // Lifetimes, maps and quotas
    151: TtlTooLong => "must be at most ten years";
    152: TtlOver => "is over already";
    153: BadLeaseTtl => "must be 10 s to 24 h";
    154: BadRetention => "must be up to ten days";
    155: InputsMismatch => "must be one for each item";
    156: NoProgram => "name a program";
    157: BadEnvironment => "must be NAME=VALUE, without NUL";
    158: SpreadAndNode => "forks are spread over all nodes or go to one: say either";
    159: NotForkable => "cannot be forked: it is being made, or was lost";
    160: OtherDriver => "has ended, or is driven by another node";
    161: ResultsMissing => "has items without a result";
    162: MapRunning => "is running: cancel it, or delete it with --force";
    163: TooManyLeases { max: usize } => "an owner may hold {max} leases";
    164: BadItemCount { max: u32 } => "must be 1 to {max} items where the map is left to the cluster";
    165: JobTooLarge { max: u64, bytes: u64 } =>
        "what is asked of a map that is left to the cluster may take {} KiB, and this takes {}: hand the input over \
         in the image, or run the map without --detach",
        max >> 10, bytes.div_ceil(1 << 10);
    166: TooManyMaps { max: u64 } => "an owner may have {max} maps: {FREE_MAPS}";
    167: OwnerMapsTooLarge { mib: u64, max_mib: u64 } =>
        "with this one its maps could come to hold {mib} MiB, and may {max_mib}: {FREE_MAPS}";
    168: AllMapsTooLarge { max_mib: u64 } =>
        "with this one all maps of the cluster could come to hold more than {max_mib} MiB: {FREE_MAPS}, or ask for \
         fewer items";
    169: OverLimit { resource: Resource, used: u64, allowed: u64, more: u64 } =>
        "{} of {} {} are used, and {} more asked for",
        resource.amount(*used), resource.amount(*allowed), resource.noun(), resource.amount(*more);
    197: NoSnapshotSpace { used: u64, allowed: u64 } =>
        "{} of {} of snapshot space are used, and this needs a new snapshot", size(*used), size(*allowed);

    // Objects that depend on another one
    170: Dependent { kind: ObjectKind, name: String } => "{kind} {name}";
    171: HiddenDependents { count: usize } => "{count} of other owners";
    172: MoreDependents { count: usize } => "{count} more";

    // Placement: why a node does not take a VM or a copy
    173: BadApartFrom => "must name VMs, or be KEY=VALUE";
    174: Cordoned => "is cordoned: new VMs are not placed there until it is uncordoned";
    175: NodeOffline { node: String } => "{node} is offline";
    176: NodeCordoned { node: String } => "{node} is cordoned";
    177: NodeDraining { node: String } => "{node} is being drained";
    178: NodeIsSource { node: String } => "{node} is where it lives";
    179: NodeUnreported { node: String } => "{node} has not reported what it can do yet";
    180: NodeWithoutDevices { node: String } => "{node} has too few such devices released (`fpagent device ls`)";
    181: NodeWithoutQemu { node: String } => "{node} has no usable QEMU";
    182: NodeWithoutAccelerator { node: String } => "{node} has no accelerator, not even emulation";
    183: NodeWithoutKvm { node: String } => "{node} has no usable KVM";
    184: NodeWithoutTcg { node: String } => "{node} has no software emulation";
    185: NodeHasOtherQemu { node: String, has: String, wanted: String } =>
        "{node} has QEMU {has}, and QEMU {wanted} captured it";
    186: NodeHasOtherProcessor { node: String, has: String, wanted: String } =>
        "{node} has another processor ({has}) than it was captured on ({wanted})";
    263: NodeLacksCpuFeatures { node: String, features: String } =>
        "{node} lacks processor features that the guest has: {features}";
    223: Unloadable { qemu: String, kvm_processor: Option<String>, offline: Option<String>, has_disk: bool } =>
        "has memory that no online node can load: it needs QEMU {qemu}{}{}; {}",
        kvm_processor.as_ref().map_or_else(String::new, |processor| format!(" and KVM on {processor}")),
        offline.as_ref().map_or_else(String::new, |node| format!(", as on {node}, which is offline")),
        if *has_disk { BOOT_DISK_OFFER } else { "it has no disk to boot instead" };
    224: NoDiskToBoot => "has no disk to boot: all its data is in its memory";
    225: BootsOnlySnapshots => "needs a snapshot: take one of the VM, and fork that";
    226: BootsPaused => "cannot be combined with paused: pause the VM when it has booted";
    187: NodeWithoutLabel { node: String, key: String, value: String } => "{node} has no label {key}={value}";
    188: NodeHasLabelledVm { node: String, label: String } => "{node} has a VM with {label}";
    189: NodeHasVm { node: String, vm: String } => "{node} has VM {vm}";
    190: NodeMemoryPromised {
        node: String, short: u32, each_mib: u64, total_mib: u64, promised_mib: u64, shared_mib: Option<u64>
    } =>
        "{node} memory {short} short ({each_mib} MiB each; of {total_mib} MiB {promised_mib} are promised{})",
        shared_mib.map(|mib| format!(", {mib} to be shared")).unwrap_or_default();
    191: NodeLacksMemory { node: String, short: u32, each_mib: u64, free_mib: u64, reports_none: bool } =>
        "{node} memory {short} short ({each_mib} MiB each; {free_mib} MiB are free beyond what is kept back{})",
        if *reports_none { ", or memory is short" } else { "" };
    192: NodeLacksDisk { node: String, short: u32, free_mib: u64, needed_mib: u64 } =>
        "{node} disk {short} short ({free_mib} MiB are free beyond what is kept back; {needed_mib} MiB have to be \
         brought)";
    193: NodeLacksDiskForCopy { node: String, free_mib: u64, needed_mib: u64 } =>
        "{node} has {free_mib} MiB of disk left, and {needed_mib} are needed";
    194: NodeLacksFreeDevices { node: String, short: u32 } =>
        "{node} has no free devices for {short} (new VMs can wait with --device-wait)";
    195: NodeTakesOne { node: String } => "{node} takes one";
    196: MoreNodes { count: usize } => "and {count} more nodes";
    210: BadTemplateName { shown: String } => "{shown} must be 1 to 200 of a-z, 0-9 and _.-";
    211: BuildEnded => "has ended";
    212: TooManyBuilds { max: usize } => "an owner may have {max} builds that have not ended";
    213: ImportDoesNotFit { needs: String, node: String, has: String } =>
        "cannot run in this cluster: it needs {needs}, and {node} has {has}; --disk-only imports its disk as an image";
    214: LinkSpent => "was used or has expired: `fpagent open` prints a new one";
    215: NoSessionParent => "needs a valid certificate or API key: a session cannot start another one";
    216: TooManySessions { max: usize } => "a certificate or key may start {max} in 12 hours";
    217: OtherBucket => "is in use; to change to another store or key, run `fpagent store unset` first";

    // Nested virtualization and emulation
    254: NestedForbidden { owner: String } =>
        "is forbidden for owner {owner}: an administrator can allow it with `fpagent limit isolation`";
    255: NestedNotPortable => "cannot be combined with the portable CPU model, which has no nested virtualization";
    256: InheritsNested { owner: String } =>
        "may have nested virtualization or a PMU, which owner {owner} must not have: `fpagent fork @SNAPSHOT \
         --boot-disk` boots its disk without them";
    257: DefaultIsolationStays => "the limit of everyone cannot be removed: set it to other values";
    258: NodeWithoutNested { node: String } => "{node} has nested virtualization turned off in its kernel";
    259: NodeEmulates { node: String } =>
        "{node} has no KVM, and emulation is no security boundary (choose it with --node or --accel tcg, or allow it \
         with `fpagent limit isolation`)";
    260: NodeWouldEmulateMemory { node: String } =>
        "{node} has KVM, but this guest's memory needs emulation (boot it again, or use --boot-disk)";
    261: NodeEmulationForbidden { node: String } =>
        "{node} would emulate it, which its owner's limit forbids (`fpagent limit isolation`)";
    262: ResetWouldEmulate =>
        "needs emulation, which is no security boundary: fork it instead, or allow it with `fpagent limit isolation`";
}

impl Problem {
    /// Creates a problem without a code. `apply` does not use this.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Text { text: text.into() }
    }
}

impl Stored for Problem {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Text { .. } if writer.omits_wording => {}
            _ => self.write_variant(writer),
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        match reader.version {
            ..THIRD => reader.read().map(|text| Self::Text { text }),
            _ => Self::read_variant(reader.read()?, reader),
        }
    }
}

/// The rule for keys of settings and secrets, for messages.
pub const KEY_RULE: &str = "1 to 63 of A-Z, a-z, 0-9 and _.-, beginning with a letter or _";

/// Where a user can choose the maxima of a VM.
const SET_MAXIMA: &str =
    "when you create the VM or build the template, or in `fpagent vm resize` of the stopped VM";

fn amount(value: u64, is_bytes: bool) -> String {
    if is_bytes {
        size(value)
    } else {
        value.to_string()
    }
}

/// How to get below the limits for maps.
const FREE_MAPS: &str =
    "delete some that ended with `fpagent maps rm`, or wait until those that run have ended";

/// Lists the voters that prevent a drain, and says what to do. Each is a name, and true if it is offline rather than
/// drained.
fn drain_advice(away: &[(String, bool)]) -> String {
    let advice = match away.first() {
        None => return "; join more nodes first, or use --force".to_owned(),
        Some((name, true)) => format!("bring {name} back"),
        Some((name, false)) => format!("`fpagent node uncordon {name}`"),
    };
    let states: Vec<String> = away
        .iter()
        .map(|(name, is_offline)| {
            if *is_offline {
                format!("{name} is offline")
            } else {
                format!("{name} is drained")
            }
        })
        .collect();
    format!(": {}; {advice} first, or use --force", states.join(", "))
}

/// What a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Vms,
    Cpus,
    Memory,
    Disks,
    Snapshots,
    Images,
    ImageSpace,
    Volumes,
    VolumeSpace,
}

impl Resource {
    fn amount(self, number: u64) -> String {
        match self {
            Self::Memory | Self::Disks | Self::ImageSpace | Self::VolumeSpace => size(number),
            Self::Vms | Self::Cpus | Self::Snapshots | Self::Images | Self::Volumes => {
                number.to_string()
            }
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Vms => "VMs",
            Self::Cpus => "processors",
            Self::Memory => "of memory",
            Self::Disks => "of disks",
            Self::Snapshots => "snapshots",
            Self::Images => "images",
            Self::ImageSpace => "of image space",
            Self::Volumes => "volumes",
            Self::VolumeSpace => "of volume space",
        }
    }
}

layouts! {
    enum Resource {
        0: Vms, 1: Cpus, 2: Memory, 3: Disks, 4: Snapshots, 5: Images, 6: ImageSpace in "eviction",
        7: Volumes in "volumes", 8: VolumeSpace in "volumes",
    }
}
