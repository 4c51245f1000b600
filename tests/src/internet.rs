//! A cluster whose hosts reach nothing but the servers of `tests/clients/internet.py`.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Stdio},
};

use crate::{
    cluster::{Cluster, TIMEOUT},
    repository, wait_for,
};

/// The address of the servers' host in the hosts' own network.
pub const LAN: &str = "10.77.0.254";
/// Stands for a cloud's metadata service.
pub const LINK_LOCAL: &str = "169.254.77.7";
/// A public address of the first host itself.
pub const OWN: &str = "192.0.2.200";

#[derive(Debug)]
pub struct Internet {
    pub cluster: Cluster,
    /// They end when their input is closed.
    servers: Child,
}

impl Internet {
    /// Starts the servers and a cluster. Its agents get `options` in addition to those for this network.
    pub fn start(nodes: usize, options: &[&str]) -> anyhow::Result<Self> {
        let cluster = Cluster::start_apart(nodes)?;
        let (network, folder) = (cluster.network()?, cluster.folder());
        let addresses = (7..=11)
            .map(|last| format!("192.0.2.{last}"))
            .chain([LINK_LOCAL.to_owned()]);
        network.clients().ip(&addresses
            .map(|address| format!("addr add {address}/32 dev eth0\n"))
            .collect::<String>())?;
        for number in 1..=nodes {
            network
                .host(number)
                .ip(&format!("route add default via {LAN}"))?;
            let ping = [
                "-c",
                "echo 0 2147483647 >/proc/sys/net/ipv4/ping_group_range",
            ];
            anyhow::ensure!(
                network
                    .host(number)
                    .command("sh")
                    .args(ping)
                    .status()?
                    .success()
            );
        }
        network.host(1).ip(&format!("addr add {OWN}/32 dev lo"))?;

        // `forged.example` is missing on purpose.
        let names =
            ["a", "shared", "x.wild", "evil", "api", "index"].map(|name| format!("{name}.example"));
        let server = rcgen::generate_simple_self_signed(names)?;
        fs::write(
            folder.join("server.pem"),
            server.cert.pem() + &server.signing_key.serialize_pem(),
        )?;
        fs::write(folder.join("trusted.pem"), server.cert.pem())?;
        // No server listens at the first address.
        fs::write(
            folder.join("resolv.conf"),
            format!("nameserver 192.0.2.9\nnameserver {LAN}\nsearch corp.example\n"),
        )?;
        let mut command = network.clients().command("python3");
        let servers = command
            .arg(repository().join("tests/clients/internet.py"))
            .arg(folder)
            .stdin(Stdio::piped())
            .spawn()?;
        let mut internet = Self { cluster, servers };
        wait_for("the servers to listen", TIMEOUT, || {
            Ok(internet.has_seen("ready").then_some(()))
        })?;
        internet.restart_agents(options)?;
        Ok(internet)
    }

    /// Stops and starts all agents, with further options.
    pub fn restart_agents(&mut self, options: &[&str]) -> anyhow::Result<()> {
        let option = |name: &str, file: &str| format!("--{name}={}", self.file(file).display());
        let own = [
            option("resolv-conf", "resolv.conf"),
            option("egress-ca", "trusted.pem"),
        ];
        for agent in &mut self.cluster.agents {
            agent.restart_with(&[&[own[0].as_str(), own[1].as_str()], options].concat())?;
        }
        self.cluster.wait_online(self.cluster.agents.len())
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.cluster.folder().join(name)
    }

    /// True if a query or request with this text has arrived at a server.
    pub fn has_seen(&self, text: &str) -> bool {
        fs::read_to_string(self.file("seen")).is_ok_and(|seen| seen.contains(text))
    }
}

impl Drop for Internet {
    fn drop(&mut self) {
        // Closes their input first.
        let _has_ended = self.servers.wait();
    }
}
