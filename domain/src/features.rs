//! Features: the units in which a cluster takes up new fields, commands and rules.
//!
//! Each agent reports the features that it supports. The leader enables a feature once all nodes have reported it, and
//! it stays enabled. Until then no proposal may use it, and `apply` must not act on it
//! ([`crate::State::has_feature`]).
//!
//! A feature that adds a field or a variant is declared by its name in the layout of the type. A feature that only
//! changes a rule of `apply` is declared here. The name of a released feature never changes.

use std::{
    collections::BTreeSet,
    fmt,
    ops::{Deref, DerefMut},
    sync::{Arc, LazyLock},
};

use crate::layout::{LayoutError, Reader, Stored, Writer};

/// A change of a VM's host ports, public ports, sleep time or sandbox causes the event `VmChanged`.
pub const SERVING_EVENTS: &str = "serving-events";
inventory::submit!(Feature(SERVING_EVENTS));

/// The memory of a snapshot can consist of several files, and new VMs have a balloon device.
pub const MEMORY_LAYERS: &str = "memory-layers";

/// VMs that boot from their disk with a BIOS have a display card, which older agents cannot create for a fork.
pub const DISPLAY_CARD: &str = "display-card";
inventory::submit!(Feature(DISPLAY_CARD));

/// That card has 16 MiB instead of 1 MiB.
pub const DISPLAY_MEMORY: &str = "display-memory";
inventory::submit!(Feature(DISPLAY_MEMORY));

/// Egress policies and secrets. A sandbox reaches only public addresses, and a VM keeps its policy when it is reset or
/// restored.
pub const EGRESS: &str = "egress";

/// Tags of templates, builds on nodes, and locks. `NAME:default` finds the snapshot `NAME`.
pub const TEMPLATES: &str = "templates";

/// Snapshots have an author and a message, and can be imported. The portable CPU model runs on other processors.
pub const HISTORY: &str = "history";

/// Sign-in links and sessions of the web console.
pub const SESSIONS: &str = "sessions";

/// The disk of an image can consist of layers, which images share.
pub const DISK_LAYERS: &str = "disk-layers";

/// Nodes give up spare copies and the caches of builds. Images have requested copies.
pub const EVICTION: &str = "eviction";

/// A bucket holds files of images and snapshots, and backups of the state.
pub const BUCKET: &str = "bucket";

/// Suspended VMs and snapshots get a second copy without a request. A drain takes last copies along.
pub const SECOND_COPIES: &str = "second-copies";

/// A suspended VM resumes on any node, and a reset fetches its snapshot.
pub const RESUME_ANYWHERE: &str = "resume-anywhere";
inventory::submit!(Feature(RESUME_ANYWHERE));

/// Forks and resets can boot a snapshot's disk. They are refused at once if no online node can load its memory.
pub const BOOT_DISK: &str = "boot-disk";

/// Volumes, their mounts and their quotas.
pub const VOLUMES: &str = "volumes";

/// VMs have maxima for processors and memory. Forks and resizes choose a size within them.
pub const SIZES: &str = "sizes";

/// New VMs can be without nested virtualization and a PMU. Owners have limits on these and on emulation.
pub const ISOLATION: &str = "isolation";

/// After a shrink, a VM counts with its larger size until its node confirms the smaller one.
pub const KEPT_SIZES: &str = "kept-sizes";

/// A field marks the forks that resize a template. Before, a label did, which users could set.
pub const RESIZING_FORKS: &str = "resizing-forks";

/// An egress policy can keep the headers of a wildcard from hosts below it.
pub const SEPARATE_HOSTS: &str = "separate-hosts";

/// A copy into a volume can name the owner of its files. Older agents would ignore that.
pub const COPY_OWNERS: &str = "copy-owners";
inventory::submit!(Feature(COPY_OWNERS));

/// Nodes and snapshots list the features of their processors. Under KVM, `portable` is a model of the host's vendor.
pub const CPU_FEATURES: &str = "cpu-features";

/// A deleted snapshot that its VM still needs no longer has to be on the nodes that were chosen for its copies.
pub const RELEASED_COPIES: &str = "released-copies";
inventory::submit!(Feature(RELEASED_COPIES));

/// A VM that is restored during a reset no longer counts as being reset.
pub const ENDED_RESETS: &str = "ended-resets";
inventory::submit!(Feature(ENDED_RESETS));

/// A node's id in a command never means the node that has this number as its name.
pub const NODE_IDS: &str = "node-ids";
inventory::submit!(Feature(NODE_IDS));

/// VMs can have screens, and images plain hardware. A guest without an agent keeps the drive for its first boot.
pub const SCREENS: &str = "screens";

/// Nodes build Dockerfiles and Compose projects.
pub const PROJECTS: &str = "projects";
inventory::submit!(Feature(PROJECTS));

/// A project can bring files from outside its folder, and images. Older agents would ignore both.
pub const PROJECT_SOURCES: &str = "project-sources";
inventory::submit!(Feature(PROJECT_SOURCES));

/// The gateway's tokens also depend on the vault's key, so that a backup alone cannot derive them.
pub const SEALED_TOKENS: &str = "sealed-tokens";

/// Failed operations and children have a typed cause.
pub const FAILURE_CAUSES: &str = "failure-causes";

/// A VM that has failed has a typed cause.
pub const VM_FAILURES: &str = "vm-failures";

/// New VMs leave a node that stops answering before it has started them. Moves and suspensions of a lost node fail.
pub const REASSIGNMENT: &str = "reassignment";

/// Nodes report what they have after a restore. The restore of a backup enables this itself.
pub const RESTORE_REVIEW: &str = "restore-review";

/// Reusable join tokens, nodes that never vote, and drains with a deadline.
pub const EPHEMERAL_NODES: &str = "ephemeral-nodes";

/// Nodes carry streams that outlive the restart of an agent and the move of a VM.
pub const RESUMABLE_STREAMS: &str = "resumable-streams";
inventory::submit!(Feature(RESUMABLE_STREAMS));

/// VMs can get a snapshot after each step, `VM~N` names a snapshot, and forks can inherit volumes for reading only.
pub const CHECKPOINTS: &str = "checkpoints";

/// A restore keeps the snapshot that it has chosen, even if that belongs to an operation which the restore ends.
pub const KEPT_RESTORE_POINTS: &str = "kept-restore-points";
inventory::submit!(Feature(KEPT_RESTORE_POINTS));

/// The records of removed nodes and ended operations are dropped in the order of their ends, not of their ids.
pub const OLDEST_RECORDS: &str = "oldest-records";
inventory::submit!(Feature(OLDEST_RECORDS));

/// The node that captured a snapshot counts as a copy only once it has synced the files itself.
pub const DURABLE_COPIES: &str = "durable-copies";

/// Quotas, cordons and groups do not keep the cluster from saving a VM, and a protected VM survives its node's departure.
/// So does one with a schedule. Neither prefers a snapshot that a reset has discarded.
pub const RESCUES: &str = "rescues";
inventory::submit!(Feature(RESCUES));

/// A change of the store's location closes the open uploads, and makes the leader compare the state with the new place.
pub const STORE_MOVES: &str = "store-moves";
inventory::submit!(Feature(STORE_MOVES));

/// The resumes and rollbacks of a group's member are counted. Its copy continues the count, and begins its steps as a single
/// fork does.
pub const GROUP_HISTORY: &str = "group-history";
inventory::submit!(Feature(GROUP_HISTORY));

/// A step is in the state from its beginning. An undo keeps the VM's disk size and layers, and the snapshots that the
/// cluster takes for itself are not steps.
pub const RUNNING_STEPS: &str = "running-steps";

/// Checkpoints are thinned for a full quota, a full disk, and the size of the state. Imports keep commands apart from messages.
pub const YIELDING_CHECKPOINTS: &str = "yielding-checkpoints";

/// A departure that a reboot has interrupted ends, and the node is as it was before. A cordon outlasts any drain.
pub const RETURNING_NODES: &str = "returning-nodes";

/// All that 0.8.0 changes in the state and its rules.
pub const RELEASE_0_8: &str = "release-0.8";
inventory::submit!(Feature(RELEASE_0_8));

/// The declaration of a feature, by its name.
pub(crate) struct Feature(pub(crate) &'static str);
inventory::collect!(Feature);

/// Returns the features of this agent.
///
/// With debug assertions and `FP_NEXT_VERSION` in the environment, the agent also has
/// the feature `next`, without any effect. Tests of upgrades use this as the newer program.
#[expect(clippy::disallowed_methods, reason = "only tests set the variable")]
pub fn supported() -> &'static FeatureSet {
    static SUPPORTED: LazyLock<FeatureSet> = LazyLock::new(|| {
        let declared = inventory::iter::<Feature>().map(|feature| feature.0);
        let is_next = cfg!(debug_assertions) && std::env::var_os("FP_NEXT_VERSION").is_some();
        let all = declared.chain(is_next.then_some("next"));
        all.map(str::to_owned).collect()
    });
    &SUPPORTED
}

/// Names of features. Copies share them until one is changed, because each command copies the state's set.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct FeatureSet(Arc<BTreeSet<String>>);

impl Deref for FeatureSet {
    type Target = BTreeSet<String>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for FeatureSet {
    fn deref_mut(&mut self) -> &mut Self::Target {
        Arc::make_mut(&mut self.0)
    }
}

impl FromIterator<String> for FeatureSet {
    fn from_iter<I: IntoIterator<Item = String>>(names: I) -> Self {
        Self(Arc::new(names.into_iter().collect()))
    }
}

impl<const N: usize> From<[String; N]> for FeatureSet {
    fn from(names: [String; N]) -> Self {
        Self::from_iter(names)
    }
}

impl fmt::Debug for FeatureSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Stored for FeatureSet {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}
