//! VMs: desired state and reported state.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Content, FileId, FirstBoot, Labels, LastReset, Life, Millis, Serving, Size, SnapshotFiles,
    Trail, VmSpec, operation::FailureCause,
};
use crate::{
    Actor,
    estimates::memory_of_boot,
    ids::{NodeId, OperationId, SnapshotId, VmId},
    layout::layouts,
    owners::{Captured, Ownership},
    problem::Problem,
};

/// Where a VM's initial state comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmSource {
    /// The VM boots from its image.
    Image,
    /// The VM continues from this snapshot: it was forked from, reset to or suspended into the snapshot. Later starts
    /// boot from the VM's disk.
    Snapshot(SnapshotId),
}

impl VmSource {
    pub fn snapshot(self) -> Option<SnapshotId> {
        match self {
            Self::Image => None,
            Self::Snapshot(id) => Some(id),
        }
    }
}

/// The desired power state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    Running,
    /// Paused: the process exists, but the vCPUs do not run.
    Paused,
    /// No process.
    Stopped {
        /// True ends a running process at once. False lets the guest shut down.
        force: bool,
    },
    /// No process; the VM's state is kept on disk in the snapshot that is its source.
    Suspended,
}

/// The state of a VM as its node last reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Not reported yet.
    Pending,
    /// Running. If the image has a ready line, the guest has printed it.
    Running,
    Paused,
    /// No process, because this was requested or because the guest powered off.
    Stopped,
    /// Ended unexpectedly, or could not be started.
    Failed,
    /// No process, but the VM can continue from where it was suspended.
    Suspended,
    /// Ended, and is being restarted or waits for the restart.
    Restarting,
}

/// Why a VM's process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndCause {
    /// A user or the cluster stopped the VM.
    Stopped,
    /// The guest powered off.
    Poweroff,
    /// The guest rebooted.
    Reboot,
    /// The guest's kernel panicked.
    Panic,
    /// QEMU exited by itself or was killed.
    Crash,
    /// The host's kernel killed QEMU because memory ran out.
    OutOfMemory,
    /// The guest did not boot within its timeout, in any attempt.
    BootFailed,
    /// QEMU could not be started.
    StartFailed,
    /// The host went down.
    HostLost,
    /// Unknown: the process was gone when the node's agent returned.
    Unseen,
    /// The guest ended the VM with an exit code.
    Exited,
}

/// The last end of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ending {
    pub cause: EndCause,
    /// The cause in words, for users.
    pub detail: String,
    /// When the node noticed the end, by the node's clock.
    pub at: Millis,
    /// The guest's exit code. Only set with [`EndCause::Exited`].
    pub exit_code: Option<i32>,
}

/// A virtual machine.
///
/// Five counters tell its moments apart, because each user of them needs another notion of "the same VM":
///
/// | event | `generation` | `boot` | `restarts` | `resumes` | `rollbacks` | [`Vm::incarnation`] |
/// |---|---|---|---|---|---|---|
/// | Pause, stop, resize, move or suspension | +1 | | | | | |
/// | Start, reset, undo or failover | +1 | +1 | to 0 | | | +1 |
/// | Resume of a suspended VM | +1 | +1 | to 0 | +1 | | |
/// | Restart by the VM's policy | | | +1 | | | |
/// | Return to an older suspension, when its node is removed | +1 | | | | +1 | +1 |
///
/// - `generation` dates what users want. A node's report of a resize names it, and is ignored if it is older.
/// - `boot` numbers the requested starts; with `restarts`, it names one run of the guest.
///   Reports and steps of an older boot are ignored, and a node kills a process of an older boot. So a start is counted only
///   once the guest before it [has shut down](Vm::awaits_shutdown).
///   A resume is a reset, so it counts; a move keeps the number, and the guest its identity.
/// - `restarts` is the only one that a node counts. It restarts a guest without asking the cluster, which may be away.
/// - `resumes` and `rollbacks` correct `boot` for the locks of volumes. A resumed guest still has its locks, and one that was set
///   back has not. Both count only while the VM has volumes, or a group, whose connections are kept and lost in the same way.
///   The copy of a member begins with the `rollbacks` that give it its source's incarnation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vm {
    pub id: VmId,
    /// Name, unique among the owner's VMs.
    pub name: String,
    /// The owner, and the owners that the VM is shared with.
    pub ownership: Ownership,
    /// The node that hosts the VM.
    pub node: NodeId,
    /// The specification.
    pub spec: VmSpec,
    /// Where the initial state comes from.
    pub source: VmSource,
    /// The VM that this one was forked from.
    pub parent: Option<Captured>,
    /// User labels.
    pub labels: Labels,
    /// The desired power state.
    pub power: Power,
    /// True while an open operation sets the VM to a snapshot.
    pub is_going_back: bool,
    /// Incremented with every change of the desired state.
    pub generation: u64,
    /// Incremented with every requested start. A process of an older boot is obsolete.
    pub boot: u64,
    /// The last reported state.
    pub phase: Phase,
    /// Explains `phase` where needed; otherwise empty.
    pub reason: String,
    /// Why a VM in [`Phase::Failed`] has failed. `None` if only `reason` tells, as before [`crate::features::VM_FAILURES`].
    pub failure: Option<FailureCause>,
    /// The boot that the last report was about.
    pub reported_boot: u64,
    /// The last end. `None` if the VM never ended.
    pub ending: Option<Ending>,
    /// Automatic restarts since the last requested start.
    pub restarts: u32,
    /// When the node will restart the VM, by the node's clock. `None` if no restart is pending.
    pub next_start: Option<Millis>,
    /// The operation that created the VM.
    pub operation: Option<OperationId>,
    /// Creation time.
    pub created_at: Millis,
    /// Settings passed to the guest by the fork that created this VM. Its own forks do not inherit them.
    pub settings: Labels,
    /// Position among the forks created together. `None` if the VM was not forked.
    pub place: Option<Place>,
    /// The VM whose `self_fork` limit applies to this VM; it may have been deleted. `None` if guests may not fork.
    /// Belongs to the specification: forks inherit it.
    pub family: Option<VmId>,
    /// True if a guest requested this fork, not a user.
    pub by_guest: bool,
    /// True if the request for this fork had secrets.
    pub has_secrets: bool,
    /// Those secrets, unless they were [handed over](Self::has_handed_secrets). Forks do not inherit them.
    pub secrets: super::secret::SealedSecrets,
    /// Setup steps that failed in this boot, each with its reason.
    pub failed_steps: Vec<String>,
    /// The booted VM that this VM descends from; it may have been deleted. VMs of one lineage can share the files of
    /// their snapshots.
    pub lineage: VmId,
    /// How long the VM is kept.
    pub life: Life,
    /// Estimated private memory in bytes, set when the VM was started: see [`crate::memory_of_boot`] and
    /// [`crate::memory_of_fork`].
    pub own_bytes: u64,
    /// Disk layers, newest first, of a VM that was moved without a process, or stopped while it was suspended. Its node
    /// may have no record of these layers until the VM is started there. New writes go to a layer on top of them.
    pub disk: Option<Vec<FileId>>,
    /// Snapshots that the node takes automatically. Forks do not inherit the schedule.
    pub schedule: Option<Schedule>,
    /// When the next scheduled snapshot is due.
    pub next_snapshot: Millis,
    /// The power state to restore once the VM is on a node without a drain. Set while the VM is suspended for its node's
    /// rest, or is protected and suspended for its node's departure.
    pub rests_from: Option<Power>,
    /// What happens to the VM when its node is lost. Forks do not inherit this.
    pub ha: Ha,
    /// The last restore after a node loss. `None` if there was none.
    pub restored: Option<Restored>,
    /// The VM's group. Forking this VM alone creates a VM without a group.
    pub group: Option<InGroup>,
    /// The host ports that forward to the VM's published ports, by guest port. The VM keeps them when it is restarted
    /// or moved.
    pub ports: BTreeMap<u16, NodePort>,
    /// What the guest gets when it boots for the first time. Removed when the VM runs.
    pub first_boot: Option<Arc<FirstBoot>>,
    /// Public ports, sleep, and what makes the VM a sandbox.
    pub serving: Arc<Serving>,
    /// The latest capture of the VM. Read it with [`Vm::builds_on`].
    pub last_capture: Option<Arc<LastCapture>>,
    /// The labels that were required of the VM's first node. It resumes only on nodes that have them, or on its own.
    pub node_labels: Labels,
    /// How many boots only resumed the suspended guest. Counted while the VM has volumes or a group: see [`Vm::incarnation`].
    pub resumes: u64,
    /// How often the VM was set back to a saved state because a node was removed. Counted like `resumes`.
    pub rollbacks: u64,
    /// What the guest may still have beyond the size of `spec`. A field that is not larger is 0.
    pub kept_size: Size,
    /// Read it with [`crate::State::resizes_template`].
    pub is_resizing_fork: bool,
    /// Set while the node of a new VM must not start the guest, because another node can still take over.
    pub tentative: Option<Arc<Tentative>>,
    /// Leads to the latest checkpoint. `None` if the VM has never had checkpoints or an undo.
    pub trail: Option<Arc<Trail>>,
    /// Decides which of the VM's snapshots are its past. `None` if it has not gone back since [`crate::features::RESCUES`].
    pub last_reset: Option<LastReset>,
    /// The last boot whose guest was to shut down for a start or a restart, or 0. Read it with [`Vm::awaits_shutdown`].
    pub ending_boot: u64,
    /// True if high availability has brought `schedule`, which no user has asked for.
    pub has_implied_schedule: bool,
}

/// The parts of a request that are needed to place its VM again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tentative {
    /// The requesting user, for whom `apart_from` is resolved.
    pub by: Actor,
    /// See [`crate::Constraints::apart_from`].
    pub apart_from: Vec<String>,
    /// False prefers the nodes that have the files.
    pub spreads: bool,
}

/// A VM's latest capture. The next capture builds on it, so the VM keeps its files even if the snapshot is deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastCapture {
    /// The boot of the VM that was captured.
    pub boot: u64,
    /// The snapshot. It may have been deleted.
    pub snapshot: SnapshotId,
    /// The parts of files that the snapshot needed.
    pub files: SnapshotFiles,
}

/// A host port that forwards to a VM's published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodePort {
    /// The port number on the host.
    pub port: u16,
    /// True if a user chose the port. Such a port is never replaced by another.
    pub chosen: bool,
}

/// What happens to a VM when its node is lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ha {
    /// The VM stays assigned to its node and continues when the node returns.
    #[default]
    Off,
    /// Restoring was requested, but the node has not yet confirmed that the VM cannot keep running there unnoticed.
    Arming,
    /// The VM is restored on another node from its newest snapshot that another node holds. While it runs, a watchdog
    /// on its own node guards it.
    Restore,
}

/// How a VM was restored after the loss of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The lost node.
    pub from: NodeId,
    /// The snapshot that the VM continues from.
    pub snapshot: SnapshotId,
    /// When the snapshot was captured.
    pub captured_at: Millis,
    /// When the lost node was last heard of. Changes between `captured_at` and this time are lost.
    pub heard_at: Millis,
    /// When the VM was assigned to its new node.
    pub at: Millis,
}

impl Restored {
    /// Lost running time in milliseconds: from the snapshot until the node was last heard of.
    pub fn lost(&self) -> Millis {
        self.heard_at.saturating_sub(self.captured_at)
    }
}

/// Membership in a group: VMs that share a network and are forked together. A group exists only through its members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InGroup {
    /// The group's id: the id of its first VM, which may have been deleted.
    pub id: VmId,
    /// The group's name, unique among the groups of its owner.
    pub name: String,
    /// The member's number, from 1. It determines the VM's address in the group's network. Numbers are unique in a
    /// group; a copy of a member keeps its number.
    pub number: u32,
}

/// Automatic snapshots of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// Interval in milliseconds. Missed snapshots are not made up for.
    pub every: Millis,
    /// How many of the newest snapshots are kept.
    pub keep: u32,
    /// How many nodes must hold each snapshot. With 0, the cluster's setting for second copies decides.
    pub replicas: u32,
}

/// A VM's position among the forks created together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// Index, from 0.
    pub index: u32,
    /// Number of forks created together.
    pub count: u32,
}

impl InGroup {
    /// Explains why a group member cannot be moved.
    pub fn why_it_stays(&self) -> Problem {
        Problem::InGroup {
            group: self.name.clone(),
        }
    }
}

impl Vm {
    /// True for a fork with secrets from before 0.8.0. Only its guest keeps them.
    pub fn has_handed_secrets(&self) -> bool {
        self.has_secrets && self.secrets.is_empty()
    }

    pub fn running_steps(&self) -> &[super::RunningStep] {
        self.trail.as_ref().map_or(&[], |trail| &trail.running)
    }

    pub fn running_step(&self, id: crate::StepId) -> Option<&super::RunningStep> {
        self.running_steps().iter().find(|step| step.id == id)
    }

    /// Creates a VM that shall run and has not been reported yet.
    pub fn new(
        id: VmId,
        name: String,
        owner: &str,
        node: NodeId,
        spec: VmSpec,
        source: VmSource,
        created_at: Millis,
    ) -> Self {
        let own_bytes = match source {
            VmSource::Image => memory_of_boot(spec.memory_bytes),
            VmSource::Snapshot(_) => spec.memory_of_fork(0),
        };

        Self {
            id,
            name,
            ownership: Ownership::of(owner),
            node,
            spec,
            source,
            parent: None,
            labels: Labels::new(),
            power: Power::Running,
            is_going_back: false,
            generation: 1,
            boot: 1,
            phase: Phase::Pending,
            reason: String::new(),
            failure: None,
            reported_boot: 0,
            ending: None,
            restarts: 0,
            next_start: None,
            operation: None,
            created_at,
            settings: Labels::new(),
            place: None,
            family: None,
            by_guest: false,
            has_secrets: false,
            secrets: Arc::default(),
            failed_steps: Vec::new(),
            lineage: id,
            life: Life::Unbounded,
            own_bytes,
            disk: None,
            schedule: None,
            next_snapshot: created_at,
            rests_from: None,
            ha: Ha::Off,
            restored: None,
            group: None,
            ports: BTreeMap::new(),
            first_boot: None,
            last_capture: None,
            node_labels: Labels::new(),
            resumes: 0,
            rollbacks: 0,
            kept_size: Size::default(),
            is_resizing_fork: false,
            tentative: None,
            trail: None,
            last_reset: None,
            ending_boot: 0,
            has_implied_schedule: false,
            serving: Arc::default(),
        }
    }

    /// Numbers the unbroken runs of a guest with volumes or a group; its locks and connections belong to one of them. The
    /// number stays through a suspension and a move, and grows with a requested start, a reset and a restore. The state
    /// learns of a guest's own reboot too late to count it.
    pub fn incarnation(&self) -> u64 {
        debug_assert!(
            self.resumes < self.boot,
            "each resume is a boot, and the first boot is none"
        );
        (self.boot + self.rollbacks).saturating_sub(self.resumes)
    }

    /// True if a VM with checkpoints has changed since the last line of its history, without a step.
    pub fn has_unlisted_changes(&self) -> bool {
        self.spec.checkpoints.is_on() && self.trail.as_ref().is_none_or(|trail| trail.lacks_start)
    }

    /// True if the VM is to boot as soon as its present guest has shut down. Until then, that guest keeps its boot number,
    /// and with it its volumes.
    pub fn awaits_shutdown(&self) -> bool {
        self.ending_boot == self.boot && matches!(self.power, Power::Running | Power::Paused)
    }

    /// Records that the VM boots from its disk. Its guest will eventually touch all of its memory.
    pub fn boots(&mut self) {
        self.own_bytes = memory_of_boot(self.spec.memory_bytes);
        self.kept_size = Size::default();
    }

    /// The size that counts towards the owner's quota.
    pub fn counted_size(&self) -> Size {
        self.spec.size().at_least(self.kept_size)
    }

    /// Records that the guest may have `size`, whatever its specification says.
    pub(crate) fn may_keep(&mut self, size: Size) {
        self.kept_size = size.beyond(self.spec.size());
    }

    /// Records that the VM continues from a snapshot whose stream has `stream_bytes` bytes. The rest of its memory is
    /// shared with its lineage.
    pub fn continues_from(&mut self, stream_bytes: u64) {
        self.own_bytes = self.spec.memory_of_fork(stream_bytes);
    }

    /// Records a capture of the VM.
    pub(crate) fn was_captured(&mut self, snapshot: SnapshotId, content: &Content) {
        if !content.is_flat() {
            self.last_capture = Some(Arc::new(LastCapture {
                boot: self.boot,
                snapshot,
                files: content.files.clone(),
            }));
        }
    }

    /// The latest capture in the current boot. Without one, the VM uses no memory files but those of its source.
    pub fn builds_on(&self) -> Option<&LastCapture> {
        let last = self.last_capture.as_deref();
        last.filter(|last| last.boot == self.boot)
    }

    /// True if the VM has a process or will get one, as far as the state knows.
    pub fn may_run(&self) -> bool {
        let is_over = matches!(
            self.phase,
            Phase::Stopped | Phase::Failed | Phase::Suspended
        );
        !is_over || self.is_going_back
    }

    /// True if the VM has no process, and its node has nothing to do for it until a command changes it.
    pub fn is_dormant(&self) -> bool {
        let is_settled = matches!(
            (self.power, self.phase),
            (Power::Suspended, Phase::Suspended)
                | (Power::Stopped { .. }, Phase::Stopped)
                | (
                    Power::Running | Power::Paused,
                    Phase::Stopped | Phase::Failed
                )
        );
        is_settled
            && self.reported_boot == self.boot
            && !self.is_going_back
            && self.rests_from.is_none()
            && self.ha == Ha::Off
    }

    /// True if the VM counts against its family's `self_fork` limit. Stopped and failed VMs do not count.
    pub fn takes_a_place(&self) -> bool {
        self.by_guest && !matches!(self.phase, Phase::Stopped | Phase::Failed)
    }
}

layouts! {
    enum VmSource { 0: Image, 1: Snapshot(id) }
    enum Power { 0: Running, 1: Paused, 2: Stopped { force }, 3: Suspended }
    enum Phase { 0: Pending, 1: Running, 2: Paused, 3: Stopped, 4: Failed, 5: Suspended, 6: Restarting }
    enum EndCause {
        0: Stopped, 1: Poweroff, 2: Reboot, 3: Panic, 4: Crash, 5: OutOfMemory, 6: BootFailed, 7: StartFailed,
        8: HostLost, 9: Unseen, 10: Exited,
    }
    struct Ending { cause, detail, at, exit_code }
    struct Vm {
        id, name, ownership, node, spec, source, parent, labels, power, is_going_back, generation, boot, phase, reason,
        reported_boot, ending, restarts, next_start, operation, created_at, settings, place, family, by_guest,
        has_secrets, failed_steps, lineage, life, own_bytes, disk, schedule, next_snapshot, rests_from, ha, restored,
        group;
        1: ports in base, 2: first_boot in base, 3: serving in base, 4: last_capture in "memory-layers",
        5: node_labels in "resume-anywhere", 6: resumes in "volumes", 7: rollbacks in "volumes",
        8: kept_size in "kept-sizes", 9: is_resizing_fork in "resizing-forks",
        10: tentative in "reassignment", 11: trail in "checkpoints", 12: failure in "vm-failures",
        13: last_reset in "rescues", 14: ending_boot in "release-0.8", 15: has_implied_schedule in "release-0.8",
        16: secrets in "release-0.8",
    }
    struct Tentative { by, apart_from, spreads }
    struct LastCapture { boot, snapshot, files }
    struct NodePort { port, chosen }
    enum Ha { 0: Off, 1: Arming, 2: Restore }
    struct Restored { from, snapshot, captured_at, heard_at, at }
    struct InGroup { id, name, number }
    struct Schedule { every, keep, replicas }
    struct Place { index, count }
}
