//! Removes a node from the holders of what it need not keep. The node deletes the files afterwards.

use std::{collections::BTreeSet, sync::Arc};

use super::{life, removal};
use crate::{
    command::{Evict, Eviction, EvictionGround, Holding, SetImageCopies},
    ids::{ImageId, NodeId},
    model::{Millis, ObjectId, State},
    names,
    owners::{Actor, Owned as _},
    response::{Outcome, Response},
    retention::Retention,
};

pub(super) fn evict(state: &mut State, now: Millis, command: &Evict) -> Outcome {
    for Eviction { object, ground } in allowed(state, command) {
        match (ground, object) {
            (EvictionGround::HeldBy(_) | EvictionGround::InBucket, _) => {
                remove_holder(state, object, command.node)
            }
            (EvictionGround::BuildCache(_), Holding::Snapshot(id)) => life::let_go(state, now, id),
            (EvictionGround::BuildCache(_), Holding::Image(id)) => delete_image(state, now, id),
        }
    }
    Ok(Response::Done)
}

/// The evictions whose grounds still hold.
fn allowed(state: &State, command: &Evict) -> Vec<Eviction> {
    let retention = Retention::of(state, command.node);
    let mut evicted = BTreeSet::new();
    let mut allowed = Vec::new();

    for eviction in &command.evictions {
        if !state.is_held_by(eviction.object, command.node) {
            continue;
        }
        // The proposer names only the first of the holders that it found online.
        let has_files =
            |node| matches!(eviction.ground, EvictionGround::HeldBy(first) if node >= first);
        let evictable = match eviction.object {
            Holding::Image(id) => retention.of_image(&state.images[&id], has_files),
            Holding::Snapshot(id) => retention.of_snapshot(&state.snapshots[&id], has_files),
        };

        if let Ok(evictable) = evictable
            && evictable.ground == eviction.ground
            && evictable
                .after
                .iter()
                .all(|id| evicted.contains(&Holding::Snapshot(*id)))
            && evicted.insert(eviction.object)
        {
            allowed.push(*eviction);
        }
    }
    allowed
}

fn remove_holder(state: &mut State, object: Holding, node: NodeId) {
    match object {
        Holding::Image(id) => {
            if let Some(image) = state.images.get_mut(&id) {
                Arc::make_mut(image).nodes.remove(&node);
            }
        }
        Holding::Snapshot(id) => {
            if let Some(snapshot) = state.snapshots.get_mut(&id).map(Arc::make_mut) {
                snapshot.nodes.remove(&node);
                if snapshot.copies.remove(&node) {
                    snapshot.replicas = snapshot.copies.len() as u32;
                }
                // Events tell an eviction from a loss by the missing reason.
                snapshot.lost.clear();
            }
        }
    }
}

fn delete_image(state: &mut State, now: Millis, id: ImageId) {
    if let Some(image) = state.images.remove(&id) {
        removal::bury(state, now, ObjectId::Image(id), &image.name, &image.nodes);
    }
}

pub(super) fn set_image_copies(state: &mut State, by: &Actor, command: &SetImageCopies) -> Outcome {
    let image = names::image(state, by, &command.image)?;
    image.check_ruled_by(by)?;
    let id = image.id;
    for node in &command.nodes {
        names::node_with_id(state, *node)?;
    }

    if let Some(image) = state.images.get_mut(&id) {
        Arc::make_mut(image).copies.clone_from(&command.nodes);
    }
    Ok(Response::Image(id))
}

/// Removes a node that left the cluster from the requested copies of all images.
pub(super) fn forget_node(state: &mut State, node: NodeId) {
    let requested = state
        .images
        .values()
        .filter(|image| image.copies.contains(&node));
    let requested: Vec<ImageId> = requested.map(|image| image.id).collect();
    for id in requested {
        if let Some(image) = state.images.get_mut(&id) {
            Arc::make_mut(image).copies.remove(&node);
        }
    }
}
