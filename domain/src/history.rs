//! The line of snapshots and steps that led to a VM or a snapshot.
//!
//! Where there is a [`Trail`], the line follows it. Elsewhere it has the earlier captures of the same VM, and then the
//! snapshot that this VM came from. It leaves out the captures that the cluster has made for itself, except the one
//! from which a VM was forked.

use std::collections::BTreeSet;

use crate::{
    features::RUNNING_STEPS,
    ids::{SnapshotId, VmId},
    model::{Gap, HistoryStep, Life, RunningStep, Snapshot, State, Trail, Vm, VmSource},
    owners::Actor,
};

/// Number of steps that an exported snapshot takes along.
pub const MAX_IMPORTED_STEPS: usize = 32;
/// The reason for a gap whose checkpoint was deleted.
pub const THINNED: &str = "thinned out";
/// The reason for the gap of a snapshot that the user may not see.
pub const HIDDEN: &str = "its owner has not shared it with you";
/// The reason why a running step has no checkpoint.
pub const RUNNING: &str = "it is still running";

#[derive(Debug, Clone, Copy)]
pub enum Entry<'a> {
    Snapshot(&'a Snapshot),
    Gap(&'a Gap),
    /// A step that has begun since the last line. Other running steps have no number, which would change the meaning of
    /// `VM~0` for as long as a server or a terminal runs.
    Running(&'a RunningStep),
    /// This many steps, of which nothing is left.
    Unlisted(u32),
    /// A snapshot that the user may not see. It keeps its number, which would otherwise name an older state.
    Hidden,
}

/// A history as one user may see it.
#[derive(Debug, Default)]
pub struct Line<'a> {
    /// Newest first, each with the `N` of `VM~N`.
    pub entries: Vec<(u32, Entry<'a>)>,
    steps: u32,
}

impl<'a> Line<'a> {
    /// The history before the present state of a VM.
    pub fn of_vm(state: &'a State, by: &Actor, vm: &'a Vm) -> Self {
        let mut line = Self::default();
        if let Some(trail) = &vm.trail
            && by.sees(&vm.ownership.owner)
        {
            for step in trail
                .running
                .iter()
                .rev()
                .filter(|step| !step.is_overlapped)
            {
                line.add(Entry::Running(step), 1);
            }
            line.add_gaps(trail);
        }
        line.follow(state, by, latest(state, vm), None);
        line
    }

    /// A snapshot and the history before it.
    pub fn of_snapshot(state: &'a State, by: &Actor, snapshot: SnapshotId) -> Self {
        let mut line = Self::default();
        line.follow(state, by, Some(snapshot), None);
        line
    }

    /// The snapshots with their numbers, newest first.
    pub fn snapshots(&self) -> impl Iterator<Item = (u32, &'a Snapshot)> {
        self.entries.iter().filter_map(|(back, entry)| match entry {
            Entry::Snapshot(snapshot) => Some((*back, *snapshot)),
            Entry::Gap(_) | Entry::Running(_) | Entry::Unlisted(_) | Entry::Hidden => None,
        })
    }

    /// The snapshots that users and schedules have taken of `vm` between its steps. They have no numbers, so that taking
    /// one does not change what an undo does.
    pub fn bookmarks(&self, state: &'a State, by: &Actor, vm: VmId) -> Vec<&'a Snapshot> {
        let numbered: BTreeSet<_> = self.snapshots().map(|(_, one)| one.id).collect();
        let captured = state.snapshots.captured_from(vm).map(|one| &**one);
        captured
            .filter(|one| one.is_named() || one.is_scheduled || !one.note.message.is_empty())
            .filter(|one| one.checkpoint.is_none() && !numbered.contains(&one.id))
            .filter(|one| one.ownership.is_seen_by(by))
            .filter(|one| {
                let previous = one.trail.as_ref().and_then(|trail| trail.previous);
                previous.is_some_and(|previous| numbered.contains(&previous))
            })
            .collect()
    }

    /// Adds `next` and all before it. `inferred_for` is the VM whose past `next` is, unless a trail has named that snapshot.
    fn follow(
        &mut self,
        state: &'a State,
        by: &Actor,
        mut next: Option<SnapshotId>,
        mut inferred_for: Option<VmId>,
    ) {
        let hides_internal = state.has_feature(RUNNING_STEPS);
        let is_step = |one: &Snapshot, inferred_for| {
            !(hides_internal && is_internal(state, one) && inferred_for == Some(one.vm.vm))
        };

        while let Some(snapshot) = next.and_then(|id| state.snapshots.get(&id)) {
            if let Some(trail) = &snapshot.trail {
                if is_step(snapshot, inferred_for) {
                    self.add_snapshot(state, by, snapshot);
                }
                if by.sees(&snapshot.vm.owner) {
                    self.add_gaps(trail);
                }
                next = trail.previous;
                inferred_for = None;
            } else {
                let own = captures(state, snapshot.vm.vm, snapshot.parent, snapshot.boot);
                let own: Vec<_> = own.take_while(|one| one.id <= snapshot.id).collect();
                for earlier in own.into_iter().rev() {
                    if is_step(earlier, inferred_for) {
                        self.add_snapshot(state, by, earlier);
                    }
                    inferred_for = Some(snapshot.vm.vm);
                }
                next = snapshot.parent;
                inferred_for = Some(snapshot.vm.vm);
            }
        }

        // What lies before all that the user sees changes no number.
        while matches!(self.entries.last(), Some((_, Entry::Hidden))) {
            self.entries.pop();
        }
    }

    fn add_snapshot(&mut self, state: &State, by: &Actor, snapshot: &'a Snapshot) {
        if snapshot.ownership.is_seen_by(by) {
            self.add(Entry::Snapshot(snapshot), 1);
        } else if state.has_feature(RUNNING_STEPS) {
            self.add(Entry::Hidden, 1);
        }
    }

    fn add_gaps(&mut self, trail: &'a Trail) {
        for gap in &trail.gaps {
            self.add(Entry::Gap(gap), 1);
        }
        if trail.unlisted > 0 {
            self.add(Entry::Unlisted(trail.unlisted), trail.unlisted);
        }
    }

    fn add(&mut self, entry: Entry<'a>, steps: u32) {
        self.entries.push((self.steps, entry));
        self.steps = self.steps.saturating_add(steps);
    }
}

/// Splits `SOURCE~N`. As in git, `SOURCE~` stands for `SOURCE~1`.
pub fn split_steps(text: &str) -> Option<(&str, u32)> {
    match text.split_once('~')? {
        (source, "") => Some((source, 1)),
        (source, back) => Some((source, back.parse().ok()?)),
    }
}

/// The newest snapshot in a VM's history.
pub(crate) fn latest(state: &State, vm: &Vm) -> Option<SnapshotId> {
    if let Some(trail) = &vm.trail {
        return trail.previous;
    }
    let origin = vm.source.snapshot();
    let newest = captures(state, vm.id, origin, Some(vm.boot)).last();
    last_step(state, vm.id, newest.map(|one| one.id).or(origin))
}

/// The newest of `snapshot` and those before it that counts as a step of `vm`.
fn last_step(state: &State, vm: VmId, snapshot: Option<SnapshotId>) -> Option<SnapshotId> {
    let found = snapshot.and_then(|id| state.snapshots.get(&id));
    if !state.has_feature(RUNNING_STEPS) || found.is_none_or(|one| !is_internal(state, one)) {
        return snapshot;
    }

    let mut line = Line::default();
    line.follow(state, &Actor::cluster(), snapshot, Some(vm));
    line.snapshots().next().map(|(_, one)| one.id)
}

/// True for a snapshot that no user has asked for: that of a suspension, a move or a fork, or one for a failover.
fn is_internal(state: &State, snapshot: &Snapshot) -> bool {
    let is_for_failover = || {
        state
            .vms
            .get(&snapshot.vm.vm)
            .is_some_and(|vm| vm.has_implied_schedule)
    };
    !snapshot.is_named()
        && (!snapshot.is_scheduled || is_for_failover())
        && snapshot.checkpoint.is_none()
        && snapshot.life == Life::Unbounded
        && snapshot.note.message.is_empty()
}

/// The trail of a snapshot. For one without a trail, this leads to the same snapshot as [`Line`] does.
pub(crate) fn trail_of(state: &State, snapshot: &Snapshot) -> Trail {
    snapshot.trail.as_deref().cloned().unwrap_or_else(|| {
        let own = captures(state, snapshot.vm.vm, snapshot.parent, snapshot.boot);
        let earlier = own.take_while(|one| one.id < snapshot.id).last();
        let before = earlier.map(|one| one.id).or(snapshot.parent);
        Trail::to(last_step(state, snapshot.vm.vm, before))
    })
}

/// The snapshot from which a VM was forked, or to which it was last reset. Suspensions and moves do not count.
pub fn origin(state: &State, vm: &Vm) -> Option<SnapshotId> {
    let VmSource::Snapshot(source) = vm.source else {
        return None;
    };
    std::iter::successors(state.snapshots.get(&source), |one| {
        state.snapshots.get(&one.parent?)
    })
    .find(|one| one.vm.vm != vm.id || one.name.is_some())
    .map(|one| one.id)
}

/// The snapshots of a VM since it started from `origin`, oldest first. A VM may be reset to one origin many times, so
/// those of other boots may belong to abandoned lines.
fn captures(
    state: &State,
    vm: VmId,
    origin: Option<SnapshotId>,
    boot: Option<u64>,
) -> impl Iterator<Item = &Snapshot> {
    state
        .snapshots
        .captured_from(vm)
        .map(|one| &**one)
        .filter(move |one| {
            let is_in_line = origin.is_none() || one.boot.is_none() || one.boot == boot;
            one.trail.is_none() && one.parent == origin && is_in_line && one.content.is_some()
        })
}

impl HistoryStep {
    pub fn of(snapshot: &Snapshot) -> Self {
        let mut note = snapshot.note.clone();
        if note.author.is_empty() {
            note.author.clone_from(&snapshot.ownership.owner);
        }
        let added = snapshot.content.as_ref().map(|content| {
            if content.is_flat() {
                content.stream_bytes + content.layer_bytes
            } else {
                content.files.added_bytes
            }
        });
        Self {
            name: snapshot
                .name
                .as_ref()
                .or(snapshot.template.tags.first())
                .cloned()
                .unwrap_or_default(),
            note,
            created_at: snapshot.created_at,
            added_bytes: added.unwrap_or_default(),
            command: String::new(),
        }
    }
}
