//! Messages between the agent and the proxy: JSON, one message a line, over a Unix socket. Each message is answered
//! before the next one is sent.

use std::{
    collections::BTreeMap,
    fmt,
    net::{Ipv4Addr, SocketAddr},
};

use domain::egress::Rights;
use serde::{Deserialize, Serialize};

use crate::upstream::UpstreamProxy;

/// Raise this and [`RATES_VERSION`] with every change of these messages or of how a policy is enforced. A proxy outlives
/// upgrades of the agent, and ends only if the agent asks for a version that it does not have.
pub const VERSION: u32 = 2;
/// [`VERSION`] with [`Grant::network_rate`]. The agent asks for it only once a VM has a rate, because replacing a proxy
/// resets all connections.
pub const RATES_VERSION: u32 = 3;

/// Messages from the agent.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToProxy {
    /// Asks for a version. The first message asks for [`VERSION`].
    Hello(u32),
    Configure(Settings),
    /// Sets the rights of processes. A process keeps them until it ends.
    Grant(Vec<(Process, Grant)>),
    /// Asks for the journal of a process, after the entry with this time.
    Connections {
        pid: u32,
        after_us: u64,
    },
    Count,
}

/// Answers from the proxy.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToAgent {
    Done,
    Failed(String),
    Connections(Vec<Connection>),
    Counts(Counts),
}

/// What is the same for all VMs of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub name_servers: Vec<SocketAddr>,
    pub upstream: Option<UpstreamProxy>,
    /// Authorities of servers, in PEM, in addition to those of the host.
    pub authorities: String,
    /// How many TCP connections a VM can have, and how many other sockets.
    pub max_connections: u32,
    /// Signs the certificates of hosts with header rules.
    pub signer: Option<SignerKeys>,
}

/// The authority that guests trust for hosts with header rules, in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignerKeys {
    pub certificate: String,
    pub key: Hidden,
}

/// A QEMU process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: u32,
    pub uid: u32,
}

/// What a process may reach.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub rights: Rights,
    /// The secrets that the header rules name, as far as they exist.
    pub secrets: BTreeMap<String, Hidden>,
    /// Bytes a second in each direction, for all connections together. 0 means no limit.
    #[serde(default)]
    pub network_rate: u64,
}

/// A text that `Debug` does not print.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hidden(pub String);

impl fmt::Debug for Hidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
    Ping,
    /// A query to the guest's name server.
    Dns,
}

impl Protocol {
    pub const ALL: [Self; 4] = [Self::Tcp, Self::Udp, Self::Ping, Self::Dns];

    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Ping => "ping",
            Self::Dns => "dns",
        }
    }
}

/// An entry of a VM's journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Microseconds since the epoch. Increases from entry to entry.
    pub at_us: u64,
    pub protocol: Protocol,
    pub address: Ipv4Addr,
    pub port: u16,
    pub name: Option<String>,
    pub is_allowed: bool,
    /// The rule that decided.
    pub rule: String,
    /// Why an allowed connection failed.
    pub problem: Option<String>,
}

/// Totals since the start of the proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Journal entries by protocol, and by whether they were allowed.
    pub decisions: Vec<(Protocol, bool, u64)>,
    /// Connections and sockets that are open now.
    pub open: u64,
}
