//! Where the files of volumes are: the choice for a new volume, moves in a drain, and the loss of a node.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use super::{
    fields::{check_line, invalid},
    guest_paths,
};
use crate::{
    command::{Candidate, MoveVolume, ReportVolumeFolder, VolumePlacing},
    ids::{NodeId, VolumeId},
    kind::ObjectKind,
    model::{Node, State, Volume, VolumeLocation},
    names,
    owners::Actor,
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum number of nodes in a refusal.
const LISTED: usize = 12;

impl State {
    /// The volumes whose files only `node` has.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes
            .values()
            .filter(move |volume| volume.node() == Some(node))
    }

    /// The volumes that a drain of `node` must move.
    pub fn volumes_to_move(&self, node: NodeId) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes_on(node)
            .filter(|volume| !volume.is_host_folder())
    }

    /// Chooses the node for a volume that brings `needed_bytes`: the one that would have the most free space if all its
    /// volumes were full. Only the bytes that exist must fit.
    ///
    /// # Errors
    /// `NoCapacity`, with the reason for each node.
    pub fn node_for_volume(
        &self,
        candidates: &[Candidate],
        needed_bytes: u64,
    ) -> Result<NodeId, Rejection> {
        let mut spare_bytes = BTreeMap::new();
        let mut reasons = Vec::new();
        for node in self.nodes.values() {
            match free_bytes(node, candidates, needed_bytes) {
                Ok(bytes) => {
                    spare_bytes.insert(node.id, i128::from(bytes));
                }
                Err(reason) => reasons.push(reason),
            }
        }

        for volume in self.volumes.values() {
            if let VolumeLocation::Node { node, .. } = &volume.location
                && let Some(spare) = spare_bytes.get_mut(node)
            {
                *spare -= i128::from(volume.limit_bytes.saturating_sub(volume.used_bytes));
            }
        }

        let best = spare_bytes
            .into_iter()
            .min_by_key(|(_, spare)| Reverse(*spare));
        best.map(|(node, _)| node).ok_or_else(|| no_room(reasons))
    }
}

/// The free space of a node that can take `needed_bytes`; 0 if it is not known yet.
fn free_bytes(node: &Node, candidates: &[Candidate], needed_bytes: u64) -> Result<u64, Problem> {
    let name = node.name.clone();
    if !node.schedulable {
        return Err(Problem::NodeCordoned { node: name });
    }
    let Some(candidate) = candidates
        .iter()
        .find(|candidate| candidate.node == node.id && node.has_started())
    else {
        return Err(Problem::NodeOffline { node: name });
    };
    let Some(room) = candidate.room else {
        return Ok(0);
    };

    let free_mib = u64::from(room.disk_mib);
    let needed_mib = needed_bytes.div_ceil(1 << 20).max(1);
    if free_mib < needed_mib {
        return Err(Problem::NodeLacksDiskForCopy {
            node: name,
            free_mib,
            needed_mib,
        });
    }
    Ok(free_mib << 20)
}

fn no_room(mut reasons: Vec<Problem>) -> Rejection {
    if reasons.len() > LISTED {
        let count = reasons.split_off(LISTED).len();
        reasons.push(Problem::MoreNodes { count });
    }
    Rejection::NoCapacity {
        short: 1,
        wanted: 1,
        reasons,
    }
}

/// Chooses the location of a new volume.
pub(super) fn choose(
    state: &State,
    by: &Actor,
    placing: &VolumePlacing,
    candidates: &[Candidate],
) -> Result<VolumeLocation, Rejection> {
    let node = match placing {
        VolumePlacing::Anywhere => match shared_folder(state) {
            Some(folder) => return Ok(VolumeLocation::Shared { folder }),
            None => state.node_for_volume(candidates, 0)?,
        },
        VolumePlacing::On(node) => {
            let node = names::node(state, node)?;
            free_bytes(node, candidates, 0).map_err(|reason| no_room(vec![reason]))?;
            node.id
        }
        VolumePlacing::Host {
            node,
            path,
            is_read_only,
        } => {
            check_host_path(by, path)?;
            return Ok(VolumeLocation::Host {
                node: started_node(state, node)?,
                path: path.clone(),
                is_read_only: *is_read_only,
            });
        }
    };
    Ok(VolumeLocation::Node { node, moves: 0 })
}

/// The shared folder that most nodes have. Offline nodes count: their absence must not make a volume less durable.
fn shared_folder(state: &State) -> Option<u128> {
    let mut counts = BTreeMap::<u128, usize>::new();
    for folder in state.nodes.values().filter_map(|node| node.shared_folder) {
        *counts.entry(folder).or_default() += 1;
    }
    counts
        .into_iter()
        .max_by_key(|(_, count)| *count)
        .map(|(folder, _)| folder)
}

fn check_host_path(by: &Actor, path: &str) -> Result<(), Rejection> {
    if !by.is_admin {
        return Err(invalid("hostPath", Problem::HostFolderNeedsAdmin));
    }
    check_line("hostPath", path)?;
    if !guest_paths::is_normalized(path) {
        return Err(invalid("hostPath", Problem::BadHostPath));
    }
    Ok(())
}

/// Finds a node that can have volumes. One whose agent has never started may be forgotten without a removal.
fn started_node(state: &State, name: &str) -> Result<NodeId, Rejection> {
    let node = names::node(state, name)?;
    if !node.has_started() {
        return Err(no_room(vec![Problem::NodeUnreported {
            node: node.name.clone(),
        }]));
    }
    Ok(node.id)
}

pub(super) fn finish_move(state: &mut State, command: &MoveVolume) -> Outcome {
    let &MoveVolume {
        volume: id,
        from,
        to,
        moves,
    } = command;
    let volume = state
        .volumes
        .get(&id)
        .ok_or_else(|| names::not_found(ObjectKind::Volume, &id.to_string()))?;

    let moved = VolumeLocation::Node {
        node: to,
        moves: moves.saturating_add(1),
    };
    if volume.location == moved {
        // A repeated command: the first one took effect. The node must not take the answer for a refusal.
        return Ok(Response::Volume(id));
    }
    // A restored backup may place a volume on a node that has handed it over since, and that is then removed.
    let is_found = volume.location == VolumeLocation::Lost { node: from }
        && state.review.restored_at.is_some();
    if volume.location != (VolumeLocation::Node { node: from, moves }) && !is_found {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Volume,
            name: volume.name.clone(),
            problem: Problem::VolumeMovedMeanwhile,
        });
    }

    let target = state.nodes.get(&to).filter(|node| node.has_started());
    let target = target.ok_or_else(|| names::not_found(ObjectKind::Node, &to.to_string()))?;
    // A node that was reported as drained may be switched off at any time.
    if to != from && target.is_leaving() {
        return Err(no_room(vec![Problem::NodeDraining {
            node: target.name.clone(),
        }]));
    }

    state.volumes.change(&id, |volume| volume.location = moved);
    Ok(Response::Volume(id))
}

/// Never refused: the node may be gone.
pub(super) fn report_folder(state: &mut State, report: &ReportVolumeFolder) -> Outcome {
    if let Some(node) = state.nodes.get_mut(&report.node) {
        Arc::make_mut(node).shared_folder = report.folder;
    }
    Ok(Response::Done)
}

/// Marks the volumes of a removed node as lost. They stay listed, so that their owners learn of it.
pub(super) fn give_up(state: &mut State, node: NodeId) {
    let lost: Vec<VolumeId> = state.volumes_on(node).map(|volume| volume.id).collect();
    for id in lost {
        state.volumes.change(&id, |volume| {
            volume.location = VolumeLocation::Lost { node }
        });
    }
}
