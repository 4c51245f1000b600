//! Starts the background tasks of a node. docs/internals/tasks.md explains on which threads they run.

use std::{sync::Arc, time::Duration};

use api::parts::FromNode as _;
use common::{
    blocking::blocking,
    cluster::{link_checks, rotation},
    host::{density, devices},
};
use control::{
    copies,
    leader::{newcomers, upgrade, upkeep},
    node::Node,
    reconcile::{self, draining, eviction, holdings, schedules, sleep},
};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use helpers::fence;
use storage::archive::staging;
use tokio::{
    runtime::Handle,
    sync::mpsc,
    task::{JoinError, JoinHandle},
};
use trust::{authority::Credentials, identity::DataDir};
use vms::{
    egress::EgressDriver,
    guest,
    pager::Pager,
    pool::Refill,
    volumes::{Drain, VolumeReconciler},
};

use super::{introduce::introduce, spare};

type Task = BoxFuture<'static, ()>;

/// The background tasks of a node. Some return when their work is done.
#[derive(Default)]
pub struct Background(FuturesUnordered<JoinHandle<()>>);

impl Background {
    pub fn watch(&self, task: JoinHandle<()>) {
        self.0.push(task);
    }

    /// Returns when a task has panicked. Without it, the node would stay online and neglect a part of its work.
    pub async fn failed(&mut self) -> JoinError {
        while let Some(ended) = self.0.next().await {
            if let Err(error) = ended {
                return error;
            }
        }
        std::future::pending().await
    }

    /// Starts the tasks that follow and change the replicated state. The simulation runs these, too.
    pub fn start_control(
        &self,
        node: &Arc<Node>,
        calls: &Handle,
        data: &DataDir,
        own: Credentials,
    ) {
        // Work on VMs must not delay these tasks.
        for task in [
            api::Heartbeats::from_node(node).send_heartbeats().boxed(),
            probe_links(node),
            lead(Arc::clone(node)).boxed(),
            guard(Arc::clone(node)).boxed(),
            Arc::clone(&node.operations).start_prepared().boxed(),
        ] {
            self.watch(node.tasks.spawn_on(after_migration(node, task), calls));
        }

        let cluster = Arc::clone(&node.cluster);
        self.start_orderly(
            node,
            [
                newcomers::forget_late(Arc::clone(node)).boxed(),
                rotation::run(data.clone(), cluster, own, node.cancel.clone()).boxed(),
                introduce(Arc::clone(node), data.clone()).boxed(),
                upgrade::run(Arc::clone(node)).boxed(),
                upkeep::run(Arc::clone(node)).boxed(),
                reconcile::run(Arc::clone(node)).boxed(),
                reconcile::sweep_periodically(Arc::clone(node)).boxed(),
                reconcile_when_caught_up(Arc::clone(node)).boxed(),
                holdings::run(Arc::clone(node)).boxed(),
                eviction::run(Arc::clone(node)).boxed(),
                reconcile::yielding::run(Arc::clone(node)).boxed(),
                refill_pool(node),
                draining::run(Arc::clone(node)).boxed(),
                schedules::run(Arc::clone(node)).boxed(),
            ],
        );

        let vms = Arc::clone(&node.vms);
        let cluster = Arc::clone(&node.cluster);
        self.start_droppable(
            node,
            [
                async move { vms.lent_secrets.expire().await }.boxed(),
                copies::run(Arc::clone(node)).boxed(),
                Arc::clone(&node.storage).repair_uploads().boxed(),
                async move { match cluster.queue.serve().await {} }.boxed(),
                sleep::run(Arc::clone(node)).boxed(),
                control::leader::store::run(Arc::clone(node)).boxed(),
            ],
        );
    }

    /// Starts the tasks that need a real host: its memory, its devices, helper processes, and guests that speak.
    pub(super) fn start_host_work(
        &self,
        node: &Arc<Node>,
        requests: mpsc::Receiver<guest::GuestRequest>,
        egress: EgressDriver,
    ) {
        let vms = Arc::clone(&node.vms);
        let pids = move || vms.pids();
        let pager = Pager::new(Arc::clone(&node.host), Arc::clone(&node.vms));
        self.start_orderly(
            node,
            [
                spare::keep(Arc::clone(node)).boxed(),
                egress.run(Arc::clone(&node.egress)).boxed(),
                density::run(Arc::clone(&node.host), pids, node.cancel.clone()).boxed(),
                pager
                    .run(Arc::clone(&node.cluster), node.cancel.clone())
                    .boxed(),
                api::GuestRequests::from_node(node).run(requests).boxed(),
                api::UnattendedSteps::from_node(node).run().boxed(),
            ],
        );

        let root = node.vms.engine().layout.root().to_owned();
        self.start_droppable(
            node,
            [
                sweep_uploads(Arc::clone(node)).boxed(),
                VolumeReconciler::new(&node.volumes).run().boxed(),
                drain_volumes(node),
                api::AbandonedWorktrees::from_node(node).run().boxed(),
                devices::report(Arc::clone(&node.cluster), root).boxed(),
            ],
        );
    }

    /// Starts tasks that watch for the shutdown themselves, and end in order.
    fn start_orderly(&self, node: &Node, tasks: impl IntoIterator<Item = Task>) {
        for task in tasks {
            self.watch(node.tasks.spawn(after_migration(node, task)));
        }
    }

    /// Starts tasks that can be dropped at any point.
    fn start_droppable(&self, node: &Node, tasks: impl IntoIterator<Item = Task>) {
        for task in tasks {
            let task = node
                .cancel
                .clone()
                .run_until_cancelled_owned(after_migration(node, task));
            self.watch(node.tasks.spawn(task.map(drop)));
        }
    }
}

/// Delays a task until the state is migrated. See [`crate::migration`].
fn after_migration(node: &Node, task: Task) -> Task {
    let raft = node.cluster.raft.clone();
    let cancel = node.cancel.clone();
    Box::pin(async move {
        if cancel.run_until_cancelled(raft.migrated()).await.is_some() {
            task.await;
        }
    })
}

async fn reconcile_when_caught_up(node: Arc<Node>) {
    node.cluster.catch_up().await;
    node.wake.notify_one();
}

fn probe_links(node: &Node) -> Task {
    let probes = link_checks::probe(Arc::clone(&node.cluster));
    node.cancel
        .clone()
        .run_until_cancelled_owned(probes)
        .map(drop)
        .boxed()
}

fn drain_volumes(node: &Node) -> Task {
    let drain = Drain {
        servers: node.volumes.servers.clone(),
        storage: node.storage.clone(),
    };
    drain.run().boxed()
}

/// Replaces used ready forks.
fn refill_pool(node: &Node) -> Task {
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
    refill
        .run(move || operations.in_flight().is_empty())
        .boxed()
}

/// Deletes the old files of builds and of interrupted imports.
async fn sweep_uploads(node: Arc<Node>) {
    loop {
        tokio::time::sleep(Duration::from_secs(600)).await;

        let files = node.builds.workers.files.clone();
        let state = node.cluster.state();
        let layout = node.vms.engine().layout.clone();
        if node.cluster.has_caught_up()
            && let Err(error) =
                blocking(move || files.sweep(&state).and(staging::sweep(&layout))).await
        {
            tracing::warn!(%error, "cannot delete old files of builds and imports");
        }
    }
}

/// Restores the VMs of lost nodes while this node is the leader.
async fn lead(node: Arc<Node>) {
    let fence = Arc::clone(node.vms.fence());
    let cluster = Arc::clone(&node.cluster);
    let cancel = node.cancel.clone();
    fence::lead(fence, cluster, move || node.candidates(), cancel).await;
}

/// Keeps this node's VMs with high availability watched.
async fn guard(node: Arc<Node>) {
    fence::run(
        Arc::clone(node.vms.fence()),
        Arc::clone(&node.cluster),
        |vm| node.vms.get(vm).map(|handle| handle.fenced_vm()),
        node.cancel.clone(),
    )
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_panic_counts_as_a_failure() {
        let mut background = Background::default();
        background.watch(tokio::spawn(async {}));
        let waited = tokio::time::timeout(Duration::from_secs(60), background.failed()).await;
        assert!(waited.is_err());

        background.watch(tokio::spawn(std::future::pending()));
        background.watch(tokio::spawn(async { panic!("a bug") }));
        assert!(background.failed().await.to_string().contains("a bug"));
    }
}
