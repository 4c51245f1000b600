//! The limits of owners on nested virtualization and emulation.

use proto::v1;
use serde::Serialize;

use crate::output::Row;

/// The limit that applies to an owner.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct IsolationLimitView {
    pub owner: String,
    pub nested: &'static str,
    pub emulation: &'static str,
}

impl From<v1::IsolationLimit> for IsolationLimitView {
    fn from(limit: v1::IsolationLimit) -> Self {
        Self {
            nested: allowance_word(limit.nested()),
            emulation: allowance_word(limit.emulation()),
            owner: limit.owner,
        }
    }
}

impl Row for IsolationLimitView {
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["OWNER", "NESTED", "EMULATION"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.owner.clone(),
            self.nested.to_owned(),
            self.emulation.to_owned(),
        ]
    }
}

fn allowance_word(allowance: v1::Allowance) -> &'static str {
    match allowance {
        v1::Allowance::Unspecified => "unknown",
        v1::Allowance::Always => "always",
        v1::Allowance::OnRequest => "on-request",
        v1::Allowance::Never => "never",
    }
}
