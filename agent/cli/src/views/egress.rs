//! Egress policies, limits, connections and secrets.

use std::collections::BTreeMap;

use proto::v1::{self, EgressScope};
use serde::Serialize;

use super::{TimeView, age, time, time_text};
use crate::output::Row;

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
            scope: match policy.scope() {
                EgressScope::All => "all",
                EgressScope::Public => "public",
                EgressScope::None | EgressScope::Unspecified => "none",
            },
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
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["NAME", "EGRESS", "ALLOW", "DENY", "INJECT"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        let PolicyView {
            scope,
            allow,
            deny,
            inject,
        } = &self.policy;
        vec![
            self.name.clone(),
            (*scope).to_owned(),
            allow.join(","),
            deny.join(","),
            inject.join("; "),
        ]
    }
}

#[derive(Debug, Serialize)]
pub struct ConnectionView {
    pub at: Option<TimeView>,
    pub protocol: String,
    pub address: String,
    pub port: u32,
    pub name: String,
    pub allowed: bool,
    pub rule: String,
    pub problem: String,
}

impl From<v1::Connection> for ConnectionView {
    fn from(entry: v1::Connection) -> Self {
        Self {
            at: time(entry.at),
            protocol: entry.protocol,
            address: entry.address,
            port: entry.port,
            name: entry.name,
            allowed: entry.allowed,
            rule: entry.rule,
            problem: entry.problem,
        }
    }
}

/// Lines are printed as they come, so their columns have fixed widths.
impl ConnectionView {
    pub fn header() -> String {
        line(["TIME", "PROTO", "DESTINATION", "RESULT", "RULE"])
    }

    pub fn text(&self) -> String {
        let Self {
            protocol,
            address,
            port,
            name,
            rule,
            problem,
            ..
        } = self;
        let destination = match (protocol.as_str(), name.as_str()) {
            ("dns", _) => name.clone(),
            ("ping", _) => address.clone(),
            (_, "") => format!("{address}:{port}"),
            _ => format!("{name}:{port} ({address})"),
        };
        let (result, rule) = match (self.allowed, problem.is_empty()) {
            (false, _) => ("refused", rule.clone()),
            (true, true) => ("allowed", rule.clone()),
            (true, false) => ("failed", format!("{rule}; {problem}")),
        };
        let at = time_text(self.at);
        line([&format!("{at:.19}Z"), protocol, &destination, result, &rule])
    }
}

fn line([at, protocol, destination, result, rule]: [&str; 5]) -> String {
    format!("{at:20}  {protocol:5}  {destination:40}  {result:7}  {rule}")
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretView {
    pub name: String,
    pub owner: String,
    pub labels: BTreeMap<String, String>,
    pub version: u64,
    pub created_at: Option<TimeView>,
    pub updated_at: Option<TimeView>,
}

impl From<v1::Secret> for SecretView {
    fn from(secret: v1::Secret) -> Self {
        Self {
            name: secret.name,
            owner: secret.owner,
            labels: secret.labels,
            version: secret.version,
            created_at: time(secret.created_at),
            updated_at: time(secret.updated_at),
        }
    }
}

impl Row for SecretView {
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["NAME", "VERSION", "AGE"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.name.clone(),
            self.version.to_string(),
            age(self.updated_at),
        ]
    }
}
