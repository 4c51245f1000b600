//! The cluster's problems, as `fpagent status` shows them.

use std::collections::{BTreeMap, BTreeSet};

use common::{
    cluster::{
        duplicates::REMEDY,
        links::{Link, LinkVerdict},
    },
    host::Host,
};
use control::leader::upgrade;
use domain::{Actor, Candidate, NodeId, Owned as _, Phase, State};
use raft::node::Status;
use storage::Storage;
use vms::volumes;

use crate::{
    calls::{cluster_access::ClusterAccess, disk_space::has_room},
    doctor,
    errors::ApiError,
};

/// Lists the cluster's problems as this node sees them.
pub(super) fn problems(
    cluster: &ClusterAccess,
    host: &Host,
    storage: &Storage,
    by: &Actor,
    status: &Status,
    online: Option<&BTreeSet<NodeId>>,
) -> Vec<String> {
    let state = cluster.state();
    let mut problems = Vec::new();
    if cluster.duplicates.is_duplicate() {
        problems.push(format!(
            "the cluster refuses this agent, because another one ran as node {} first: {REMEDY}",
            host.name
        ));
    } else if status.leader.is_none() || !status.quorum_ok {
        problems.push(
            "no leader with a quorum: changes are refused; start the agents of most voters, or repair the network"
                .to_owned(),
        );
    }

    let mut links = cluster.links.verdict();
    let from = cluster.here();
    links.broken.extend(
        cluster
            .links
            .unreachable()
            .into_iter()
            .map(|to| Link { from, to }),
    );
    problems.extend(broken_links(&state, &links, online));

    for node in state.nodes.values() {
        // The agent of such a node runs, so the advice below would mislead.
        let has_broken_link = links
            .broken
            .iter()
            .any(|link| link.from == node.id || link.to == node.id);
        if !has_broken_link && !node.has_started() {
            problems.push(format!(
                "node {} has joined but has not started: start its agent (fpagent run), or it will be removed",
                node.name
            ));
        } else if let Some(online) =
            online.filter(|online| !has_broken_link && !online.contains(&node.id))
        {
            let name = &node.name;
            problems.push(match state.forgotten.as_ref().filter(|_| state.awaits_report(node.id)) {
                None if node.is_ephemeral => offline_ephemeral(name, state.is_dispensable(node.id, online)),
                None => format!("node {name} is offline: start its agent (fpagent run)"),
                // After a recovery, a node of the old incarnation must not return with its old state.
                Some(_) => format!(
                    "node {name} is offline, and the cluster was recovered or restored: make the node follow \
                     (`fpagent recover --follow {}`) before its agent is started, or remove it if its host is lost \
                     (`fpagent node rm {name} --force`)",
                    cluster.identity.incarnation
                ),
            });
        }
        if node.is_ephemeral && status.voters.contains(&node.id) {
            problems.push(format!(
                "the cluster depends on the ephemeral node {}, which votes since a recovery: let a permanent node \
                 follow or join, and it takes over",
                node.name
            ));
        }
        let capacity = node.capacity.iter().flat_map(|capacity| &capacity.problems);
        problems.extend(capacity.map(|problem| format!("node {}: {problem}", node.name)));
    }

    let paused = state.vms.values().filter(|vm| {
        vm.phase == Phase::Paused && !vm.reason.is_empty() && vm.ownership.is_seen_by(by)
    });
    problems.extend(paused.map(|vm| format!("VM {} is paused: {}", vm.name_for(by), vm.reason)));

    let findings = cluster.findings.all().into_iter();
    problems.extend(findings.filter(|one| !one.is_warning).map(|one| one.text));
    problems.extend(doctor::authority::problems(cluster, &state));
    problems.extend(upgrade::upgrade_blockers(&state));
    problems.extend(host.density.problems());
    problems.extend(state.open_conflicts(by, cluster.now()));
    if by.is_admin {
        problems.extend(store_problems(&state, host, storage));
    }
    if let Err(ApiError::DiskFull(problem)) = has_room(host) {
        problems.push(format!(
            "{problem}: new work is refused; free space on the disk"
        ));
    }
    problems.extend(full_disks(cluster, host, &state));
    problems
}

/// Lists what works now, but needs attention.
pub(super) fn warnings(cluster: &ClusterAccess, state: &State, by: &Actor) -> Vec<String> {
    let mut warnings = Vec::from_iter(cluster.clock.jump_warning());
    let findings = cluster.findings.all().into_iter();
    warnings.extend(findings.filter(|one| one.is_warning).map(|one| one.text));
    warnings.extend(doctor::certificates::warnings(state, by, cluster.now()));
    if by.is_admin {
        warnings.extend(doctor::egress::warnings(cluster, state));
    }
    warnings
}

/// Describes the broken links, in one line for each node that cannot be called.
fn broken_links(
    state: &State,
    links: &LinkVerdict,
    online: Option<&BTreeSet<NodeId>>,
) -> Vec<String> {
    let mut callers: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
    for link in &links.broken {
        callers.entry(link.to).or_default().push(link.from);
    }

    let names = |nodes: &[NodeId]| {
        Vec::from_iter(nodes.iter().map(|node| state.node_name(*node))).join(", ")
    };
    let mut problems = Vec::new();
    for (to, mut nodes) in callers {
        let Some(target) = state.nodes.get(&to) else {
            continue;
        };
        let from = names(&nodes);
        nodes.push(to);
        nodes.retain(|node| {
            links.avoided.contains(node) || online.is_some_and(|online| !online.contains(node))
        });
        let effect = if nodes.is_empty() {
            String::new()
        } else {
            format!(", so no work goes to {}", names(&nodes))
        };
        problems.push(format!(
            "{from} cannot connect to node {} at {}, although the agents run{effect}: check the firewalls, the \
             routes and that address",
            target.name, target.address
        ));
    }
    problems
}

fn offline_ephemeral(name: &str, is_dispensable: bool) -> String {
    if is_dispensable {
        return format!(
            "node {name} is offline: it will be removed, unless most ephemeral nodes have fallen silent with it"
        );
    }
    format!(
        "node {name} is offline, and stays because it has VMs or last copies, which `fpagent node rm {name}` lists: \
         start its agent, or add --force if its host is gone"
    )
}

/// Uses the free space from the heartbeats.
fn full_disks(cluster: &ClusterAccess, host: &Host, state: &State) -> Vec<String> {
    let mut problems = Vec::new();
    for Candidate { node, room } in cluster.candidates(host.room()) {
        let Some(free) = room.map(|room| u64::from(room.disk_mib) << 20) else {
            continue;
        };
        let effect = if free <= volumes::HEADROOM && state.volumes_to_move(node).next().is_some() {
            "writes to its volumes fail"
        } else if free == 0 && node != cluster.here() {
            "it takes no new work"
        } else {
            continue;
        };

        problems.push(format!(
            "the disk of node {} is full: {effect}; free space on it, see `fpagent df`",
            state.node_name(node)
        ));
    }
    problems
}

/// Contacts neither the store nor other nodes, so that their failure cannot delay the status.
fn store_problems(state: &State, host: &Host, storage: &Storage) -> Vec<String> {
    let Some(bucket) = &state.bucket else {
        return Vec::new();
    };

    let hint = "see `fpagent store show`";
    let mut problems = Vec::new();
    if !bucket.backups.problem.is_empty() {
        problems.push(format!(
            "backups or deletions in the store fail: {}; {hint}",
            bucket.backups.problem
        ));
    }
    if let Some(error) = storage.transfers.uploads.status().last_error {
        problems.push(format!("node {} cannot upload: {error}; {hint}", host.name));
    }
    problems
}
