//! Clusters with HTTP gateways, and the tests in `tests/clients`, which use them from Python and TypeScript.

use std::{path::Path, process::Command};

use anyhow::Context as _;

use crate::{
    cluster::{Cluster, free_port},
    containers, fpagent, repository,
};

/// A cluster whose nodes all run a gateway.
#[derive(Debug)]
pub struct Gateways {
    pub cluster: Cluster,
    /// The address of each node's gateway, as HOST:PORT.
    pub addresses: Vec<String>,
}

impl Gateways {
    /// Starts a cluster. `options` are further options of its agents.
    pub fn start(nodes: usize, options: &[&str]) -> anyhow::Result<Self> {
        Self::of(Cluster::start(nodes)?, options)
    }

    /// Starts a cluster with the container image `small`, whose programs run as `user`: `root` or `web`.
    pub fn with_small_image(nodes: usize, user: &str) -> anyhow::Result<Self> {
        let gateways = Self::start(nodes, &[])?;
        let config = serde_json::json!({"Cmd": ["busybox", "sleep", "inf"], "User": user});
        containers::save(gateways.cluster.folder(), "small.tar", "amd64", &config)?;
        containers::image(&gateways.cluster, "import small docker-archive:small.tar")?.success()?;
        Ok(gateways)
    }

    /// Restarts the agents of a cluster with gateways.
    pub fn of(mut cluster: Cluster, options: &[&str]) -> anyhow::Result<Self> {
        let mut addresses = Vec::new();
        for agent in &mut cluster.agents {
            let address = format!("127.0.0.1:{}", free_port()?);
            agent.restart_with(&[&["--http", &address], options].concat())?;
            addresses.push(address);
        }
        cluster.wait_online(addresses.len())?;
        Ok(Self { cluster, addresses })
    }

    /// Prepares a run of Python with the packages of `deploy/deps.sh --test`. See `tests/clients/support.py`.
    pub fn python(&self, arguments: &[&str]) -> Command {
        self.with_python(&repository().join(".local/python/bin/python"), arguments)
    }

    /// Like [`Self::python`], with another interpreter.
    pub fn with_python(&self, python: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(python);
        command
            .arg("-B")
            .args(arguments)
            .current_dir(repository().join("tests/clients"))
            .env("FPAGENT", fpagent::binary())
            .env("FPAGENT_ADDR", self.cluster.node(1).address())
            .env("XDG_STATE_HOME", self.cluster.folder().join("state"))
            .env("FP_GATEWAYS", self.addresses.join(" "))
            .env("FP_DATA_DIR", &self.cluster.node(1).data);
        command
    }

    /// Runs files of tests with pytest.
    pub fn pytest(&self, files: &[&str]) -> anyhow::Result<()> {
        let status = self.python(&["-m", "pytest"]).args(files).status();
        anyhow::ensure!(
            status.context("run deploy/deps.sh --test")?.success(),
            "pytest failed"
        );
        Ok(())
    }
}
