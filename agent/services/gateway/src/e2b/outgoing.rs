//! Translates between E2B's network options and egress policies.

use std::{collections::BTreeMap, net::Ipv6Addr};

use domain::{
    egress::{HeaderRule, Hosts, Policy, Rule, Scope},
    names::is_key,
};
use ipnet::{Ipv4Net, Ipv6Net};
use proto::v1::{self, EgressScope};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tonic::Status;

use super::fields::NoOthers;
use crate::body::{invalid, unsupported};

/// Begins the placeholder of a secret. Its name and `}` follow.
const PLACEHOLDER: &str = "${e2b.secrets.";

const ALL_TRAFFIC: &str = "0.0.0.0/0";

/// The options for outgoing connections, when a sandbox is created or updated.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Outgoing {
    #[serde(rename = "allow_internet_access")]
    pub internet: Option<bool>,
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    dns_servers: Option<Vec<String>>,
    rules: Option<BTreeMap<String, Vec<Transformation>>>,
    egress_proxy: Option<Value>,
    #[serde(flatten)]
    _others: NoOthers,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Transformation {
    transform: Transform,
    #[serde(flatten, skip_serializing)]
    _others: NoOthers,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Transform {
    headers: BTreeMap<String, String>,
    #[serde(flatten, skip_serializing)]
    _others: NoOthers,
}

impl Outgoing {
    /// Returns a policy without a scope unless the options close everything or allow something: the template's own restrictions then stay.
    pub fn policy(self) -> Result<v1::EgressPolicy, Status> {
        if self.egress_proxy.is_some() {
            return Err(unsupported(
                "a proxy for one sandbox: set one for the node, with `fpagent run --egress-proxy`",
            ));
        }

        let allows_nothing = self.allow_out.as_ref().is_some_and(Vec::is_empty);
        let mut allow = rules(self.allow_out)?;
        let mut deny = denied_ranges(self.deny_out)?;
        if allow.iter().any(|rule| rule.hosts.is_named()) {
            allow.extend(rules(self.dns_servers)?);
        }

        let is_closed =
            self.internet == Some(false) || deny.iter().any(|range| range.prefix_len() == 0);
        if allows_nothing && !is_closed {
            return Err(invalid(format_args!(
                "an empty allowOut restricts nothing: leave it out, or close the network with denyOut [\"{ALL_TRAFFIC}\"]"
            )));
        }
        if is_closed {
            deny.clear();
        }

        // At E2B, allowing comes before denying. Here it is the other way round.
        for rule in &allow {
            if let Hosts::Range(allowed) = rule.hosts {
                deny = deny
                    .into_iter()
                    .flat_map(|range| without(range, allowed))
                    .collect();
            }
        }

        let scope = match (is_closed, allow.is_empty()) {
            (true, _) => EgressScope::None,
            (_, false) => EgressScope::Public,
            _ => EgressScope::Unspecified,
        };
        let by_hosts = self.rules.unwrap_or_default();
        Ok(v1::EgressPolicy {
            scope: scope.into(),
            allow: allow.iter().map(Rule::to_string).collect(),
            deny: deny.iter().map(Ipv4Net::to_string).collect(),
            separate_hosts: below_wildcards(by_hosts.keys())?,
            headers: header_rules(by_hosts)?,
        })
    }
}

/// Adds the restrictions of a template to a policy that would open the internet. E2B's options assume an open network, so
/// their user has not asked for that.
pub fn within(mut policy: v1::EgressPolicy, template: &Policy) -> v1::EgressPolicy {
    if policy.scope() == EgressScope::Public {
        policy
            .deny
            .extend(template.deny.iter().map(Rule::to_string));
        if template.scope == Scope::None {
            policy.set_scope(EgressScope::None);
            policy
                .allow
                .extend(template.allow.iter().map(Rule::to_string));
        }
    }
    policy
}

/// Reads a list. Guests have no IPv6, so such entries have nothing to allow or deny.
fn rules(texts: Option<Vec<String>>) -> Result<Vec<Rule>, Status> {
    let texts = texts.into_iter().flatten().filter(|text| !is_ipv6(text));
    texts
        .map(|text| {
            text.parse()
                .map_err(|error| invalid(format!("{text:?} {error}")))
        })
        .collect()
}

fn is_ipv6(text: &str) -> bool {
    text.parse::<Ipv6Net>().is_ok() || text.parse::<Ipv6Addr>().is_ok()
}

fn denied_ranges(texts: Option<Vec<String>>) -> Result<Vec<Ipv4Net>, Status> {
    rules(texts)?
        .iter()
        .map(|rule| match rule.hosts {
            Hosts::Range(range) => Ok(range),
            _ => Err(invalid(format!(
                "denyOut takes only addresses and ranges, not {rule}"
            ))),
        })
        .collect()
}

/// Returns the hosts that lie below a wildcard of the same list. At E2B, only the best match applies to a host.
fn below_wildcards<'a>(hosts: impl Iterator<Item = &'a String>) -> Result<Vec<String>, Status> {
    let all = rules(Some(hosts.cloned().collect()))?;
    let is_below_another = |rule: &&Rule| {
        all.iter()
            .any(|other| other.hosts != rule.hosts && other.hosts.contain(&rule.hosts))
    };
    Ok(all
        .iter()
        .filter(is_below_another)
        .map(Rule::to_string)
        .collect())
}

fn header_rules(
    by_hosts: BTreeMap<String, Vec<Transformation>>,
) -> Result<Vec<v1::HeaderRule>, Status> {
    let mut headers = Vec::new();
    for (hosts, rules) in by_hosts {
        for (name, value) in rules.into_iter().flat_map(|rule| rule.transform.headers) {
            headers.push(v1::HeaderRule {
                hosts: hosts.clone(),
                name,
                value: from_placeholders(&value)?,
            });
        }
    }
    Ok(headers)
}

/// The parts of `range` outside `hole`.
fn without(range: Ipv4Net, hole: Ipv4Net) -> Vec<Ipv4Net> {
    match (hole.contains(&range), range.contains(&hole)) {
        (true, _) => Vec::new(),
        (_, true) => range
            .subnets(range.prefix_len() + 1)
            .into_iter()
            .flatten()
            .flat_map(|half| without(half, hole))
            .collect(),
        _ => vec![range],
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyView {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    allow_out: Vec<Rule>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deny_out: Vec<String>,
    /// One transformation holds all headers for the same hosts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    rules: BTreeMap<String, [Transformation; 1]>,
}

/// Describes a policy with the fields of E2B's `network`.
pub fn describe(policy: &Policy) -> PolicyView {
    let mut view = PolicyView {
        allow_out: policy.allow.clone(),
        deny_out: policy.deny.iter().map(Rule::to_string).collect(),
        rules: BTreeMap::new(),
    };
    if policy.scope == Scope::None {
        view.deny_out.push(ALL_TRAFFIC.to_owned());
    }
    for hosts in &policy.separate_hosts {
        view.rules.entry(hosts.to_string()).or_default();
    }
    for rule in &policy.headers {
        let [Transformation { transform, .. }] =
            view.rules.entry(rule.hosts.to_string()).or_default();
        transform
            .headers
            .insert(rule.name.clone(), with_placeholders(rule));
    }
    view
}

/// Writes the placeholders in a header's value as a policy does.
fn from_placeholders(value: &str) -> Result<String, Status> {
    let mut parts = value.split(PLACEHOLDER);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part
            .split_once('}')
            .filter(|(name, _)| is_key(name))
            .ok_or_else(|| invalid("a header has an invalid placeholder"))?;
        text.push_str(&format!("{{{{{}}}}}{rest}", name.to_ascii_lowercase()));
    }
    if text.contains("${e2b.") {
        return Err(unsupported("workload identities"));
    }
    Ok(text)
}

/// The opposite of [`from_placeholders`].
fn with_placeholders(rule: &HeaderRule) -> String {
    rule.pieces()
        .map(|(text, secret)| text.to_owned() + &secret.map(placeholder).unwrap_or_default())
        .collect()
}

pub fn placeholder(name: &str) -> String {
    format!("{PLACEHOLDER}{name}}}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(options: Value) -> v1::EgressPolicy {
        serde_json::from_value::<Outgoing>(options)
            .unwrap()
            .policy()
            .unwrap()
    }

    #[test]
    fn hosts_with_rules_of_their_own_are_separate_from_a_wildcard() {
        let set = json!([{"transform": {"headers": {"A": "b"}}}]);
        let rules = json!({"*.a.org": set, "own.a.org": set, "*.b.a.org": [], "a.org": set});
        assert_eq!(
            policy(json!({"rules": rules})).separate_hosts,
            ["*.b.a.org", "own.a.org"]
        );
    }

    #[test]
    fn an_allowance_adds_to_a_closed_template() {
        let template = Policy {
            allow: vec!["pypi.org".parse().unwrap()],
            ..Policy::of(Scope::None)
        };
        let added = within(policy(json!({"allowOut": ["a.org"]})), &template);
        assert_eq!(added.scope(), EgressScope::None);
        assert_eq!(added.allow, ["a.org", "pypi.org"]);

        let empty: Outgoing =
            serde_json::from_value(json!({"allowOut": [], "denyOut": ["192.0.2.1"]})).unwrap();
        assert!(empty.policy().is_err());
    }

    #[test]
    fn a_denial_opens_nothing() {
        assert_eq!(
            policy(json!({"denyOut": ["192.0.2.1"]})).scope(),
            EgressScope::Unspecified
        );
        let malformed: Outgoing =
            serde_json::from_value(json!({"denyOut": ["http://192.0.2.1:80"]})).unwrap();
        assert!(malformed.policy().is_err());
    }

    #[test]
    fn allowing_comes_before_denying() {
        let narrowed =
            policy(json!({"denyOut": ["192.0.2.0/30", "::/0"], "allowOut": ["192.0.2.1"]}));
        assert_eq!(narrowed.scope(), EgressScope::Public);
        assert_eq!(narrowed.deny, ["192.0.2.0/32", "192.0.2.2/31"]);
        let listed = policy(json!({"denyOut": [ALL_TRAFFIC], "allowOut": ["*.example.org"]}));
        assert_eq!(
            (listed.scope(), listed.allow, listed.deny.len()),
            (EgressScope::None, vec!["*.example.org".to_owned()], 0)
        );
        assert_eq!(
            policy(json!({"allow_internet_access": true})),
            v1::EgressPolicy::default()
        );
    }
}
