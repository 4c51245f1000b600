//! Starts the background tasks of a node.

use std::sync::Arc;

use tokio::{runtime::Handle, sync::mpsc};
use trust::{authority::Credentials, identity::DataDir};

use super::spare;
use crate::{
    api,
    cluster::rotation,
    daemon::introduce::introduce,
    helpers::fence,
    host::{density, devices},
    leader::{newcomers, upgrade, upkeep},
    node::Node,
    reconcile::{self, draining, schedules, sleep},
    vms::{fork, guest, pool, secrets},
};

/// Starts all background tasks of the node.
pub(super) fn work(
    node: &Arc<Node>,
    calls: &Handle,
    data: &DataDir,
    own: Credentials,
    requests: mpsc::Receiver<guest::Asked>,
) {
    let tasks = &node.tasks;
    tasks.spawn_on(api::renew_leases(Arc::clone(node)), calls);
    tasks.spawn_on(lead(Arc::clone(node)), calls);
    tasks.spawn_on(guard(Arc::clone(node)), calls);
    tasks.spawn(newcomers::forget_late(Arc::clone(node)));
    tasks.spawn(api::metrics::keep(Arc::clone(node)));
    let keep = rotation::run(
        data.clone(),
        Arc::clone(&node.cluster),
        own,
        node.cancel.clone(),
    );
    tasks.spawn(keep);
    tasks.spawn(introduce(Arc::clone(node), data.admin_certs()));
    tasks.spawn(spare::keep(Arc::clone(node)));
    tasks.spawn(upgrade::run(Arc::clone(node)));
    tasks.spawn(upkeep::run(Arc::clone(node)));
    tasks.spawn(reconcile::run(Arc::clone(node)));
    tasks.spawn(reconcile::sweep_now_and_then(Arc::clone(node)));
    let hypervisor = || Arc::clone(&node.hypervisor);
    tasks.spawn_on(fork::follow(hypervisor()), calls);
    tasks.spawn(fork::catch_up(hypervisor()));
    tasks.spawn(pool::run(hypervisor()));
    tasks.spawn(secrets::forget_in_time(hypervisor()));
    tasks.spawn(draining::run(Arc::clone(node)));
    tasks.spawn(schedules::run(Arc::clone(node)));
    let sleep = sleep::run(Arc::clone(node));
    tasks.spawn(node.cancel.clone().run_until_cancelled_owned(sleep));
    let vms = Arc::clone(&node.vms);
    let pids = move || vms.pids();
    tasks.spawn(density::run(
        Arc::clone(&node.host),
        pids,
        node.cancel.clone(),
    ));
    let report = devices::report(
        Arc::clone(&node.cluster),
        node.vms.engine().layout.root().to_owned(),
    );
    tasks.spawn(node.cancel.clone().run_until_cancelled_owned(report));
    tasks.spawn(api::answer_guests(Arc::clone(node), requests));
}

/// Restores the VMs of lost nodes while this node is the leader.
pub(super) async fn lead(node: Arc<Node>) {
    let (fence, cluster) = (Arc::clone(node.vms.fence()), Arc::clone(&node.cluster));
    let cancel = node.cancel.clone();
    fence::lead(fence, cluster, move || node.candidates(), cancel).await;
}

/// Keeps this node's VMs with high availability watched.
pub(super) async fn guard(node: Arc<Node>) {
    let (fence, cluster) = (Arc::clone(node.vms.fence()), Arc::clone(&node.cluster));
    let look = |vm| node.vms.get(vm).map(|handle| handle.sight());
    fence::run(fence, cluster, look, node.cancel.clone()).await;
}
