//! The guest of a VM, its network, and its published ports.

use proto::v1;
use serde::Serialize;

use super::egress::PolicyView;

use super::image::guest_agent_word;

/// What a guest reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GuestView {
    pub agent: &'static str,
    pub agent_version: String,
    pub os: String,
    pub kernel: String,
    pub hostname: String,
    pub addresses: Vec<String>,
    pub memory_bytes: u64,
    pub available_bytes: u64,
    pub oom_kills: u64,
    pub oom_victims: Vec<String>,
}

impl From<v1::GuestInfo> for GuestView {
    fn from(guest: v1::GuestInfo) -> Self {
        Self {
            agent: guest_agent_word(guest.agent()),
            agent_version: guest.agent_version,
            os: guest.os,
            kernel: guest.kernel,
            hostname: guest.hostname,
            addresses: guest.addresses,
            memory_bytes: guest.memory_bytes,
            available_bytes: guest.available_bytes,
            oom_kills: guest.oom_kills,
            oom_victims: guest.oom_victims,
        }
    }
}

/// The network of a VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NetworkView {
    pub kind: &'static str,
    pub no_egress: bool,
    /// Present if it says more than `no_egress`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<PolicyView>,
}

impl From<v1::Network> for NetworkView {
    fn from(network: v1::Network) -> Self {
        Self {
            kind: match network.kind() {
                v1::NetworkKind::Unspecified | v1::NetworkKind::User => "user",
                v1::NetworkKind::None => "none",
            },
            no_egress: network.no_egress,
            egress: network.egress.map(Into::into),
        }
    }
}

/// Returns the network and the ports for a table column.
pub(super) fn network_text(network: &NetworkView, publish: &[u32]) -> String {
    let egress = match &network.egress {
        Some(policy) if policy.allow.is_empty() && policy.deny.is_empty() => {
            format!(",egress={}", policy.scope)
        }
        Some(policy) => format!(",egress={}+rules", policy.scope),
        None if network.no_egress => ",no-egress".to_owned(),
        None => String::new(),
    };
    let ports: String = publish.iter().map(|port| format!(",{port}")).collect();
    format!("{}{egress}{ports}", network.kind)
}
