//! Starts the background tasks of a node.

use std::{sync::Arc, time::Duration};

use tokio::{runtime::Handle, sync::mpsc};
use trust::{authority::Credentials, identity::DataDir};

use super::{introduce::introduce, spare};
use crate::{
    api,
    blocking::blocking,
    cluster::rotation,
    helpers::fence,
    host::{density, devices},
    leader::{newcomers, upgrade, upkeep},
    node::{FromNode as _, Node},
    reconcile::{self, draining, schedules, sleep},
    storage::archive::staging,
    vms::{egress::EgressDriver, guest, pager::Pager, pool::Refill},
};

/// Starts all background tasks of the node.
pub(super) fn work(
    node: &Arc<Node>,
    calls: &Handle,
    data: &DataDir,
    own: Credentials,
    requests: mpsc::Receiver<guest::GuestRequest>,
    egress: EgressDriver,
) {
    let tasks = &node.tasks;
    tasks.spawn_on(api::Heartbeats::from_node(node).send_heartbeats(), calls);
    tasks.spawn_on(lead(Arc::clone(node)), calls);
    tasks.spawn_on(guard(Arc::clone(node)), calls);
    tasks.spawn(newcomers::forget_late(Arc::clone(node)));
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
    tasks.spawn(egress.run(Arc::clone(&node.egress)));
    tasks.spawn(reconcile::run(Arc::clone(node)));
    tasks.spawn(reconcile::sweep_periodically(Arc::clone(node)));
    tasks.spawn_on(Arc::clone(&node.operations).start_prepared(), calls);
    let (cluster, wake) = (node.cluster.clone(), node.wake.clone());
    tasks.spawn(async move {
        cluster.catch_up().await;
        wake.notify_one();
    });
    let refill = Refill {
        pool: node.pool.clone(),
        launcher: node.launcher.clone(),
        cluster: node.cluster.clone(),
        host: node.host.clone(),
        storage: node.storage.clone(),
        vms: node.vms.clone(),
        wake: node.wake.clone(),
        cancel: node.cancel.clone(),
    };
    let operations = Arc::clone(&node.operations);
    tasks.spawn(refill.run(move || operations.in_flight().is_empty()));
    let (vms, cancel) = (node.vms.clone(), node.cancel.clone());
    tasks.spawn(cancel.run_until_cancelled_owned(async move { vms.secrets.expire().await }));
    tasks.spawn(
        node.cancel
            .clone()
            .run_until_cancelled_owned(sweep_uploads(Arc::clone(node))),
    );
    let cluster = Arc::clone(&node.cluster);
    let queue = async move { cluster.queue.serve().await };
    tasks.spawn(node.cancel.clone().run_until_cancelled_owned(queue));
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
    let pager = Pager::new(Arc::clone(&node.host), Arc::clone(&node.vms));
    tasks.spawn(node.cancel.clone().run_until_cancelled_owned(pager.run()));
    let report = devices::report(
        Arc::clone(&node.cluster),
        node.vms.engine().layout.root().to_owned(),
    );
    tasks.spawn(node.cancel.clone().run_until_cancelled_owned(report));
    tasks.spawn(api::GuestRequests::from_node(node).run(requests));
}

/// Deletes the old files of builds and of interrupted imports.
async fn sweep_uploads(node: Arc<Node>) {
    loop {
        tokio::time::sleep(Duration::from_secs(600)).await;
        let (store, state, layout) = (
            node.builds.workers.store.clone(),
            node.cluster.state(),
            node.vms.engine().layout.clone(),
        );
        if node.cluster.has_caught_up()
            && let Err(error) =
                blocking(move || store.sweep(&state).and(staging::sweep(&layout))).await
        {
            tracing::warn!(%error, "cannot delete old files of builds and imports");
        }
    }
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
    let look = |vm| node.vms.get(vm).map(|handle| handle.fenced_vm());
    fence::run(fence, cluster, look, node.cancel.clone()).await;
}
