//! Features: the units in which a cluster takes up new fields, commands and rules. Each release adds one.
//!
//! Each agent reports the features that it supports. The leader enables a feature once all nodes have reported it, and
//! it stays enabled. Until then no proposal may use it, and `apply` must not act on it
//! ([`crate::State::has_feature`]). The name of a released feature never changes.
//!
//! Releases up to 0.7.0 added many features each. A running cluster has all features up to 0.8.0, see [`crate::migrate`]. Only
//! this crate asks for them, because it replays logs that were written before they were enabled.

use std::{
    collections::BTreeSet,
    fmt,
    ops::{Deref, DerefMut},
    sync::{Arc, LazyLock},
};

use crate::layout::{LayoutError, Reader, Stored, Writer};

/// All that 0.8.0 changes in the state and its rules.
pub(crate) const RELEASE_0_8: &str = "release-0.8";

/// All that 0.9.0 changes in the state and its rules.
pub const RELEASE_0_9: &str = "release-0.9";

/// The features of 0.7.0. An agent of 0.8.0 looks for these names in every node's report.
pub(crate) const UP_TO_0_7: [&str; 50] = [
    "boot-disk",
    "bucket",
    "checkpoints",
    "container-settings",
    "copy-owners",
    "cpu-features",
    "disk-layers",
    "display-card",
    "display-memory",
    "durable-copies",
    "egress",
    "ended-resets",
    "ephemeral-nodes",
    "eviction",
    "failure-causes",
    "free-disk",
    "group-history",
    "history",
    "https-ports",
    "isolation",
    "kept-restore-points",
    "kept-sizes",
    "memory-layers",
    "node-ids",
    "oldest-records",
    "project-sources",
    "projects",
    "rates",
    "reassignment",
    "released-copies",
    "rescues",
    "resizing-forks",
    "restore-review",
    "resumable-streams",
    "resume-anywhere",
    "returning-nodes",
    "running-steps",
    "sandbox-options",
    "screens",
    "sealed-tokens",
    "second-copies",
    "separate-hosts",
    "serving-events",
    "sessions",
    "sizes",
    "store-moves",
    "templates",
    "vm-failures",
    "volumes",
    "yielding-checkpoints",
];

/// A change of a VM's host ports, public ports, sleep time or sandbox causes the event `VmChanged`.
pub(crate) const SERVING_EVENTS: &str = "serving-events";

/// Egress policies and secrets. A sandbox reaches only public addresses, and a VM keeps its policy when it is reset or
/// restored.
pub(crate) const EGRESS: &str = "egress";

/// Tags of templates, builds on nodes, and locks. `NAME:default` finds the snapshot `NAME`.
pub(crate) const TEMPLATES: &str = "templates";

/// Snapshots have an author and a message, and can be imported. The portable CPU model runs on other processors.
pub(crate) const HISTORY: &str = "history";

/// The disk of an image can consist of layers, which images share.
pub(crate) const DISK_LAYERS: &str = "disk-layers";

/// Nodes give up spare copies and the caches of builds. Images have requested copies.
pub(crate) const EVICTION: &str = "eviction";

/// A bucket holds files of images and snapshots, and backups of the state.
pub(crate) const BUCKET: &str = "bucket";

/// Suspended VMs and snapshots get a second copy without a request. A drain takes last copies along.
pub(crate) const SECOND_COPIES: &str = "second-copies";

/// A suspended VM resumes on any node, and a reset fetches its snapshot.
pub(crate) const RESUME_ANYWHERE: &str = "resume-anywhere";

/// Forks and resets can boot a snapshot's disk. They are refused at once if no online node can load its memory.
pub(crate) const BOOT_DISK: &str = "boot-disk";

/// After a shrink, a VM counts with its larger size until its node confirms the smaller one.
pub(crate) const KEPT_SIZES: &str = "kept-sizes";

/// A field marks the forks that resize a template. Before, a label did, which users could set.
pub(crate) const RESIZING_FORKS: &str = "resizing-forks";

/// A deleted snapshot that its VM still needs no longer has to be on the nodes that were chosen for its copies.
pub(crate) const RELEASED_COPIES: &str = "released-copies";

/// A VM that is restored during a reset no longer counts as being reset.
pub(crate) const ENDED_RESETS: &str = "ended-resets";

/// A node's id in a command never means the node that has this number as its name.
pub(crate) const NODE_IDS: &str = "node-ids";

/// The gateway's tokens also depend on the vault's key, so that a backup alone cannot derive them.
pub(crate) const SEALED_TOKENS: &str = "sealed-tokens";

/// A VM that has failed has a typed cause.
pub(crate) const VM_FAILURES: &str = "vm-failures";

/// New VMs leave a node that stops answering before it has started them. Moves and suspensions of a lost node fail.
pub(crate) const REASSIGNMENT: &str = "reassignment";

/// VMs can get a snapshot after each step, `VM~N` names a snapshot, and forks can inherit volumes for reading only.
pub(crate) const CHECKPOINTS: &str = "checkpoints";

/// A restore keeps the snapshot that it has chosen, even if that belongs to an operation which the restore ends.
pub(crate) const KEPT_RESTORE_POINTS: &str = "kept-restore-points";

/// The records of removed nodes and ended operations are dropped in the order of their ends, not of their ids.
pub(crate) const OLDEST_RECORDS: &str = "oldest-records";

/// The node that captured a snapshot counts as a copy only once it has synced the files itself.
pub(crate) const DURABLE_COPIES: &str = "durable-copies";

/// Quotas, cordons and groups do not keep the cluster from saving a VM, and a protected VM survives its node's departure.
/// So does one with a schedule. Neither prefers a snapshot that a reset has discarded.
pub(crate) const RESCUES: &str = "rescues";

/// A change of the store's location closes the open uploads, and makes the leader compare the state with the new place.
pub(crate) const STORE_MOVES: &str = "store-moves";

/// The resumes and rollbacks of a group's member are counted. Its copy continues the count, and begins its steps as a single
/// fork does.
pub(crate) const GROUP_HISTORY: &str = "group-history";

/// A step is in the state from its beginning. An undo keeps the VM's disk size and layers, and the snapshots that the
/// cluster takes for itself are not steps.
pub(crate) const RUNNING_STEPS: &str = "running-steps";

/// Checkpoints are thinned for a full quota, a full disk, and the size of the state. Imports keep commands apart from messages.
pub(crate) const YIELDING_CHECKPOINTS: &str = "yielding-checkpoints";

/// A departure that a reboot has interrupted ends, and the node is as it was before. A cordon outlasts any drain.
pub(crate) const RETURNING_NODES: &str = "returning-nodes";

/// Returns the features of this agent.
///
/// With debug assertions and `FP_NEXT_VERSION` in the environment, the agent also has
/// the feature `next`, without any effect. Tests of upgrades use this as the newer program.
#[expect(clippy::disallowed_methods, reason = "only tests set the variable")]
pub fn supported() -> &'static FeatureSet {
    static SUPPORTED: LazyLock<FeatureSet> = LazyLock::new(|| {
        let declared = UP_TO_0_7.into_iter().chain([RELEASE_0_8, RELEASE_0_9]);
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
