//! Chooses the node of a build.
//!
//! A node that builds needs the layers of the base and a starter. So an owner's builds stay on one node, and use further
//! ones only while that is busy or short of disk space. Each owner has its own order of nodes (rendezvous hashing).

use std::cmp::Reverse;

use domain::{Build, Candidate, NodeId, State};
use sha2::{Digest as _, Sha256};

/// Number of an owner's open builds on a node from which the next node is preferred.
const BUSY: usize = 4;

pub fn choose(
    state: &State,
    mut online: Vec<Candidate>,
    owner: &str,
    template: &str,
) -> Option<NodeId> {
    online.retain(|candidate| {
        state
            .nodes
            .get(&candidate.node)
            .is_some_and(|node| node.schedulable)
    });

    let builds = state.builds.values().map(AsRef::as_ref);
    let open: Vec<&Build> = builds
        .filter(|build: &&Build| build.owner == owner && !build.has_ended())
        .collect();

    // E2B's clients name only the template when they upload files.
    let twin = open.iter().rfind(|build| {
        build.awaits_uploads_for(template)
            && online.iter().any(|candidate| candidate.node == build.node)
    });
    if let Some(twin) = twin {
        return Some(twin.node);
    }

    let taken: Vec<NodeId> = open.iter().map(|build| build.node).collect();
    first_with_room(&online, &taken, owner)
}

/// `taken` has the node of each open build.
fn first_with_room(nodes: &[Candidate], taken: &[NodeId], owner: &str) -> Option<NodeId> {
    let most_free = nodes.iter().map(free_mib).max()?;
    let best = nodes.iter().min_by_key(|candidate| {
        let builds = taken.iter().filter(|node| **node == candidate.node).count();
        let is_short = free_mib(candidate) < most_free / 2;
        let rank = Sha256::digest(format!("{owner}/{}", candidate.node));
        (builds / BUSY, is_short, Reverse(rank))
    });
    best.map(|candidate| candidate.node)
}

fn free_mib(candidate: &Candidate) -> u32 {
    candidate.room.map_or(0, |room| room.disk_mib)
}

#[cfg(test)]
mod tests {
    use domain::Room;

    use super::*;

    #[test]
    fn builds_stay_on_one_node_until_it_is_busy_or_short_of_disk() {
        let room = Some(Room {
            memory_mib: 1000,
            disk_mib: 1000,
        });
        let mut nodes = [1, 2, 3].map(|node| Candidate { node, room });
        let home = first_with_room(&nodes, &[], "ann").unwrap();

        assert_eq!(
            first_with_room(&nodes, &[home; BUSY - 1], "ann"),
            Some(home)
        );
        let next = first_with_room(&nodes, &[home; BUSY], "ann").unwrap();
        assert_ne!(next, home);

        nodes[home as usize - 1].room = Some(Room::default());
        assert_eq!(first_with_room(&nodes, &[], "ann"), Some(next));
    }
}
