//! Maps that the cluster runs: start, choice of the driver, results and end.
//!
//! A running map keeps its snapshot, and the lease of the current drive keeps the forks. The log entry that ends a map
//! or a drive therefore also deletes everything made for it, even if the driver is gone.

mod asked;

use std::sync::Arc;

use super::{capture, life, operation, removal, replicas};
use crate::{
    command::{Candidate, CreateSnapshot, EndMap, ForkSource, ReportMap, StartMap, TakeMap},
    ids::{MapId, NodeId, OperationId, SnapshotId},
    kind::ObjectKind,
    limits::{MAP_ITEM_OUTPUT, MAP_OUTPUT, MAP_REDUCED_OUTPUT},
    model::{CaptureMode, Lease, Life, Map, MapResult, MapState, Millis, OperationState, State},
    names,
    owners::{Actor, Owned as _, Ownership},
    problem::Problem,
    response::{Outcome, Rejection, Response, TimeError},
};

/// Maximum length of a text in a result, in bytes.
const MAX_TEXT: usize = 256;
/// Maximum length of a failure reason, in bytes.
const MAX_REASON: usize = 2_048;
/// How long a chosen driver may take to start, in milliseconds.
const BEGIN_WITHIN: Millis = 60_000;
/// Number of nodes that must hold a snapshot captured for a map.
const COPIES: u32 = 2;
/// Failure reason for a capture whose map has ended.
const ENDED: &str = "the map that it was for has ended";

pub(super) fn start(state: &mut State, by: &Actor, now: Millis, command: &StartMap) -> Outcome {
    let StartMap {
        id,
        name,
        asker,
        source,
        job,
        operation,
        node,
        candidates,
        kept_for,
        expires_at,
    } = command;

    names::check_owner("owner", &by.owner)?;
    if state.maps.contains_key(id) {
        return Err(removal::id_taken(ObjectKind::Map, id));
    }
    // Checks that the source exists before checking the rest, so that a missing source is reported first.
    let existing_snapshot = moment(state, by, source)?;
    asked::check(state, by, name.as_deref(), job, *kept_for)?;

    if let ForkSource::Vm(vm) = source {
        capture(state, by, now, vm, candidates, (*operation, *expires_at))?;
    }
    let snapshot = existing_snapshot.unwrap_or(operation.snapshot());

    let map = Map {
        id: *id,
        name: name.clone(),
        ownership: Ownership::of(by.owner.clone()),
        asker: asker.clone(),
        job: Arc::new(job.clone()),
        snapshot,
        operation: existing_snapshot.is_none().then_some(*operation),
        driver: choose(state, candidates, |other| other == *node),
        epoch: 1,
        drives: 0,
        placed_at: now,
        lease: None,
        results: Default::default(),
        done: Default::default(),
        output_bytes: 0,
        reduced: None,
        state: MapState::Running,
        note: String::new(),
        kept_for: *kept_for,
        created_at: now,
        ended_at: None,
    };
    state.maps.insert(*id, Arc::new(map));
    Ok(Response::Map(*id))
}

/// Finds the snapshot to fork. `None` if the source is a VM, which must be captured.
fn moment(state: &State, by: &Actor, source: &ForkSource) -> Result<Option<SnapshotId>, Rejection> {
    match source {
        ForkSource::Vm(vm) => names::vm(state, by, vm).map(|_| None),
        ForkSource::Snapshot { snapshot, vm } => {
            let found = names::snapshot_of(state, by, snapshot, vm.as_deref())?;
            if found.content.is_none() || found.is_lost() {
                return Err(Rejection::WrongState {
                    kind: ObjectKind::Snapshot,
                    name: found.name_for(by),
                    problem: Problem::NotForkable,
                });
            }
            Ok(Some(found.id))
        }
    }
}

fn capture(
    state: &mut State,
    by: &Actor,
    now: Millis,
    vm: &str,
    candidates: &[Candidate],
    (operation, expires_at): (OperationId, Millis),
) -> Result<(), Rejection> {
    let command = CreateSnapshot {
        note: Default::default(),
        operation,
        vm: vm.to_owned(),
        name: None,
        mode: CaptureMode::Auto,
        life: Life::Unbounded,
        replicas: 0,
        candidates: Vec::new(),
        expires_at,
    };
    capture::create_snapshot(state, by, now, &command)?;
    let Some(node) = state.operations.get(&operation).map(|one| one.node) else {
        return Ok(());
    };
    // With a second copy, the map can continue when the VM's host is lost. If no node can hold one now, the leader
    // finds one later.
    let copies = replicas::as_many_as_there_are(state, node, COPIES, candidates);
    if let Some(snapshot) = state.snapshots.get_mut(&operation.snapshot()) {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.replicas = COPIES;
        snapshot.copies = copies;
    }
    Ok(())
}

/// Chooses the driver among the online nodes: one that `prefers` accepts, otherwise one that takes new VMs, otherwise
/// any. Among equals, the node that drives the fewest maps.
fn choose(
    state: &State,
    candidates: &[Candidate],
    prefers: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let eligible = candidates
        .iter()
        .filter_map(|one| state.nodes.get(&one.node));
    let eligible = eligible.filter(|node| node.has_started() && node.drain.is_none());
    eligible.map(|node| node.id).min_by_key(|id| {
        let is_schedulable = state.nodes.get(id).is_some_and(|node| node.schedulable);
        (
            !(is_schedulable && prefers(*id)),
            !is_schedulable,
            driven_maps(state, *id),
            *id,
        )
    })
}

/// Number of maps that a node drives.
fn driven_maps(state: &State, node: NodeId) -> usize {
    let maps = state.maps.values();
    maps.filter(|map| map.driver == Some(node)).count()
}

/// Assigns a map to another driver. Never refused: `epoch` may be outdated, and there may be no suitable node.
pub(super) fn place(
    state: &mut State,
    now: Millis,
    id: MapId,
    epoch: u64,
    candidates: &[Candidate],
) -> Outcome {
    let found = state.maps.get(&id);
    let Some(map) = found.filter(|map| map.is_running() && map.epoch == epoch) else {
        return Ok(Response::Done);
    };
    let last_driver = map.driver;
    let lease = map.lease;
    let Some(driver) = choose(state, candidates, |node| Some(node) != last_driver) else {
        return Ok(Response::Done);
    };

    if let Some(lease) = lease {
        life::end_lease(state, now, lease);
    }
    change(state, id, |map| {
        map.driver = Some(driver);
        map.epoch += 1;
        map.placed_at = now;
        map.lease = None;
        map.note = String::new();
    });
    Ok(Response::Done)
}

pub(super) fn take(state: &mut State, now: Millis, command: &TakeMap) -> Outcome {
    let &TakeMap {
        map: id,
        node,
        epoch,
        lease,
    } = command;

    let map = state
        .maps
        .get(&id)
        .ok_or_else(|| names::not_found(ObjectKind::Map, &id.to_string()))?;
    if map.is_running() && map.driver == Some(node) && map.lease == Some(lease) {
        // The node repeated its command.
        return Ok(Response::Map(id));
    }
    if !map.is_driven_by(node, epoch) || state.leases.contains_key(&lease) {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Map,
            name: id.to_string(),
            problem: Problem::OtherDriver,
        });
    }

    let owner = map.ownership.owner.clone();
    let ttl = map.job.lease_ttl;
    // Deletes the forks of an earlier drive by the same node.
    if let Some(earlier) = map.lease {
        life::end_lease(state, now, earlier);
    }
    let held = Lease {
        owner,
        ttl,
        expires_at: now.saturating_add(ttl),
        created_at: now,
        lock: None,
    };
    state.leases.insert(lease, held);

    change(state, id, |map| {
        map.lease = Some(lease);
        map.epoch += 1;
        map.drives += 1;
        map.placed_at = now;
        map.note = String::new();
    });
    Ok(Response::Map(id))
}

/// Records results. Never refused: reports of an ended drive and repeated results are ignored.
pub(super) fn report(state: &mut State, command: &ReportMap) -> Outcome {
    let &ReportMap {
        map: id,
        epoch,
        ref results,
        ref note,
    } = command;
    let found = state.maps.get(&id);
    let is_current =
        found.is_some_and(|map| map.is_running() && map.epoch == epoch && map.lease.is_some());
    if !is_current {
        return Ok(Response::Done);
    }
    change(state, id, |map| {
        map.note = cut_text(note, MAX_TEXT);
        for result in results {
            accept(map, result);
        }
    });
    Ok(Response::Done)
}

/// Stores an item's result unless the item already has one.
fn accept(map: &mut Map, result: &MapResult) {
    if result.index >= map.job.count || map.done.contains_key(&result.index) {
        return;
    }
    let room = MAP_OUTPUT.saturating_sub(map.output_bytes);
    let kept = bounded(
        result,
        MAP_ITEM_OUTPUT,
        usize::try_from(room).unwrap_or(usize::MAX),
    );
    map.output_bytes += kept.output_bytes();
    // Fits: there are at most `MAP_ITEMS` results.
    let place = map.results.len() as u32;
    map.done.insert(kept.index, place);
    map.results.insert(place, Arc::new(kept));
}

/// Truncates a result's outputs to `each` bytes, and to `room` bytes together.
fn bounded(result: &MapResult, each: usize, room: usize) -> MapResult {
    let stdout = truncated(&result.stdout, each.min(room));
    let stderr = truncated(&result.stderr, each.min(room - stdout.len()));
    let is_cut = stdout.len() < result.stdout.len() || stderr.len() < result.stderr.len();
    MapResult {
        truncated: result.truncated || is_cut,
        stdout,
        stderr,
        error: cut_text(&result.error, MAX_TEXT),
        vm: cut_text(&result.vm, names::MAX_NAME),
        node: cut_text(&result.node, names::MAX_NAME),
        ..*result
    }
}

fn truncated(bytes: &[u8], most: usize) -> Vec<u8> {
    bytes[..bytes.len().min(most)].to_vec()
}

fn cut_text(text: &str, most: usize) -> String {
    text[..text.floor_char_boundary(most)].to_owned()
}

pub(super) fn finish(state: &mut State, now: Millis, command: &EndMap) -> Outcome {
    let &EndMap {
        map: id,
        epoch,
        ref failure,
        ref reduced,
    } = command;
    let found = state.maps.get(&id);
    let Some(map) = found.filter(|map| map.is_running() && map.epoch == epoch) else {
        return Ok(Response::Done);
    };
    let how = match failure {
        Some(reason) => MapState::Failed {
            reason: cut_text(reason, MAX_REASON),
        },
        None if map.results.len() == map.job.count as usize => MapState::Finished,
        None => {
            return Err(Rejection::WrongState {
                kind: ObjectKind::Map,
                name: id.to_string(),
                problem: Problem::ResultsMissing,
            });
        }
    };
    let reduced = map.job.reduce.as_ref().and(reduced.as_ref());
    let reduced = reduced.map(|one| {
        let room = 2 * MAP_REDUCED_OUTPUT;
        Arc::new(bounded(one, MAP_REDUCED_OUTPUT, room))
    });
    change(state, id, |map| map.reduced = reduced);
    end(state, now, id, how);
    Ok(Response::Done)
}

pub(super) fn cancel(state: &mut State, by: &Actor, now: Millis, map: &str) -> Outcome {
    let found = names::map(state, by, map)?;
    let id = found.id;
    if !found.is_running() {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Map,
            name: found.name_for(by),
            problem: Problem::Ended,
        });
    }
    end(state, now, id, MapState::Cancelled);
    Ok(Response::Map(id))
}

pub(super) fn delete(
    state: &mut State,
    by: &Actor,
    now: Millis,
    map: &str,
    force: bool,
) -> Outcome {
    let found = names::map(state, by, map)?;
    let id = found.id;
    if found.is_running() && !force {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Map,
            name: found.name_for(by),
            problem: Problem::MapRunning,
        });
    }
    if found.is_running() {
        end(state, now, id, MapState::Cancelled);
    }
    state.maps.remove(&id);
    Ok(Response::DeletedMap(id))
}

/// Ends a map and deletes everything made for it.
pub(crate) fn end(state: &mut State, now: Millis, id: MapId, how: MapState) {
    let Some(map) = state.maps.get(&id).map(Arc::clone) else {
        return;
    };
    change(state, id, |map| {
        map.state = how;
        map.ended_at = Some(now);
        map.driver = None;
        map.lease = None;
        map.note = String::new();
        Arc::make_mut(&mut map.job).inputs = Vec::new();
    });
    if let Some(lease) = map.lease {
        life::end_lease(state, now, lease);
    }
    if let Some(operation) = map.operation {
        // No effect if the capture has ended.
        let _done = operation::fail_operation(state, now, operation, ENDED, false);
    }
    removal::collect(state, now, Some(map.snapshot));
}

/// Clears the driver of maps that a removed node was driving. Another node takes over.
pub(super) fn forget_node(state: &mut State, node: NodeId) {
    let driven = state.maps.values().filter(|map| map.driver == Some(node));
    let driven: Vec<MapId> = driven.map(|map| map.id).collect();
    for id in driven {
        change(state, id, |map| map.driver = None);
    }
}

fn change(state: &mut State, id: MapId, change: impl FnOnce(&mut Map)) {
    if let Some(map) = state.maps.get_mut(&id) {
        change(Arc::make_mut(map));
    }
}

impl State {
    /// Running maps that need a new driver, each with its current epoch: the driver is lost or drained, its lease has
    /// ended, or it did not start in time.
    pub fn maps_to_place(
        &self,
        now: Millis,
        candidates: &[Candidate],
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Vec<(MapId, u64)> {
        if choose(self, candidates, |_| true).is_none() {
            return Vec::new();
        }

        let running = self.maps.values().filter(|map| map.is_running());
        running
            .filter(|map| match map.driver {
                Some(driver) => {
                    is_lost(driver)
                        || self.is_drained_or_removed(&driver)
                        || self.has_drive_expired(map, now)
                }
                None => true,
            })
            .map(|map| (map.id, map.epoch))
            .collect()
    }

    /// True if the driver's lease has ended, or the driver did not take the map in time.
    fn has_drive_expired(&self, map: &Map, now: Millis) -> bool {
        match map.lease {
            Some(lease) => !self.leases.contains_key(&lease),
            None => now >= map.placed_at.saturating_add(BEGIN_WITHIN),
        }
    }

    fn is_drained_or_removed(&self, node: &NodeId) -> bool {
        let node = self.nodes.get(node);
        node.is_none_or(|node| node.drain.is_some())
    }

    /// True if the map's snapshot can be forked now, false if its capture is still under way.
    ///
    /// # Errors The snapshot is lost or its capture failed.
    pub fn snapshot_for(&self, map: &Map) -> Result<bool, TimeError> {
        let captured = map.operation.and_then(|id| self.operations.get(&id));
        if let Some(OperationState::Failed { reason, .. }) = captured.map(|one| &one.state) {
            return Err(TimeError::NotCaptured(reason.clone()));
        }
        match self.snapshots.get(&map.snapshot) {
            None => Err(TimeError::Gone),
            Some(snapshot) if snapshot.content.is_none() => Ok(false),
            Some(snapshot) if snapshot.is_lost() => Err(TimeError::Lost(snapshot.lost.clone())),
            Some(_) => Ok(true),
        }
    }
}
