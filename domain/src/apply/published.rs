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
    let refuse = |problem: Problem| Err(invalid("publish", problem));
    if ports.len() > MAX_PUBLISHED {
        return refuse(Problem::TooManyPorts { max: MAX_PUBLISHED });
    }
    if ports.contains(&0) {
        return refuse(Problem::PortZero);
    }
    if !ports.is_empty() && network == Network::None {
        return refuse(Problem::PortsWithoutNetwork);
    }
    let mut ports = ports.to_vec();
    ports.sort_unstable();
    if let Some(twice) = ports.windows(2).find(|pair| pair[0] == pair[1]) {
        return refuse(Problem::PortTwice { port: twice[0] });
    }
    Ok(ports)
}

/// Validates the host ports that the user chose for published ports.
pub(super) fn chosen(
    state: &State,
    node: NodeId,
    publish: &[u16],
    wanted: &BTreeMap<u16, u16>,
) -> Result<BTreeMap<u16, NodePort>, Rejection> {
    let refuse = |problem: Problem| Err(invalid("publish", problem));
    for (guest, port) in wanted {
        if !publish.contains(guest) || *port == 0 {
            return refuse(Problem::NodePortUnused { port: *port });
        }
        if wanted.values().filter(|other| *other == port).count() > 1 {
            return refuse(Problem::NodePortTwice { port: *port });
        }
        let mut taken = state.vms.of(node).flat_map(|vm| vm.ports.values());
        if taken.any(|taken| taken.port == *port) {
            return refuse(Problem::NodePortTaken { port: *port });
        }
    }
    let one = |(guest, port): (&u16, &u16)| {
        let port = NodePort {
            port: *port,
            chosen: true,
        };
        (*guest, port)
    };
    Ok(wanted.iter().map(one).collect())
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
