//! The threads of the daemon.

use std::{io, time::Duration};

use os::sizing::Sizing;
use tokio::runtime::{Builder, Handle, Runtime};

/// How long the agent's end waits for blocked threads. A call to a store's folder never returns while its server hangs.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The threads of a node beside those that do the work on VMs.
#[derive(Debug, Clone)]
pub(super) struct Threads {
    /// For API calls and the consensus.
    pub calls: Handle,
    /// For files, volumes and users' streams between nodes.
    pub transfers: Handle,
}

/// Runs `daemon` on the threads for VMs. Work on VMs sometimes blocks, and transfers keep their threads busy. Neither
/// may delay the consensus.
pub(super) fn run(daemon: impl AsyncFnOnce(Threads) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let sizing = Sizing::here();
    let machines = runtime("machines", sizing.processors)?;
    let calls = runtime("calls", sizing.call_threads)?;
    let transfers = runtime("transfers", sizing.transfer_threads)?;

    let served = machines.block_on(daemon(Threads {
        calls: calls.handle().clone(),
        transfers: transfers.handle().clone(),
    }));

    for runtime in [calls, transfers, machines] {
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    }
    served
}

fn runtime(name: &str, workers: usize) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(Sizing::here().blocking_threads)
        .thread_name(name)
        .enable_all()
        .build()
}
