//! The network of a VM, and its published ports.

use proto::v1;
use serde::Serialize;

use super::egress::PolicyView;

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
            kind: network.kind().word(),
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
