//! The daemon `fpagent run`: start and orderly shutdown.

mod addresses;
pub mod assemble;
mod founding;
mod host;
mod http;
mod introduce;
mod logging;
mod membership;
mod migration;
mod servers;
mod spare;
mod systemd;
pub mod tasks;
mod threads;
mod users;

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use api::map_driver;
use client::failure::Failure;
use common::options::RunOptions;
use control::{
    node::Node,
    reconcile::{host_shutdown, removal},
};
use os::sys::spawn::forbid_core_dumps;
use qemu::layout;
use rustix::process::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use trust::{
    TrustError,
    identity::{DataDir, DataLock, LocalNode},
    renewal,
};
use vms::task::QemuHypervisor;

use self::{
    addresses::save_addresses,
    assemble::{Assembled, Foundation, assemble, egress_settings},
    host::{
        end_strays, inspect_host, open_host, raise_priority, refuse_old_processes,
        report_missing_privileges,
    },
    logging::Log,
    membership::open_cluster,
    servers::Servers,
    tasks::Background,
    threads::Threads,
};

/// Time limit for work in progress when the agent ends.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs a node until SIGTERM or SIGINT. Its VMs keep running. At SIGPWR, saves them for a shutdown of the host first.
pub fn run(options: RunOptions) -> anyhow::Result<()> {
    let log = Log::start(options.log_format).context("cannot start the log")?;
    let outcome = threads::run(|threads| Box::pin(run_until_signal(options, threads, &log)));
    if !log.drain() && outcome.is_err() {
        // The caller would hang while it prints the error, and nothing would restart the agent.
        std::process::exit(1);
    }
    outcome
}

async fn run_until_signal(options: RunOptions, threads: Threads, log: &Log) -> anyhow::Result<()> {
    // Log rotation and closed terminals send SIGHUP. Unlike an ignored signal, a handler is not inherited by children.
    let _hangup = signal(SignalKind::hangup())?;
    options.gateway.check()?;
    anyhow::ensure!(
        rustix::process::geteuid().is_root(),
        "fpagent run needs root: it reads guests' memory and runs each VM under its own user"
    );

    layout::be_private();
    forbid_core_dumps().context("cannot forbid core dumps")?;
    report_missing_privileges();
    raise_priority();
    let data = DataDir::new(&options.data_dir);
    let (_lock, local) = lock_and_load(&data, &options)?;
    refuse_old_processes(data.root())?;
    spare::release(data.root()).context("cannot release the disk space reserved for this start")?;
    tracing::info!(
        node = local.identity.node,
        name = local.identity.name,
        "starting"
    );
    // Signal handlers are installed early, so that a signal during the start also leads to an orderly shutdown.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut power = signal(SignalKind::from_raw(Signal::POWER.as_raw()))?;

    let mut agent = Agent::start(&options, &data, local, &threads).await?;
    systemd::serving(&agent.node, &threads.calls);
    let was_removed = agent
        .node
        .cluster
        .state()
        .was_removed(agent.node.cluster.here());
    let fatal = agent.node.cluster.raft.failed();
    let outcome = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        _ = power.recv() => go_down_with_host(&agent.node).await,
        notice = removal::learned(&agent.node) => {
            let report = removal::depart(&agent.node, &data, notice).await;
            // A restart would join again, on a host that is about to be switched off. So this must not look like a failure.
            if agent.node.settings.joins_by_itself && !was_removed && removal::is_announced(&agent.node) {
                tracing::warn!("{report}");
                Ok(())
            } else {
                Err(anyhow::anyhow!(report))
            }
        }
        Err(error) = migration::run(&agent.node.cluster) => Err(error),
        never = log.report_losses(&agent.node.cluster) => match never {},
        reason = fatal => Err(anyhow::anyhow!("the replicated state can no longer be kept: {reason}")),
        ended = agent.servers.ended() => Err(anyhow::anyhow!("a part of the agent ended unexpectedly: {ended}")),
        panic = agent.background.failed() => Err(anyhow::anyhow!("the agent ends because of a bug; VMs keep running: {panic}")),
    };

    systemd::ending();
    match &outcome {
        Ok(()) => tracing::info!("ending; VMs keep running"),
        Err(error) => tracing::error!("{error:#}"),
    }
    agent.stop().await;
    outcome
}

/// Saves the VMs. Fails if any of them cannot continue where it was.
async fn go_down_with_host(node: &Arc<Node>) -> anyhow::Result<()> {
    tracing::info!("the host is going down; saving the VMs");
    systemd::extend_timeout(host_shutdown::TIMEOUT + STOP_TIMEOUT);

    match host_shutdown::save_vms(node).await {
        0 => Ok(()),
        count => anyhow::bail!("VMs that could not be suspended, and must boot again: {count}"),
    }
}

/// Locks the data directory, and loads its node.
fn lock_and_load(data: &DataDir, options: &RunOptions) -> anyhow::Result<(DataLock, LocalNode)> {
    if data.identity().map_err(explained)?.is_none() {
        anyhow::bail!(
            "{} holds no node: prepare it with `fpagent init` or `fpagent join`. If it held one, its disk is not \
             mounted, or lost; a node that lost its disk must be removed (`fpagent node rm NAME --force`), and must \
             join again",
            data.root().display()
        );
    }

    let lock = data.lock().map_err(explained)?;
    let mut local = data.load().map_err(explained)?;

    // [`save_addresses`] saves the new addresses after they have been tested.
    local
        .identity
        .relocate(options.listen.as_deref(), options.advertise.as_deref())
        .map_err(explained)?;
    Ok((lock, local))
}

/// Words an error as the command line does.
fn explained(error: TrustError) -> anyhow::Error {
    anyhow::anyhow!(Failure::from(error).message().to_owned())
}

/// A running node and its servers.
struct Agent {
    node: Arc<Node>,
    servers: Servers,
    background: Background,
    /// The path of the local Unix socket.
    socket: PathBuf,
}

impl Agent {
    async fn start(
        options: &RunOptions,
        data: &DataDir,
        mut local: LocalNode,
        threads: &Threads,
    ) -> anyhow::Result<Self> {
        let egress = egress_settings(options)?;
        let capabilities = inspect_host(options).await?;
        renewal::renew_before_start(data, &mut local)
            .context("cannot renew the node's certificate")?;
        let credentials = local.credentials.clone();

        let cancel = CancellationToken::new();
        let (cluster, tls) = open_cluster(options, data, local, threads, &cancel).await?;
        let (own_calls, own_connections) = trust::tls::within::within();
        let foundation = Foundation {
            host: open_host(options, capabilities, &cluster.identity.name).await?,
            cluster,
            hypervisor: Arc::new(QemuHypervisor),
            egress,
            own_calls: own_calls.clone(),
            cancel,
        };
        let Assembled {
            node,
            requests,
            egress,
        } = assemble(options, data, foundation)?;

        // Do this before any other part acts on VMs.
        take_over(&node).await?;

        let calls = &threads.calls;
        let servers = Servers::start(&node, tls, own_connections, options, calls).await?;
        let background = Background::default();
        background.watch(
            node.tasks
                .spawn(map_driver::run(Arc::clone(&node), own_calls)),
        );
        save_addresses(&node, data).await?;
        background.start_control(&node, calls, data, credentials);
        background.start_host_work(&node, requests, egress);

        tracing::info!(listen = node.cluster.identity.listen, socket = %options.socket.display(), "serving");
        Ok(Self {
            node,
            servers,
            background,
            socket: options.socket.clone(),
        })
    }

    async fn stop(self) {
        self.node.cancel.cancel();
        self.node.ports.close();
        self.node.tasks.close();

        let parts = async {
            self.node.tasks.wait().await;
            self.node.operations.close().await;
            self.node.pool.close().await;
            self.node.vms.close().await;
        };
        if timeout(STOP_TIMEOUT, parts).await.is_err() {
            tracing::warn!("work in progress did not end in time; the next agent continues it");
        }
        if let Err(error) = self.node.storage.transfers.arriving.release().await {
            tracing::warn!(%error, "cannot wait for the page server");
        }
        removal::remove_cgroup(&self.node).await;

        // The servers end last: until here, other parts may still answer calls.
        self.servers.stop().await;
        self.node.cluster.raft.shutdown().await;
        if let Err(error) = std::fs::remove_file(&self.socket) {
            tracing::debug!(%error, "cannot remove the socket");
        }
    }
}

/// Takes over VMs, downloads and networks from an earlier agent.
async fn take_over(node: &Node) -> anyhow::Result<()> {
    node.vms
        .adopt()
        .await
        .context("cannot take over the VMs of an earlier agent")?;
    node.storage
        .resume_arriving()
        .await
        .context("cannot continue the downloads of files that VMs already use")?;
    node.networks
        .switch
        .find()
        .await
        .context("cannot take over the networks of groups")?;
    end_strays(node)
}
