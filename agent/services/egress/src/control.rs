//! Messages between the agent and the proxy: JSON, one message a line, over a Unix socket. Each message is answered
//! before the next one is sent. A grant can carry file descriptors.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{Ipv4Addr, SocketAddr},
};

use domain::egress::Rights;
use serde::{Deserialize, Serialize};

use crate::upstream::UpstreamProxy;

/// Raise this with every change of these messages or of how a policy is enforced. A proxy outlives upgrades of the agent,
/// and ends only if the agent asks for a version that it does not have.
pub const VERSION: u32 = 5;

/// Messages from the agent.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToProxy {
    /// Asks for a version. The first message asks for [`VERSION`].
    Hello(u32),
    Configure(Settings),
    /// Sets the rights and the rate of a process. The process keeps them until it ends.
    Grant {
        process: Process,
        grant: Box<Grant>,
        attached: Attached,
    },
    /// Asks which processes have a link.
    Links,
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
    /// Process ids.
    Links(BTreeSet<u32>),
    Connections(Vec<Connection>),
    Counts(Counts),
}

/// What is the same for all VMs of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub name_servers: Vec<SocketAddr>,
    /// The search domains that guests get through DHCP.
    pub search: Vec<String>,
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
}

/// Which descriptors come with a grant, in this order.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Attached {
    /// The file of the VM's network rate (`os::rate::Bandwidth::share`). Without it, the VM has no limit.
    pub rate: bool,
    /// The socket with the frames of the VM's network card. Without it, the VM keeps the link that it has.
    pub link: bool,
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
