//! Builds a [`Cluster`] from a store, as an administrator does after the loss of all hosts.

use std::fs;

use os::failpoint;

use super::{Agent, Cluster, folder};
use crate::fpagent::{self, Answer};

impl Cluster {
    /// Restores a cluster of new agents, named node1, node2, …. `arguments` are those of `store restore` that do not
    /// describe the node.
    pub(crate) fn rebuild(
        nodes: usize,
        arguments: &[String],
        variables: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let mut cluster = Self {
            prints_logs: true,
            agents: Vec::new(),
            folder: folder()?,
            network: None,
        };
        fs::write(cluster.folder().join(failpoint::UNDISTURBED), "")?;

        let first = cluster.newcomer("node1")?;
        first.restore_from_store(arguments, variables)?.success()?;
        cluster.start_joined(first)?;
        for number in 2..=nodes {
            cluster.add_numbered(number, None)?;
        }

        cluster.wait_online(nodes)?;
        cluster.wait_all_voters()?;
        Ok(cluster)
    }
}

impl Agent {
    /// Runs `store restore` for this agent's data directory.
    pub fn restore_from_store(
        &self,
        arguments: &[String],
        variables: &[(&str, &str)],
    ) -> anyhow::Result<Answer> {
        let node = [
            "store",
            "restore",
            "--name",
            &self.name,
            "--listen",
            &self.listen,
        ];
        let mut command = fpagent::command(None, None, &node);
        command
            .arg("--data-dir")
            .arg(&self.data)
            .args(arguments)
            .envs(variables.iter().copied());
        Ok(command.output()?.into())
    }
}
