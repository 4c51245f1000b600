//! Chooses the nodes for copies of snapshots and images: requested ones, the replacements of lost ones, and those that
//! [nobody has requested](crate::redundancy).
//!
//! `apply` makes some of these choices, so the order of preference in [`pick`] must be the same in every version.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    command::{Candidate, Holding, Room},
    compatible,
    features::RESCUES,
    footprint::Footprint,
    ids::{NodeId, SnapshotId},
    model::{Content, Image, Node, Snapshot, State},
    problem::Problem,
    version::SECOND,
};

/// Memory load 1.0 in millionths.
const FULL: u128 = 1_000_000;
/// A node that has a template's layers is preferred until it has this many copies more than another node.
const MAX_LEAD: usize = 16;

/// For each node, the number of snapshots for whose copies it is chosen.
type CopyCounts = BTreeMap<NodeId, usize>;

/// The snapshot or image that copies are placed for.
pub(crate) struct Copied<'a> {
    /// Nodes that must be chosen first: those chosen earlier, or the node of the capture.
    pub first: &'a BTreeSet<NodeId>,
    /// Nodes that hold the object.
    pub holders: &'a BTreeSet<NodeId>,
    /// The snapshot's content. `None` if the capture is still to come, and for an image.
    pub content: Option<&'a Content>,
    /// Set for a template with a limited number of copies.
    pub affinity: Option<Affinity<'a>>,
}

/// Draws the copies of a template to the nodes that have its layers.
pub(crate) struct Affinity<'a> {
    footprint: Footprint,
    counts: &'a CopyCounts,
}

/// How well a node suits a template; the least is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AffinityRank {
    is_crowded: bool,
    missing_bytes: u64,
    copies: usize,
}

impl Affinity<'_> {
    fn copies_on(&self, node: NodeId) -> usize {
        self.counts.get(&node).copied().unwrap_or_default()
    }

    /// Ranks the nodes among which a copy is placed.
    fn ranks(&self, nodes: &[&Arc<Node>]) -> BTreeMap<NodeId, AffinityRank> {
        let fewest = nodes
            .iter()
            .map(|node| self.copies_on(node.id))
            .min()
            .unwrap_or_default();

        let mut ranks = BTreeMap::new();
        for node in nodes {
            let copies = self.copies_on(node.id);
            let rank = AffinityRank {
                is_crowded: copies >= fewest + MAX_LEAD,
                missing_bytes: self.footprint.missing_on(node.id),
                copies,
            };
            ranks.insert(node.id, rank);
        }
        ranks
    }
}

impl Copied<'_> {
    /// Disk space in bytes that a copy needs on `node`.
    fn bytes_on(&self, node: NodeId) -> u64 {
        match &self.affinity {
            Some(affinity) => affinity.footprint.missing_on(node),
            None => self.content.map_or(0, Content::bytes),
        }
    }
}

impl State {
    /// Snapshots that need other nodes for their copies, each with the new selection. Copies are replaced if their node
    /// is in `lost` or has left the cluster. A lost node stays selected if no other node can replace it. Nothing
    /// changes for a snapshot that neither an online node nor the bucket holds.
    pub fn copies_to_replace(
        &self,
        candidates: &[Candidate],
        lost: &[NodeId],
    ) -> Vec<(SnapshotId, BTreeSet<NodeId>)> {
        let rooms = rooms(candidates);
        let is_lost = |node: &NodeId| lost.contains(node);
        let mut counts = None;
        let mut replaced = Vec::new();
        for snapshot in self.snapshots.managed() {
            let count = self.wanted_copies(snapshot);
            let lacks = (snapshot.copies.len() as u64) < u64::from(count);
            if count < 2 || !(lacks || snapshot.copies.iter().any(is_lost)) {
                continue;
            }

            let holders: BTreeSet<NodeId> = snapshot
                .nodes
                .iter()
                .filter(|node| rooms.contains_key(node) && !is_lost(node))
                .copied()
                .collect();
            let has_source = !holders.is_empty() || snapshot.is_in_bucket;
            // Copies that were evicted, or never fetched from the bucket, would only displace others.
            let is_left_to_bucket =
                snapshot.has_optional_copies() && (snapshot.replicas < count || holders.is_empty());
            if !has_source || is_left_to_bucket || snapshot.content.is_none() {
                continue;
            }

            let counts = counts.get_or_insert_with(|| self.copy_counts());
            let copies = self.replaced(snapshot, &holders, &rooms, lost, counts);
            for node in copies.difference(&snapshot.copies) {
                *counts.entry(*node).or_default() += 1;
            }
            if copies != snapshot.copies {
                replaced.push((snapshot.id, copies));
            }
        }
        replaced
    }

    fn copy_counts(&self) -> CopyCounts {
        let mut counts = CopyCounts::new();
        for node in self
            .snapshots
            .managed()
            .flat_map(|snapshot| &snapshot.copies)
        {
            *counts.entry(*node).or_default() += 1;
        }
        counts
    }

    /// The number of nodes that should hold a snapshot in the cluster as it is now.
    pub(crate) fn wanted_copies(&self, snapshot: &Snapshot) -> u32 {
        let nodes = self.nodes.len() as u32;
        if snapshot.template.is_everywhere {
            nodes
        } else if snapshot.template.max_copies > 0 {
            nodes.min(snapshot.template.max_copies)
        } else {
            snapshot.replicas
        }
    }

    fn replaced(
        &self,
        snapshot: &Snapshot,
        holders: &BTreeSet<NodeId>,
        rooms: &BTreeMap<NodeId, Option<Room>>,
        lost: &[NodeId],
        counts: &CopyCounts,
    ) -> BTreeSet<NodeId> {
        let first: BTreeSet<NodeId> = snapshot
            .copies
            .iter()
            .filter(|node| !lost.contains(node))
            .copied()
            .collect();
        let copied = Copied {
            first: &first,
            holders,
            content: snapshot.content.as_ref(),
            affinity: (snapshot.template.max_copies > 0).then(|| Affinity {
                footprint: Footprint::of(self, &snapshot.spec, snapshot.content.as_ref()),
                counts,
            }),
        };
        let count = self.wanted_copies(snapshot);
        let mut copies = if snapshot.template.follows_nodes() {
            pick(self, &copied, count, rooms).chosen
        } else {
            pick_despite_cordons(self, &copied, count, rooms)
        };
        let missing = (count as usize).saturating_sub(copies.len());
        let given_up = snapshot.copies.iter().filter(|node| lost.contains(node));
        copies.extend(given_up.take(missing));
        copies
    }
}

/// What the holder of an object knows about the nodes for its next copy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopyHints {
    /// Nodes that probably have files of the object which the state does not list.
    pub preferred: BTreeSet<NodeId>,
    /// How often each node has failed to take the copy.
    pub failures: BTreeMap<NodeId, u32>,
}

impl State {
    /// True if `node` was chosen for a copy. Ready forks need a holder, so one node also fetches a snapshot that should
    /// have some and is only in the bucket.
    pub fn must_hold(&self, snapshot: &Snapshot, node: NodeId) -> bool {
        if snapshot.warm == 0 || !snapshot.nodes.is_empty() || !snapshot.copies.is_empty() {
            return snapshot.copies.contains(&node);
        }
        self.nodes
            .values()
            .filter(|other| {
                other.schedulable && could_run(self.version, other, snapshot.content.as_ref())
            })
            .min_by_key(|other| scatter(snapshot.id.0, other.id))
            .is_some_and(|chosen| chosen.id == node)
    }

    /// Chooses the `count` nodes that must keep an image, or as many as there are. Copies on cordoned or draining nodes
    /// do not count: these nodes may leave.
    pub fn nodes_for_image(
        &self,
        image: &Image,
        count: u32,
        candidates: &[Candidate],
    ) -> BTreeSet<NodeId> {
        let mut holders = image.nodes.clone();
        holders.retain(|node| self.nodes.get(node).is_some_and(|node| node.schedulable));

        // Load and free space change all the time. They must not decide which of the existing copies may be evicted.
        let mut kept = Vec::from_iter(holders.iter().copied());
        kept.sort_by_key(|node| !image.copies.contains(node));
        kept.truncate(count as usize);

        let copied = Copied {
            first: &BTreeSet::from_iter(kept),
            holders: &holders,
            content: None,
            affinity: None,
        };
        pick(self, &copied, count, &rooms(candidates)).chosen
    }

    /// Chooses the node for one more copy of an object with its images. It must have `spare_bytes` free afterwards.
    /// A cordoned node is chosen if no other one can keep the copy as safely.
    ///
    /// # Errors
    ///
    /// Why each node cannot take the copy.
    pub fn node_for_copy(
        &self,
        object: Holding,
        candidates: &[Candidate],
        hints: &CopyHints,
        spare_bytes: u64,
    ) -> Result<NodeId, Vec<Problem>> {
        let rooms = rooms(candidates);
        let holders = self.complete_holders(object).unwrap_or_default();
        let (footprint, content, id) = match object {
            Holding::Image(id) => (Footprint::of_images(self, [id]), None, id.0),
            Holding::Snapshot(id) => {
                let snapshot = self.snapshots.get(&id).ok_or_else(Vec::new)?;
                let content = snapshot.content.as_ref();
                (
                    Footprint::of(self, &snapshot.spec, content),
                    content,
                    snapshot.vm.vm.0,
                )
            }
        };

        let mut eligible = Vec::new();
        let mut incompatible = Vec::new();
        for node in self
            .nodes
            .values()
            .filter(|node| !holders.contains(&node.id))
        {
            match incompatible_with(
                node,
                footprint.missing_on(node.id).saturating_add(spare_bytes),
                &rooms,
            ) {
                Some(reason) => incompatible.push(reason),
                None => eligible.push(node),
            }
        }

        let most_free = eligible
            .iter()
            .map(|node| free_mib(&rooms, node.id))
            .max()
            .unwrap_or_default();
        let best = eligible.into_iter().min_by_key(|node| {
            (
                hints.failures.get(&node.id),
                !self.is_held_by(object, node.id),
                would_all_be_ephemeral(self, &holders, node),
                !node.schedulable,
                count_in_zone(self, &holders, node.zone()),
                !could_run(self.version, node, content),
                !hints.preferred.contains(&node.id),
                // Otherwise the nodes with a popular template would get all copies of its sandboxes.
                free_mib(&rooms, node.id) < most_free / 2,
                footprint.missing_on(node.id),
                scatter(id, node.id),
            )
        });
        best.map(|node| node.id).ok_or(incompatible)
    }
}

fn free_mib(rooms: &BTreeMap<NodeId, Option<Room>>, node: NodeId) -> u32 {
    rooms
        .get(&node)
        .copied()
        .flatten()
        .map_or(0, |room| room.disk_mib)
}

/// Orders the nodes differently for each id, so that holders that choose at the same time choose different ones.
fn scatter(id: u128, node: NodeId) -> u128 {
    const GOLDEN_RATIO: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let mixed = (id.wrapping_mul(GOLDEN_RATIO) ^ u128::from(node)).wrapping_mul(GOLDEN_RATIO);
    (mixed ^ (mixed >> 64)).wrapping_mul(GOLDEN_RATIO)
}

pub(crate) fn rooms(candidates: &[Candidate]) -> BTreeMap<NodeId, Option<Room>> {
    candidates.iter().map(|one| (one.node, one.room)).collect()
}

pub(crate) struct Picked {
    pub chosen: BTreeSet<NodeId>,
    /// Why the other nodes were not chosen.
    pub incompatible: Vec<Problem>,
}

/// Chooses up to `count` nodes. The order of preference is: nodes in `first`, nodes that hold the snapshot, one
/// permanent node, zones with few chosen nodes, nodes that could run the snapshot, [`Affinity`], low load, free disk space.
pub(crate) fn pick(
    state: &State,
    copied: &Copied<'_>,
    count: u32,
    rooms: &BTreeMap<NodeId, Option<Room>>,
) -> Picked {
    let mut chosen: BTreeSet<NodeId> = BTreeSet::new();
    let mut eligible = Vec::new();
    let mut incompatible = Vec::new();
    for node in state.nodes.values() {
        let is_there = copied.first.contains(&node.id) || copied.holders.contains(&node.id);
        let cordon = (node.is_only_cordoned() && rooms.contains_key(&node.id)).then(|| {
            Problem::NodeCordoned {
                node: node.name.clone(),
            }
        });
        match cordon.or_else(|| incompatible_with(node, copied.bytes_on(node.id), rooms)) {
            Some(reason) if !is_there => incompatible.push(reason),
            _ => eligible.push(node),
        }
    }

    while (chosen.len() as u64) < u64::from(count) {
        let ranks = copied
            .affinity
            .as_ref()
            .map(|affinity| affinity.ranks(&eligible));
        let best = eligible.iter().min_by_key(|node| {
            (
                !copied.first.contains(&node.id),
                !copied.holders.contains(&node.id),
                would_all_be_ephemeral(state, &chosen, node),
                count_in_zone(state, &chosen, node.zone()),
                !could_run(state.version, node, copied.content),
                ranks.as_ref().and_then(|ranks| ranks.get(&node.id)),
                load(state, node),
                Reverse(
                    rooms
                        .get(&node.id)
                        .copied()
                        .flatten()
                        .map(|room| room.disk_mib),
                ),
                node.id,
            )
        });
        let Some(best) = best.map(|node| node.id) else {
            break;
        };
        chosen.insert(best);
        eligible.retain(|node| node.id != best);
    }

    Picked {
        chosen,
        incompatible,
    }
}

/// Like [`pick`], but adds cordoned nodes if the others are too few.
pub(crate) fn pick_despite_cordons(
    state: &State,
    copied: &Copied<'_>,
    count: u32,
    rooms: &BTreeMap<NodeId, Option<Room>>,
) -> BTreeSet<NodeId> {
    let chosen = pick(state, copied, count, rooms).chosen;
    if chosen.len() >= count as usize || !state.has_feature(RESCUES) {
        return chosen;
    }

    let rest = Copied {
        first: &chosen,
        affinity: None,
        ..*copied
    };
    pick(&state.without_cordons(), &rest, count, rooms).chosen
}

/// Ephemeral nodes tend to vanish together, so one copy belongs on a permanent node.
fn would_all_be_ephemeral(state: &State, chosen: &BTreeSet<NodeId>, next: &Node) -> bool {
    let mut nodes = chosen.iter().filter_map(|node| state.nodes.get(node));
    next.is_ephemeral && nodes.all(|node| node.is_ephemeral)
}

/// Number of the chosen nodes that are in a zone.
fn count_in_zone(state: &State, chosen: &BTreeSet<NodeId>, zone: &str) -> usize {
    let nodes = chosen.iter().filter_map(|node| state.nodes.get(node));
    nodes.filter(|node| node.zone() == zone).count()
}

/// Why a node cannot receive a copy, apart from a cordon.
fn incompatible_with(
    node: &Node,
    needed_bytes: u64,
    rooms: &BTreeMap<NodeId, Option<Room>>,
) -> Option<Problem> {
    let name = node.name.clone();
    let Some(room) = rooms.get(&node.id) else {
        return Some(Problem::NodeOffline { node: name });
    };
    if node.drain.is_some() {
        return Some(Problem::NodeDraining { node: name });
    }

    let needed = needed_bytes >> 20;
    let free_mib = u64::from(room.as_ref()?.disk_mib);
    (free_mib <= needed).then_some(Problem::NodeLacksDiskForCopy {
        node: name,
        free_mib,
        needed_mib: needed + 1,
    })
}

/// True if the node could run the snapshot. Other nodes may still hold copies.
pub(crate) fn could_run(version: u32, node: &Node, content: Option<&Content>) -> bool {
    node.capacity.as_ref().is_some_and(|capacity| {
        content.is_none_or(|content| {
            let here = &capacity.qemu_version;
            let made_by = &content.qemu_version;
            let loads = match version {
                ..SECOND => here == made_by,
                _ => compatible::loads(here, made_by, &content.machine),
            };
            loads && capacity.accelerators.contains(&content.accelerator)
        })
    })
}

/// Share of the node's memory that is promised to VMs, in millionths.
fn load(state: &State, node: &Node) -> u128 {
    let promised = state.vms.load_of(node.id).promised_bytes();
    let memory = node.capacity.as_ref();
    let memory = memory.map_or(1, |capacity| capacity.memory_bytes.max(1));
    u128::from(promised) * FULL / u128::from(memory)
}
