//! A policy, and its verdict on a destination.

use std::{fmt, net::Ipv4Addr, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    address::AddressClass,
    header::HeaderRule,
    rule::{Hosts, Rule},
};
use crate::layout::layouts;

/// What a policy opens without any rule, from narrow to wide.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    #[default]
    None,
    /// Public addresses.
    Public,
    /// All that the host reaches, except link-local addresses and the metadata services of clouds.
    All,
}

impl Scope {
    fn opens(self, class: AddressClass) -> bool {
        match class {
            AddressClass::Public => self >= Self::Public,
            AddressClass::Private | AddressClass::Loopback => self == Self::All,
            AddressClass::Metadata => false,
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::None => "none",
            Self::Public => "public",
            Self::All => "all",
        })
    }
}

/// A destination is allowed if the scope or an allow rule opens it, and no deny rule matches it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub scope: Scope,
    pub allow: Vec<Rule>,
    pub deny: Vec<Rule>,
    pub headers: Vec<HeaderRule>,
    /// The owner whose secrets `headers` name. Empty without headers.
    pub secrets_of: String,
    /// Hosts that get no headers from rules with a wider wildcard than their own.
    #[serde(default)]
    pub separate_hosts: Vec<Rule>,
}

/// What a request says about a policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyChange {
    pub scope: Option<Scope>,
    pub allow: Vec<Rule>,
    pub deny: Vec<Rule>,
    pub headers: Vec<HeaderRule>,
    pub separate_hosts: Vec<Rule>,
}

impl PolicyChange {
    /// Adds the deny rules of `before`, unless this change has a scope. New allow rules alone then open nothing that was
    /// closed on purpose.
    pub fn keeping_denials(&self, before: &Policy) -> Self {
        let mut change = self.clone();
        if self.scope.is_none() && !self.allow.is_empty() {
            let kept = before.deny.iter().filter(|rule| !self.deny.contains(rule));
            change.deny = kept.chain(&self.deny).cloned().collect();
        }
        change
    }

    /// The resulting policy of a VM of `owner`. A scope or an allow rule starts a new policy. Other changes add to
    /// `before`, so that they cannot open anything.
    pub fn apply_to(&self, before: &Policy, owner: &str) -> Policy {
        let mut policy = match (self.scope, self.allow.is_empty()) {
            (None, true) => before.clone(),
            (scope, _) => Policy {
                allow: self.allow.clone(),
                ..Policy::of(scope.unwrap_or_default())
            },
        };
        policy.deny.retain(|rule| !self.deny.contains(rule));
        policy.deny.extend_from_slice(&self.deny);
        policy
            .separate_hosts
            .retain(|rule| !self.separate_hosts.contains(rule));
        policy
            .separate_hosts
            .extend_from_slice(&self.separate_hosts);
        for new in &self.headers {
            policy
                .headers
                .retain(|old| old.hosts != new.hosts || !old.name.eq_ignore_ascii_case(&new.name));
            policy.headers.push(new.clone());
            owner.clone_into(&mut policy.secrets_of);
        }
        policy
    }
}

/// Where a guest wants to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Destination<'a> {
    /// The address as the guest knows it.
    pub address: Ipv4Addr,
    pub class: AddressClass,
    /// 0 for ping.
    pub port: u16,
    /// The host name that the guest means. The caller checks that the address belongs to it.
    pub name: Option<&'a str>,
}

/// A decision, and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub is_allowed: bool,
    /// The rule that decided, for people.
    pub rule: String,
}

impl Verdict {
    fn allow(rule: impl Into<String>) -> Self {
        Self {
            is_allowed: true,
            rule: rule.into(),
        }
    }

    pub fn refuse(rule: impl Into<String>) -> Self {
        Self {
            is_allowed: false,
            rule: rule.into(),
        }
    }
}

pub(super) fn matches(rule: &Rule, to: &Destination<'_>) -> bool {
    rule.has_port(to.port)
        && match &rule.hosts {
            Hosts::Any => true,
            Hosts::Range(range) => range.contains(&to.address),
            named => to.name.is_some_and(|name| named.has_name(name)),
        }
}

/// True if a matching allow rule opens a destination. An address that is not public must be meant: names, `*` and
/// ranges that reach beyond its block do not open it.
fn opens(rule: &Rule, to: &Destination<'_>) -> bool {
    let is_meant = match rule.hosts {
        Hosts::Range(range) => {
            range.prefix_len() == 32 || AddressClass::of_range(range) == to.class
        }
        _ => false,
    };
    to.class == AddressClass::Public || is_meant
}

impl Policy {
    /// A policy without rules.
    pub fn of(scope: Scope) -> Self {
        Self {
            scope,
            ..Self::default()
        }
    }

    pub(super) fn judge(&self, to: &Destination<'_>) -> Verdict {
        if let Some(rule) = self.deny.iter().find(|rule| matches(rule, to)) {
            return Verdict::refuse(format!("deny {rule}"));
        }
        if self.scope.opens(to.class) {
            return Verdict::allow(format!("egress {}", self.scope));
        }
        let mut matching = self.allow.iter().filter(|rule| matches(rule, to));
        if let Some(rule) = matching.clone().find(|rule| opens(rule, to)) {
            return Verdict::allow(format!("allow {rule}"));
        }
        Verdict::refuse(match (to.class, matching.next()) {
            (AddressClass::Metadata, _) => "address for cloud metadata".to_owned(),
            (_, Some(rule)) => format!("private address, which allow {rule} does not open"),
            (_, None) => format!("egress {}", self.scope),
        })
    }

    /// Decides whether a name may be resolved: whether some port of it could be allowed.
    pub(super) fn judge_name(&self, name: &str) -> Verdict {
        let covers_name = |rule: &&Rule| rule.hosts == Hosts::Any || rule.hosts.has_name(name);
        if let Some(rule) = self
            .deny
            .iter()
            .filter(covers_name)
            .find(|rule| rule.has_all_ports())
        {
            return Verdict::refuse(format!("deny {rule}"));
        }
        match (self.scope, self.allow.iter().find(covers_name)) {
            (Scope::None, Some(rule)) => Verdict::allow(format!("allow {rule}")),
            (scope, _) => Verdict {
                is_allowed: scope != Scope::None,
                rule: format!("egress {scope}"),
            },
        }
    }

    /// True if the scope or a rule opens an address that is not public.
    pub fn exceeds_public(&self) -> bool {
        let is_private = |rule: &Rule| matches!(rule.hosts, Hosts::Range(range) if AddressClass::of_range(range) != AddressClass::Public);
        self.scope == Scope::All || self.allow.iter().any(is_private)
    }

    /// True if this policy, as a limit, leaves room for an allow rule. Deny rules are not compared: they still apply to
    /// each connection.
    pub(crate) fn has_room_for(&self, rule: &Rule) -> bool {
        let class = match rule.hosts {
            Hosts::Range(range) => AddressClass::of_range(range),
            _ => AddressClass::Public,
        };
        self.scope.opens(class) || self.allow.iter().any(|own| own.contains(rule))
    }
}

/// Writes the options that give this policy, without its headers.
impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--egress {}", self.scope)?;
        self.allow
            .iter()
            .try_for_each(|rule| write!(f, " --allow {rule}"))?;
        self.deny
            .iter()
            .try_for_each(|rule| write!(f, " --deny {rule}"))
    }
}

/// What a VM may reach: all that both its own policy and its owner's limit allow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub policy: Arc<Policy>,
    pub limit: Option<Arc<Policy>>,
}

impl Rights {
    pub fn judge(&self, to: &Destination<'_>) -> Verdict {
        self.both(|policy| policy.judge(to))
    }

    /// Decides whether a query for a name may leave the host.
    pub fn judge_name(&self, name: &str) -> Verdict {
        self.both(|policy| policy.judge_name(name))
    }

    fn both(&self, judge: impl Fn(&Policy) -> Verdict) -> Verdict {
        let own = judge(&self.policy);
        if !own.is_allowed {
            return own;
        }
        match self.limit.as_deref().map(judge) {
            Some(limit) if !limit.is_allowed => {
                Verdict::refuse(format!("limit of the owner: {}", limit.rule))
            }
            _ => own,
        }
    }

    /// The hosts that are allowed by name on a port.
    pub fn allowed_names(&self, port: u16) -> impl Iterator<Item = &Hosts> {
        named(self.policies().flat_map(|policy| &policy.allow), port)
    }

    /// True if any rule needs to know the names of hosts.
    pub fn depends_on_names(&self) -> bool {
        let mut rules = self
            .policies()
            .flat_map(|policy| policy.allow.iter().chain(&policy.deny));
        !self.policy.headers.is_empty() || rules.any(|rule| rule.hosts.is_named())
    }

    /// True if some name is denied on a port.
    pub fn denies_names(&self, port: u16) -> bool {
        named(self.policies().flat_map(|policy| &policy.deny), port)
            .next()
            .is_some()
    }

    /// The header rules for a host. Rules with wildcards come first, shorter ones before longer ones, so that the most
    /// exact rule sets a header last.
    pub fn headers(&self, name: &str, port: u16) -> Vec<&HeaderRule> {
        let exactness = |rule: &Rule| match &rule.hosts {
            hosts if !rule.has_port(port) || !hosts.has_name(name) => None,
            Hosts::Below(parent) => Some(parent.len()),
            _ => Some(usize::MAX),
        };
        let separate = self.policy.separate_hosts.iter().filter_map(exactness);
        let least = separate.max().unwrap_or_default();

        let all = self.policy.headers.iter();
        let mut all: Vec<_> = all
            .filter(|rule| exactness(&rule.hosts) >= Some(least))
            .collect();
        all.sort_by_key(|rule| exactness(&rule.hosts));
        all
    }

    fn policies(&self) -> impl Iterator<Item = &Policy> {
        std::iter::once(&*self.policy).chain(self.limit.as_deref())
    }
}

fn named<'a>(rules: impl Iterator<Item = &'a Rule>, port: u16) -> impl Iterator<Item = &'a Hosts> {
    let on_port = rules.filter(move |rule| rule.has_port(port));
    on_port
        .map(|rule| &rule.hosts)
        .filter(|hosts| hosts.is_named())
}

layouts! {
    enum Scope { 0: None, 1: Public, 2: All }
    struct Policy { scope, allow, deny, headers, secrets_of; 1: separate_hosts in "separate-hosts" }
    struct PolicyChange { scope, allow, deny, headers; 1: separate_hosts in "separate-hosts" }
}
