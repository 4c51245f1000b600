//! The planner: chooses nodes for all VMs of a request in one decision, or explains why there is not enough room.
//!
//! The planner does not read the state. `apply::placement` describes the nodes to it when a command creates VMs, and
//! the agent does the same to predict the nodes of a fork. Constraints always hold. Among the permitted placements, the
//! planner prefers, by [`Order`]:
//!
//! - [`Order::Spread`]: equal numbers of VMs in the zones, then on the nodes of a zone, then the least data to
//!   transfer, counted for each VM, then the lowest load.
//! - [`Order::Near`]: the least data to transfer, counted once for each node, then the lowest load.
//! - [`Order::Lightest`]: the lowest load, then the least data to transfer.
//!
//! With [`Request::weighs_transfer`], `Spread` and `Lightest` compare the sum of load and transfer in place of each alone.
//!
//! The load of a placement is the highest load among the nodes that receive VMs.

mod balance;
mod hosts;
mod near;
mod refusal;
mod spread;
#[cfg(test)]
mod tests;

use self::hosts::EligibleHost;
pub(crate) use self::hosts::{Host, Order, Request};
pub use self::{hosts::Ineligible, refusal::Refusal};
use crate::ids::NodeId;

/// Chooses a node for each VM of the request. Refuses if they do not all fit.
pub fn places(request: &Request, hosts: &[Host<'_>]) -> Result<Vec<NodeId>, Refusal> {
    let takers = hosts.iter().filter(|host| host.ineligible.is_none());
    let takers = takers.map(|host| EligibleHost {
        host,
        most: host.most(request).0,
    });
    let takers: Vec<EligibleHost<'_>> = takers.filter(|taker| taker.most > 0).collect();
    let room: u64 = takers.iter().map(|taker| u64::from(taker.most)).sum();
    if room < u64::from(request.count) {
        return Err(refusal::refusal(request, hosts));
    }
    Ok(match request.order {
        Order::Lightest => balance::balance(request, &takers),
        Order::Near => balance::balance(request, &near::nearest(request, &takers)),
        Order::Spread => spread::spread(request, &takers),
    })
}
