//! Converts egress policies, journal entries and secrets.

use std::time::{Duration, SystemTime};

use common::cluster::clock::timestamp;
use domain::{
    Secret,
    egress::{HeaderRule, Policy, PolicyChange, Rule, Scope},
    names,
};
use egress::control::Connection;
use proto::v1::{self, EgressScope};

use crate::errors::ApiError;

/// Reads the policy of a request. `None` if it has none.
pub fn change(policy: Option<&v1::EgressPolicy>) -> Result<Option<PolicyChange>, ApiError> {
    let Some(policy) = policy else {
        return Ok(None);
    };
    // An empty allow list looks like this, too. Its sender does not expect an open network.
    if *policy == v1::EgressPolicy::default() {
        return Err(ApiError::InvalidField {
            field: "egress",
            problem: "needs a scope or a rule; the scope none closes everything".to_owned(),
        });
    }

    let scope = match EgressScope::try_from(policy.scope) {
        Ok(EgressScope::Unspecified) => None,
        Ok(EgressScope::None) => Some(Scope::None),
        Ok(EgressScope::Public) => Some(Scope::Public),
        Ok(EgressScope::All) => Some(Scope::All),
        Err(_) => {
            return Err(ApiError::InvalidField {
                field: "egress",
                problem: "must be none, public or all".to_owned(),
            });
        }
    };
    Ok(Some(PolicyChange {
        scope,
        allow: rules("allow", &policy.allow)?,
        deny: rules("deny", &policy.deny)?,
        headers: policy
            .headers
            .iter()
            .map(header_rule)
            .collect::<Result<_, _>>()?,
        separate_hosts: rules("separateHosts", &policy.separate_hosts)?,
    }))
}

fn header_rule(header: &v1::HeaderRule) -> Result<HeaderRule, ApiError> {
    Ok(HeaderRule {
        hosts: rule("inject", &header.hosts)?,
        name: header.name.clone(),
        value: header.value.clone(),
    })
}

fn rules(field: &'static str, texts: &[String]) -> Result<Vec<Rule>, ApiError> {
    texts.iter().map(|text| rule(field, text)).collect()
}

fn rule(field: &'static str, text: &str) -> Result<Rule, ApiError> {
    text.parse().map_err(|error| ApiError::InvalidField {
        field,
        problem: format!("{} {error}", names::shown(text)),
    })
}

pub fn policy_message(policy: &Policy) -> v1::EgressPolicy {
    let Policy {
        scope,
        allow,
        deny,
        headers,
        separate_hosts,
        ..
    } = policy.clone();
    change_message(&PolicyChange {
        scope: Some(scope),
        allow,
        deny,
        headers,
        separate_hosts,
    })
}

pub fn change_message(change: &PolicyChange) -> v1::EgressPolicy {
    let scope = match change.scope {
        None => EgressScope::Unspecified,
        Some(Scope::None) => EgressScope::None,
        Some(Scope::Public) => EgressScope::Public,
        Some(Scope::All) => EgressScope::All,
    };
    let headers = change.headers.iter().map(|rule| v1::HeaderRule {
        hosts: rule.hosts.to_string(),
        name: rule.name.clone(),
        value: rule.value.clone(),
    });
    v1::EgressPolicy {
        scope: scope.into(),
        allow: change.allow.iter().map(Rule::to_string).collect(),
        deny: change.deny.iter().map(Rule::to_string).collect(),
        headers: headers.collect(),
        separate_hosts: change.separate_hosts.iter().map(Rule::to_string).collect(),
    }
}

pub fn connection(entry: Connection) -> v1::Connection {
    v1::Connection {
        at: Some((SystemTime::UNIX_EPOCH + Duration::from_micros(entry.at_us)).into()),
        protocol: entry.protocol.name().to_owned(),
        address: entry.address.to_string(),
        port: entry.port.into(),
        name: entry.name.unwrap_or_default(),
        allowed: entry.is_allowed,
        rule: entry.rule,
        problem: entry.problem.unwrap_or_default(),
    }
}

pub fn secret(owner: &str, name: &str, secret: &Secret) -> v1::Secret {
    v1::Secret {
        name: name.to_owned(),
        owner: owner.to_owned(),
        labels: secret.labels.clone(),
        version: secret.version,
        created_at: Some(timestamp(secret.created_at)),
        updated_at: Some(timestamp(secret.updated_at)),
    }
}
