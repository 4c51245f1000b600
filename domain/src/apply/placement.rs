//! Placement of new VMs: describes the nodes and the request to the planner. The planner runs when a command is
//! applied. Commands are applied in the same order on all nodes, so the second of two simultaneous requests sees the
//! resources that the first one took.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    fields::{check_labels_in, invalid},
    isolation::IsolationDemand,
};
use crate::{
    command::{Candidate, Constraints, Placing, Room},
    compatible::{self, Misfit},
    devices::enough_for,
    estimates::{memory_of_boot, memory_of_growth},
    features::DISK_LAYERS,
    footprint::Footprint,
    ids::{NodeId, VmId},
    kind::ObjectKind,
    model::{Accelerator, Content, CpuFeatures, Image, Labels, Node, Snapshot, State, VmSpec},
    names,
    owners::Actor,
    placement::{Host, Ineligible, Order, Refusal, Request, places},
    problem::Problem,
    response::Rejection,
    version::SECOND,
};

/// Initial disk space of a new VM in bytes: the overlay's tables, the record and the console log.
const EACH_DISK: u64 = 1 << 20;
/// Assumed size of a stream that is not captured yet, in bytes.
const STREAM_GUESS: u64 = 1 << 20;
/// Maximum number of entries in `apart_from`.
const MAX_APART: usize = 16;
/// Maximum length of a VM's name with its owner.
const MAX_VM: usize = 2 * names::MAX_NAME + 1;

/// The parts of a request that matter for placement.
#[derive(Debug)]
pub struct PlacementRequest<'a> {
    /// The requesting user. `apart_from` can refer only to VMs that this user may see.
    pub by: &'a Actor,
    /// The owner of the VMs, whose limits apply.
    pub owner: &'a str,
    /// Labels of the new VMs.
    pub labels: &'a Labels,
    /// Which nodes may take the VMs.
    pub constraints: &'a Constraints,
    /// The online nodes and their free resources.
    pub candidates: &'a [Candidate],
    /// Number of VMs.
    pub count: u32,
}

impl State {
    /// Returns the cluster as it would be with the most room: no VM takes any, and all nodes are online and take VMs.
    /// The result serves only to predict placements.
    pub fn without_load(&self) -> (Self, Vec<Candidate>) {
        let mut empty = self.clone();
        empty.vms.forget_loads();
        for node in empty.nodes.values_mut() {
            Arc::make_mut(node).schedulable = true;
        }

        let all_nodes = self.nodes.keys().map(|node| Candidate {
            node: *node,
            room: None,
        });
        (empty, all_nodes.collect())
    }

    /// Like [`Self::without_load`], with a host of unlimited size beside each node. `None` without a scaling group, which
    /// shows by a valid reusable token, or by a core that takes no VMs itself.
    pub fn scaled_up(&self, now: crate::Millis) -> Option<(Self, Vec<Candidate>)> {
        let mut tokens = self.tokens.values();
        let has_token = tokens.any(|token| token.is_ephemeral && token.expires_at > now);
        if !has_token && self.nodes.values().any(|node| node.schedulable) {
            return None;
        }

        let (mut grown, mut candidates) = self.without_load();
        for (id, model) in (self.next_node..).zip(self.nodes.values()) {
            let mut host = Node::new(id, "new host", "", now);
            host.shared_folder = model.shared_folder;
            host.capacity = model.capacity.clone().map(|capacity| crate::Capacity {
                cpus: 1 << 16,
                memory_bytes: 1 << 50,
                ..capacity
            });
            grown.nodes.insert(id, Arc::new(host));
            candidates.push(Candidate {
                node: id,
                room: None,
            });
        }
        Some((grown, candidates))
    }

    /// The memory that placement would still give to new VMs on a node with the free resources `room`, in bytes.
    pub fn placeable_bytes(&self, node: NodeId, room: Room) -> u64 {
        let usable = self.nodes.get(&node).filter(|node| {
            node.schedulable && room.disk_mib > 0 && unable(node, Accelerator::Auto).is_none()
        });
        let Some(capacity) = usable.and_then(|node| node.capacity.as_ref()) else {
            return 0;
        };

        let load = self.vms.load_of(node);
        let unpromised = capacity.memory_bytes.saturating_sub(load.promised_bytes());
        let free = (u64::from(room.memory_mib) << 20).saturating_sub(load.unseen_bytes);
        unpromised.min(free)
    }
}

/// The value of [`crate::Vm::node_labels`] for a new VM.
pub(super) fn lasting_labels(state: &State, constraints: &Constraints) -> Labels {
    if state.has_feature(crate::features::RESUME_ANYWHERE) {
        constraints.node_labels.clone()
    } else {
        Labels::new()
    }
}

/// Refuses invalid constraints.
pub(super) fn check(constraints: &Constraints) -> Result<(), Rejection> {
    check_labels_in("nodeLabels", &constraints.node_labels)?;
    let apart_from = &constraints.apart_from;
    if apart_from.len() > MAX_APART {
        return Err(invalid("apartFrom", Problem::AtMost { max: MAX_APART }));
    }
    for what in apart_from {
        match what.split_once('=') {
            Some((key, value)) => {
                let label = Labels::from([(key.to_owned(), value.to_owned())]);
                check_labels_in("apartFrom", &label)?;
            }
            None if what.is_empty() || what.len() > MAX_VM => {
                return Err(invalid("apartFrom", Problem::BadApartFrom));
            }
            None => {}
        }
    }
    Ok(())
}

/// Chooses the node for a VM that boots from an image.
pub(super) fn of_vm(
    state: &State,
    demand: &PlacementRequest<'_>,
    requested_node: Option<&str>,
    spec: &VmSpec,
    image: &Image,
) -> Result<NodeId, Rejection> {
    let nodes = Nodes::of(state, demand, requested_node)?;
    let isolation = IsolationDemand::of_boot(state, demand.owner, spec, requested_node.is_some());
    choose_for_vm(&nodes, demand, &isolation, spec, image)
}

/// Like [`of_vm`], for a VM that must be on `node`, although its request does not name that.
pub(super) fn of_bound_vm(
    state: &State,
    demand: &PlacementRequest<'_>,
    node: &str,
    spec: &VmSpec,
    image: &Image,
) -> Result<NodeId, Rejection> {
    let nodes = Nodes::of(state, demand, Some(node))?;
    let isolation = IsolationDemand::of_boot(state, demand.owner, spec, false);
    choose_for_vm(&nodes, demand, &isolation, spec, image)
}

fn choose_for_vm(
    nodes: &Nodes<'_>,
    demand: &PlacementRequest<'_>,
    isolation: &IsolationDemand,
    spec: &VmSpec,
    image: &Image,
) -> Result<NodeId, Rejection> {
    let state = nodes.state;
    let request = Request {
        count: demand.count,
        order: Order::Lightest,
        memory_bytes: memory_of_boot(spec.memory_bytes),
        cpus: spec.cpus,
        disk_bytes: EACH_DISK,
        one_each: nodes.one_each,
        weighs_transfer: state.has_feature(DISK_LAYERS),
    };

    let footprint = footprint(state, spec, None);
    let hosts = nodes.hosts(isolation, |node, host| {
        host.ineligible = host.ineligible.or_else(|| unable(node, spec.accelerator));
        host.moves_bytes = match &footprint {
            Some(footprint) => footprint.missing_on(node.id),
            None if image.nodes.contains(&node.id) => 0,
            None => bytes_of(image),
        };
        host.disk_bytes = host.moves_bytes;
    });
    let chosen =
        with_devices(state, spec, &request, hosts).map_err(|refusal| refused(demand, refusal))?;
    // `places` returns one node for each VM, so there is a first one.
    chosen.first().copied().ok_or(Rejection::NoCapacity {
        short: demand.count,
        wanted: demand.count,
        reasons: Vec::new(),
    })
}

/// `None` while the cluster has agents that do not count shared files. All members must decide alike.
fn footprint(state: &State, spec: &VmSpec, content: Option<&Content>) -> Option<Footprint> {
    state
        .has_feature(DISK_LAYERS)
        .then(|| Footprint::of(state, spec, content))
}

/// The nodes that a request for one VM allows, regardless of room.
pub(super) fn allowed(
    state: &State,
    demand: &PlacementRequest<'_>,
    requested_node: Option<&str>,
    spec: &VmSpec,
) -> Result<BTreeSet<NodeId>, Rejection> {
    let nodes = Nodes::of(state, demand, requested_node)?;
    let isolation = IsolationDemand::of_boot(state, demand.owner, spec, requested_node.is_some());
    let all = nodes.looked_at.iter();
    let fit = all.filter(|node| {
        nodes
            .ineligible(node)
            .or(unable(node, spec.accelerator))
            .or(isolation.ineligible(node))
            .is_none()
    });
    Ok(fit.map(|node| node.id).collect())
}

/// Runs the planner with the free devices of each node as a further limit. If the VMs may wait, allows longer and
/// longer queues for each device until they fit.
fn with_devices(
    state: &State,
    spec: &VmSpec,
    request: &Request,
    mut hosts: Vec<Host<'_>>,
) -> Result<Vec<NodeId>, Refusal> {
    let devices = &spec.attachments.devices;
    let mut queue = 0_u32;
    loop {
        if spec.has_devices() {
            for host in &mut hosts {
                let free = enough_for(state.free_on(host.node), &devices.wanted);
                let all = enough_for(state.released_on(host.node).collect(), &devices.wanted);
                host.ineligible = host
                    .ineligible
                    .or((all == 0).then_some(Ineligible::NoDevices));
                host.devices_for = Some(free + all * queue);
            }
        }
        match places(request, &hosts) {
            Err(_) if devices.waits && queue < request.count => queue = (2 * queue).max(1),
            placed => return placed,
        }
    }
}

/// A snapshot, or a VM that will be captured, with the requirements for restoring it.
pub(super) struct SourceSnapshot<'a> {
    /// The VM's node, or one of the nodes that hold the snapshot.
    pub node: NodeId,
    /// All nodes that hold the files.
    pub holders: &'a BTreeSet<NodeId>,
    pub lineage: VmId,
    pub spec: &'a VmSpec,
    /// The memory of the captured guest, which may differ from that in `spec`.
    pub captured_memory_bytes: u64,
    /// The snapshot's content. `None` if the capture is still to come.
    pub content: Option<&'a Content>,
    pub accelerator: Accelerator,
    pub processor: String,
    /// The features of the guest. If the capture is still to come, all that it may have.
    pub cpu_features: CpuFeatures,
    pub qemu_version: String,
    /// QEMU's name of the machine type. Only its prefix if the capture is still to come.
    pub machine: &'a str,
    /// The state's format version: see [`crate::version`].
    pub version: u32,
    /// The CPU model, once it decides about the processor: see [`deciding_cpu_model`].
    pub cpu_model: &'a str,
}

/// Empty until all nodes know that the portable model runs on other processors.
pub(super) fn deciding_cpu_model<'a>(state: &State, spec: &'a VmSpec) -> &'a str {
    if !state.has_feature(crate::features::HISTORY) {
        return "";
    }
    spec.cpu_model.as_deref().unwrap_or_default()
}

/// Whether a node can load a snapshot with its QEMU and its processor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fits {
    qemu: bool,
    processor: bool,
}

impl SourceSnapshot<'_> {
    fn stream_bytes(&self) -> u64 {
        self.content.map_or(0, |content| content.stream_bytes)
    }

    /// Estimated private memory of a new fork in bytes.
    pub(super) fn own_bytes(&self) -> u64 {
        self.spec.memory_of_fork(self.stream_bytes())
            + memory_of_growth(self.captured_memory_bytes, self.spec.memory_bytes)
    }

    /// Why `node` cannot restore the snapshot.
    fn ineligible<'a>(&'a self, node: &'a Node) -> Option<Ineligible<'a>> {
        if let Some(unable) = unable(node, self.accelerator) {
            return Some(unable);
        }
        let capacity = node.capacity.as_ref()?;
        let fits = self.fits(&capacity.qemu_version, &capacity.processor);
        if !fits.qemu {
            return Some(Ineligible::OtherQemu {
                has: &capacity.qemu_version,
                wanted: &self.qemu_version,
            });
        }

        // Before the capture, only the node that loads the guest can tell whether a like processor lacks something.
        if self.accelerator != Accelerator::Kvm || self.content.is_none() && fits.processor {
            return None;
        }
        Some(
            match compatible::misfit(&self.cpu_features, &capacity.cpu_features, fits.processor)? {
                Misfit::Lacks(_) => Ineligible::LacksCpuFeatures {
                    needed: &self.cpu_features,
                    offered: &capacity.cpu_features,
                },
                Misfit::OtherProcessor => Ineligible::OtherProcessor {
                    has: &capacity.processor,
                    wanted: &self.processor,
                },
            },
        )
    }

    fn fits(&self, qemu: &str, processor: &str) -> Fits {
        // Members that only know version 1 compare for equality. All members must decide alike.
        if self.version < SECOND {
            return Fits {
                qemu: qemu == self.qemu_version,
                processor: processor == self.processor,
            };
        }
        Fits {
            qemu: compatible::loads(qemu, &self.qemu_version, self.machine),
            processor: compatible::runs_on(self.cpu_model, processor, &self.processor),
        }
    }

    /// Data that `node` lacks, in bytes: the estimated total, and the part that is known exactly.
    fn lacking(&self, state: &State, footprint: Option<&Footprint>, node: NodeId) -> (u64, u64) {
        if self.holders.contains(&node) {
            return (0, 0);
        }

        let has_base = state
            .vms
            .has_line(node, self.lineage, self.spec.memory_bytes);
        let Some(footprint) = footprint else {
            return self.lacking_unshared(state, node, has_base);
        };

        let known = footprint.missing_on(node);
        let moves = match (self.content, has_base) {
            // The node's VMs of this lineage have the older files, or are fetching them.
            (Some(content), true) => known.min(content.added_bytes()),
            (Some(_), false) => known,
            (None, true) => STREAM_GUESS,
            (None, false) => known.saturating_add(self.spec.memory_bytes),
        };
        (moves.max(1), known.min(moves))
    }

    /// Like [`Self::lacking`], as agents without [`DISK_LAYERS`] count.
    fn lacking_unshared(&self, state: &State, node: NodeId, has_base: bool) -> (u64, u64) {
        let image = state.images.get(&self.spec.image);
        let image = image.filter(|image| !image.nodes.contains(&node));
        let image = image.map_or(0, |image| bytes_of(image));

        let (moves, known) = match (self.content, has_base) {
            (Some(content), true) => (content.stream_bytes, content.stream_bytes),
            (Some(content), false) => {
                let all = content.stream_bytes.saturating_add(content.base_bytes);
                (all.saturating_add(content.layer_bytes), all)
            }
            (None, true) => (STREAM_GUESS, 0),
            (None, false) => (self.spec.memory_bytes, 0),
        };
        // At least 1, because only nodes that hold the snapshot need no transfer.
        let moves = moves.saturating_add(image).max(1);
        (moves, known.saturating_add(image))
    }
}

/// Chooses the nodes for the forks of one request, ordered by the forks' numbers.
pub(super) fn of_forks(
    state: &State,
    moment: &SourceSnapshot<'_>,
    placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Result<Vec<NodeId>, Rejection> {
    let placing = match placing {
        Placing::WithSource if moment.spec.has_devices() => &Placing::Near,
        placing => placing,
    };
    let (nodes, order) = match placing {
        Placing::WithSource => (Nodes::with_source(state, demand, moment.node)?, Order::Near),
        Placing::On(node) => (Nodes::of(state, demand, Some(node))?, Order::Near),
        Placing::Near => (Nodes::of(state, demand, None)?, Order::Near),
        Placing::Spread => (Nodes::of(state, demand, None)?, Order::Spread),
    };
    let request = Request {
        count: demand.count,
        order,
        memory_bytes: moment.own_bytes(),
        cpus: moment.spec.cpus,
        disk_bytes: EACH_DISK,
        one_each: nodes.one_each,
        weighs_transfer: order == Order::Spread && state.has_feature(DISK_LAYERS),
    };

    let stays = *placing == Placing::WithSource;
    let footprint = if stays {
        None
    } else {
        footprint(state, moment.spec, moment.content)
    };
    let memory_bytes = moment.spec.memory_bytes;
    let names_node = matches!(placing, Placing::On(_));
    let isolation = IsolationDemand::of_boot(state, demand.owner, moment.spec, names_node)
        .loading(moment.accelerator);
    let hosts = nodes.hosts(&isolation, |node, host| {
        if !stays {
            host.ineligible = host.ineligible.or_else(|| moment.ineligible(node));
        }
        (host.moves_bytes, host.disk_bytes) = moment.lacking(state, footprint.as_ref(), node.id);
        if !state.vms.has_line(node.id, moment.lineage, memory_bytes) {
            host.shared_bytes = memory_bytes;
        }
    });
    with_devices(state, moment.spec, &request, hosts).map_err(|refusal| refused(demand, refusal))
}

/// Chooses the nodes for VMs that boot a snapshot's disk. Any QEMU and any processor can do that.
pub(super) fn of_boots(
    state: &State,
    snapshot: &Snapshot,
    spec: &VmSpec,
    placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Result<Vec<NodeId>, Rejection> {
    let requested_node = match placing {
        Placing::On(node) => Some(node.as_str()),
        Placing::WithSource | Placing::Near | Placing::Spread => None,
    };
    let nodes = Nodes::of(state, demand, requested_node)?;
    let spreads = *placing == Placing::Spread;
    let request = Request {
        count: demand.count,
        order: if spreads { Order::Spread } else { Order::Near },
        memory_bytes: memory_of_boot(spec.memory_bytes),
        cpus: spec.cpus,
        disk_bytes: EACH_DISK,
        one_each: nodes.one_each,
        weighs_transfer: spreads,
    };

    let footprint = Footprint::of_disk(state, spec, snapshot.content.as_ref());
    let isolation = IsolationDemand::of_boot(state, demand.owner, spec, requested_node.is_some());
    let hosts = nodes.hosts(&isolation, |node, host| {
        host.ineligible = host.ineligible.or_else(|| unable(node, spec.accelerator));
        host.moves_bytes = footprint.missing_on(node.id);
        host.disk_bytes = host.moves_bytes;
    });
    with_devices(state, spec, &request, hosts).map_err(|refusal| refused(demand, refusal))
}

/// The nodes considered for a request, and its constraints.
struct Nodes<'a> {
    state: &'a State,
    looked_at: Vec<&'a Node>,
    rooms: BTreeMap<NodeId, Option<Room>>,
    /// Whether an offline node is accepted.
    waits: bool,
    node_labels: &'a Labels,
    /// Nodes with VMs that the request must be kept apart from, each with the matching entry of `apart_from`.
    apart: BTreeMap<NodeId, &'a str>,
    /// Whether each node takes at most one VM of the request.
    one_each: bool,
}

impl<'a> Nodes<'a> {
    /// Considers all nodes, or only the requested one.
    fn of(
        state: &'a State,
        demand: &PlacementRequest<'a>,
        requested_node: Option<&str>,
    ) -> Result<Self, Rejection> {
        let looked_at: Vec<&Node> = match requested_node {
            None => state.nodes.values().map(|node| &**node).collect(),
            Some(requested_node) => {
                let node = names::node(state, requested_node)?;
                check_schedulable(node)?;
                vec![node]
            }
        };
        Self::new(state, demand, looked_at, false)
    }

    /// Considers only the node that has the source. If it is offline, it carries out the fork when it returns.
    fn with_source(
        state: &'a State,
        demand: &PlacementRequest<'a>,
        source: NodeId,
    ) -> Result<Self, Rejection> {
        let node = state.nodes.get(&source);
        if let Some(node) = node {
            check_schedulable(node)?;
        }
        let looked_at = node.map(|node| &**node).into_iter().collect();
        Self::new(state, demand, looked_at, true)
    }

    fn new(
        state: &'a State,
        demand: &PlacementRequest<'a>,
        looked_at: Vec<&'a Node>,
        waits: bool,
    ) -> Result<Self, Rejection> {
        let Constraints {
            node_labels,
            apart_from,
        } = demand.constraints;

        let by = demand.by;
        let owner = (!by.is_admin).then_some(by.owner.as_str());
        let mut apart = BTreeMap::new();
        let mut one_each = false;
        for constraint in apart_from {
            match constraint.split_once('=') {
                Some((key, value)) => {
                    let nodes = state.vms.nodes_labelled(key, value, owner);
                    apart.extend(nodes.map(|node| (node, constraint.as_str())));
                    one_each |= demand.labels.get(key).is_some_and(|has| has == value);
                }
                None => {
                    apart.insert(names::vm(state, by, constraint)?.node, constraint.as_str());
                }
            }
        }

        let rooms = demand.candidates.iter();
        Ok(Self {
            state,
            looked_at,
            rooms: rooms.map(|one| (one.node, one.room)).collect(),
            waits,
            node_labels,
            apart,
            one_each,
        })
    }

    /// Describes each node to the planner. `adjust` adds what depends on the kind of request.
    fn hosts<'n>(
        &'n self,
        isolation: &IsolationDemand,
        adjust: impl Fn(&'n Node, &mut Host<'n>),
    ) -> Vec<Host<'n>> {
        let mut hosts = Vec::with_capacity(self.looked_at.len());
        for &node in &self.looked_at {
            let capacity = node.capacity.as_ref();
            let mut host = Host {
                node: node.id,
                name: &node.name,
                zone: node.zone(),
                ineligible: self.ineligible(node),
                // An offline node may be accepted before it has reported its capacity; nothing is known about its
                // limits then.
                memory_bytes: capacity.map_or(u64::MAX, |capacity| capacity.memory_bytes),
                cpus: capacity.map_or(1, |capacity| capacity.cpus),
                load: Default::default(),
                vms: 0,
                room: self.rooms.get(&node.id).copied().flatten(),
                shared_bytes: 0,
                moves_bytes: 0,
                disk_bytes: 0,
                devices_for: None,
            };
            // In a large cluster, most nodes are no candidates. Every node computes this, so they must cost little.
            if host.ineligible.is_none() {
                host.load = self.state.vms.load_of(node.id);
                host.vms = self.state.vms.count_of(node.id);
                adjust(node, &mut host);
                host.ineligible = host.ineligible.or_else(|| isolation.ineligible(node));
            }
            hosts.push(host);
        }
        hosts
    }

    /// Why a node cannot take any VM of the request, regardless of room.
    fn ineligible(&self, node: &'a Node) -> Option<Ineligible<'a>> {
        if !node.schedulable {
            return Some(Ineligible::Cordoned);
        }
        if !self.waits && !self.rooms.contains_key(&node.id) {
            return Some(Ineligible::Offline);
        }
        let mut lacking = self.node_labels.iter();
        if let Some((key, value)) =
            lacking.find(|(key, value)| node.labels.get(*key) != Some(value))
        {
            return Some(Ineligible::Unlabelled { key, value });
        }
        self.apart.get(&node.id).map(|what| Ineligible::Has(what))
    }
}

/// Refuses a cordoned node.
pub(super) fn check_schedulable(node: &Node) -> Result<(), Rejection> {
    if node.schedulable {
        return Ok(());
    }
    Err(Rejection::WrongState {
        kind: ObjectKind::Node,
        name: node.name.clone(),
        problem: Problem::Cordoned,
    })
}

fn refused(demand: &PlacementRequest<'_>, refusal: Refusal) -> Rejection {
    Rejection::NoCapacity {
        short: refusal.short,
        wanted: demand.count,
        reasons: refusal.reasons,
    }
}

/// Total size of an image's files in bytes.
fn bytes_of(image: &Image) -> u64 {
    let files = [&image.kernel, &image.initrd].into_iter().flatten();
    let files = files.chain(image.disk.as_ref().map(|disk| &disk.blob));
    files.fold(0, |sum, blob| sum.saturating_add(blob.size_bytes))
}

/// Why a node cannot run a VM with this accelerator.
fn unable(node: &Node, accelerator: Accelerator) -> Option<Ineligible<'_>> {
    let Some(capacity) = &node.capacity else {
        return Some(Ineligible::Unreported);
    };
    if capacity.qemu_version.is_empty() {
        return Some(Ineligible::NoQemu);
    }
    let has = match accelerator {
        Accelerator::Auto => !capacity.accelerators.is_empty(),
        Accelerator::Kvm | Accelerator::Tcg => capacity.accelerators.contains(&accelerator),
    };
    (!has).then_some(Ineligible::Lacks(accelerator))
}
