//! Egress policies, limits, connections and secrets.

use proto::v1;
use serde::Serialize;

use super::{age, time_text};
use crate::output::{Column, Row, column};

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct PolicyView {
    pub scope: &'static str,
    pub allow: Vec<String>,
    pub deny: Vec<String>,
    /// As `--inject` takes them.
    pub inject: Vec<String>,
}

impl From<v1::EgressPolicy> for PolicyView {
    fn from(policy: v1::EgressPolicy) -> Self {
        Self {
            scope: policy.scope().word(),
            inject: policy
                .headers
                .iter()
                .map(|rule| format!("{}={}: {}", rule.hosts, rule.name, rule.value))
                .collect(),
            allow: policy.allow,
            deny: policy.deny,
        }
    }
}

/// The policy of a VM, or the limit of an owner.
#[derive(Debug, Serialize)]
pub struct NamedPolicyView {
    pub name: String,
    #[serde(flatten)]
    pub policy: PolicyView,
}

impl From<v1::Vm> for NamedPolicyView {
    fn from(vm: v1::Vm) -> Self {
        let network = vm.network.unwrap_or_default();
        let is_open = !network.no_egress && network.kind() != v1::NetworkKind::None;
        let plain = PolicyView {
            scope: if is_open { "all" } else { "none" },
            ..PolicyView::default()
        };
        Self {
            name: vm.name,
            policy: network.egress.map_or(plain, Into::into),
        }
    }
}

impl From<v1::EgressLimit> for NamedPolicyView {
    fn from(limit: v1::EgressLimit) -> Self {
        Self {
            name: limit.owner,
            policy: limit.policy.unwrap_or_default().into(),
        }
    }
}

impl Row for NamedPolicyView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |named| named.name.clone()),
        column("EGRESS", |named| named.policy.scope.to_owned()),
        column("ALLOW", |named| named.policy.allow.join(",")),
        column("DENY", |named| named.policy.deny.join(",")),
        column("INJECT", |named| named.policy.inject.join("; ")),
    ];
}

/// Returns the titles above the connections. Lines are printed as they come, so their columns have fixed widths.
pub fn connections_header() -> String {
    line(["TIME", "PROTO", "DESTINATION", "RESULT", "RULE"])
}

pub fn connection_text(connection: &v1::Connection) -> String {
    let v1::Connection {
        protocol,
        address,
        port,
        name,
        rule,
        problem,
        ..
    } = connection;
    let destination = match (protocol.as_str(), name.as_str()) {
        ("dns", _) => name.clone(),
        ("ping", _) => address.clone(),
        (_, "") => format!("{address}:{port}"),
        _ => format!("{name}:{port} ({address})"),
    };
    let (result, rule) = match (connection.allowed, problem.is_empty()) {
        (false, _) => ("refused", rule.clone()),
        (true, true) => ("allowed", rule.clone()),
        (true, false) => ("failed", format!("{rule}; {problem}")),
    };
    let at = time_text(connection.at);
    line([&format!("{at:.19}Z"), protocol, &destination, result, &rule])
}

fn line([at, protocol, destination, result, rule]: [&str; 5]) -> String {
    format!("{at:20}  {protocol:5}  {destination:40}  {result:7}  {rule}")
}

impl Row for v1::Secret {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |secret| secret.name.clone()),
        column("VERSION", |secret| secret.version.to_string()),
        column("AGE", |secret| age(secret.updated_at)),
    ];
}
