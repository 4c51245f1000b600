//! Counts the requests for parts of files that guests use while they arrive.

use crate::cluster::Cluster;

/// Requests since the start of an agent.
#[derive(Debug, Clone, Copy)]
pub struct EarlyFetches {
    /// For pages that a process has tried to read.
    pub awaited: u32,
    /// For working sets, and the headers of disks.
    pub predicted: u32,
}

impl EarlyFetches {
    /// Reads the metrics of the first node.
    pub fn of(cluster: &Cluster) -> anyhow::Result<Self> {
        let node = cluster.node(1);
        let metrics = node.metrics(&node.data.join("certs/admin"))?;
        Ok(Self {
            awaited: count(&metrics, "awaited")?,
            predicted: count(&metrics, "predicted")?,
        })
    }
}

fn count(metrics: &str, reason: &str) -> anyhow::Result<u32> {
    let name = format!("fpagent_early_fetches_total{{reason=\"{reason}\"}} ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
    Ok(value.map_or(Ok(0), str::parse)?)
}
