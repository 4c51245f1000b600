//! Published ports of VMs, and the host ports that forward to them.

use std::collections::BTreeMap;

use super::fields::invalid;
use crate::{
    ids::{NodeId, VmId},
    model::{Network, NodePort, State},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum number of published ports of a VM.
const MAX_PUBLISHED: usize = 64;

/// Validates the ports and returns them sorted.
pub(super) fn check(ports: &[u16], network: Network) -> Result<Vec<u16>, Rejection> {
    if ports.len() > MAX_PUBLISHED {
        return Err(bad_ports(Problem::TooManyPorts { max: MAX_PUBLISHED }));
    }
    if ports.contains(&0) {
        return Err(bad_ports(Problem::PortZero));
    }
    if !ports.is_empty() && network == Network::None {
        return Err(bad_ports(Problem::PortsWithoutNetwork));
    }

    let mut ports = ports.to_vec();
    ports.sort_unstable();
    if let Some(twice) = ports.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(bad_ports(Problem::PortTwice { port: twice[0] }));
    }
    Ok(ports)
}

/// Validates the host ports that the user chose for published ports.
pub(super) fn chosen(
    state: &State,
    node: NodeId,
    publish: &[u16],
    node_ports: &BTreeMap<u16, u16>,
) -> Result<BTreeMap<u16, NodePort>, Rejection> {
    let mut ports = BTreeMap::new();
    for (guest, port) in node_ports {
        if !publish.contains(guest) || *port == 0 {
            return Err(bad_ports(Problem::NodePortUnused { port: *port }));
        }
        if node_ports.values().filter(|other| *other == port).count() > 1 {
            return Err(bad_ports(Problem::NodePortTwice { port: *port }));
        }
        let mut taken = state.vms.of(node).flat_map(|vm| vm.ports.values());
        if taken.any(|taken| taken.port == *port) {
            return Err(bad_ports(Problem::NodePortTaken { port: *port }));
        }

        let node_port = NodePort {
            port: *port,
            chosen: true,
        };
        ports.insert(*guest, node_port);
    }
    Ok(ports)
}

fn bad_ports(problem: Problem) -> Rejection {
    invalid("publish", problem)
}

/// Records the host ports that a node assigned. Never refused: the VM may be gone.
pub(super) fn report(state: &mut State, vm: VmId, found: &BTreeMap<u16, u16>) -> Outcome {
    state.vms.change(&vm, |vm| {
        for (guest, port) in found {
            let is_chosen = vm.ports.get(guest).is_some_and(|port| port.chosen);
            if vm.spec.publish.contains(guest) && !is_chosen && *port != 0 {
                let port = NodePort {
                    port: *port,
                    chosen: false,
                };
                vm.ports.insert(*guest, port);
            }
        }
    });
    Ok(Response::Done)
}
