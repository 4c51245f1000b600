//! Checks that guests get only the network that they are given.

use common::cluster::{Cluster, vault::OpenVault};
use control::node::Node;
use domain::{LOCAL_OWNER, Role, State, egress::Scope};

use super::verdict::Verdict;

const CLOSE: &str =
    "close it with `fpagent limit set everyone --egress public`, or accept it with `--egress all`";

/// Describes the owners who are no administrators and whose guests nothing keeps from the host's network.
fn unlimited_owners(cluster: &Cluster, state: &State) -> Option<String> {
    let now = cluster.now();
    let valid = state
        .certificates
        .values()
        .filter(|certificate| certificate.revoked_at.is_none() && certificate.expires_at > now);
    let mut operators = valid
        .filter(|certificate| certificate.role == Role::Operator)
        .map(|certificate| certificate.owner.as_str());
    let owner = operators.find(|owner| state.egress_limit(owner).is_none())?;
    let close = match owner {
        LOCAL_OWNER => CLOSE.replace("everyone", owner),
        _ => CLOSE.to_owned(),
    };
    Some(format!(
        "owner {owner} can create VMs with egress {}, which reach the services of their host and its network: {close}",
        Scope::All
    ))
}

fn unreadable_secrets(cluster: &Cluster, state: &State) -> Option<String> {
    (state.vault.is_some() && OpenVault::open(state, &cluster.authority()).is_none()).then(|| {
        "the secrets were encrypted for an earlier authority, so header rules fail: create them again (fpagent secret \
         create)"
            .to_owned()
    })
}

/// What `fpagent status` shows to administrators without counting it as a problem.
pub fn warnings(cluster: &Cluster, state: &State) -> Vec<String> {
    unlimited_owners(cluster, state)
        .into_iter()
        .chain(unreadable_secrets(cluster, state))
        .collect()
}

/// Explains why guests lack their network although the proxy runs.
fn missing_links(node: &Node) -> Option<Verdict> {
    if let [first, others @ ..] = node.egress.disconnected().as_slice() {
        let more = match others.len() {
            0 => String::new(),
            count => format!(", nor have {count} other VMs"),
        };
        return Some(Verdict::warning(
            format!("VM {first} has no link to the egress proxy{more}"),
            "the agent keeps trying, and logs the cause; if that does not help, suspend and resume the VM",
        ));
    }

    (!node.cluster.has_caught_up() && !node.vms.active().is_empty()).then(|| {
        Verdict::warning(
            "the agent has not reached a leader since its start, so it does not update its guests' links and policies",
            "see `fpagent status`",
        )
    })
}

pub(super) fn check(node: &Node) -> Verdict {
    if let Some(problem) = node.egress.problem() {
        return Verdict::failed(problem.to_string(), "see DATA/run/egress-proxy.log");
    }
    if let Some(verdict) = missing_links(node) {
        return verdict;
    }

    match warnings(&node.cluster, &node.cluster.state())
        .first()
        .and_then(|text| text.split_once(": "))
    {
        Some((found, hint)) => Verdict::warning(found.to_owned(), hint),
        None => Verdict::ok("QEMU processes have no network but the egress proxy"),
    }
}
