//! Says which options open a destination that was refused.

use std::fmt;

use super::{
    AddressClass, Destination, Hosts, Policy, Rights, Rule,
    policy::{Verdict, matches},
};

impl fmt::Display for Destination<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name {
            Some(name) if self.class == AddressClass::Public => f.write_str(name),
            // Only a rule with its address opens any other destination.
            _ => write!(f, "{}", self.address),
        }?;
        match self.port {
            0 => Ok(()),
            port => write!(f, ":{port}"),
        }
    }
}

impl Rights {
    /// Returns the end of a sentence about a refused connection. It is empty if neither policy has caused the refusal.
    pub fn remedy(&self, owner: &str, to: &Destination<'_>) -> String {
        let closes = |rule: &Rule| matches(rule, to);
        self.remedy_by(owner, &to.to_string(), closes, |policy| policy.judge(to))
    }

    /// Like [`Self::remedy`], for a name that was not resolved.
    pub fn remedy_for_name(&self, owner: &str, name: &str) -> String {
        let closes = |rule: &Rule| rule.hosts == Hosts::Any || rule.hosts.has_name(name);
        self.remedy_by(owner, name, closes, |policy| policy.judge_name(name))
    }

    /// Names whole policies, because `--allow` alone would close all that is open now.
    fn remedy_by(
        &self,
        owner: &str,
        destination: &str,
        closes: impl Fn(&Rule) -> bool,
        judge: impl Fn(&Policy) -> Verdict,
    ) -> String {
        let opened = |policy: &Policy| {
            if judge(policy).is_allowed {
                return None;
            }
            let mut opened = policy.clone();
            opened.deny.retain(|rule| !closes(rule));
            if !judge(&opened).is_allowed {
                opened.allow.push(destination.parse().ok()?);
            }
            Some(quoted(&opened))
        };

        let own = opened(&self.policy).map(|options| format!("; `{options}` opens it"));
        let limit = self.limit.as_deref().and_then(opened).map(|options| {
            format!("; an administrator must run `fpagent limit set {owner} {options}`")
        });
        own.into_iter().chain(limit).collect()
    }
}

/// The options of a policy, for a shell.
fn quoted(policy: &Policy) -> String {
    let options = policy.to_string();
    let words = options.split(' ').map(|word| {
        if word.contains('*') {
            format!("'{word}'")
        } else {
            word.to_owned()
        }
    });
    Vec::from_iter(words).join(" ")
}
