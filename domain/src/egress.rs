//! Egress policies: which destinations a guest may connect to, and which headers its HTTPS requests get. The replicated
//! state stores them, and each node's egress proxy enforces them.

mod address;
mod header;
mod policy;
mod remedy;
mod rule;
#[cfg(test)]
mod tests;

pub use self::{
    address::{AddressClass, HOST, NAME_SERVER},
    header::{HeaderRule, is_header_value},
    policy::{Destination, Policy, PolicyChange, Rights, Scope, Verdict},
    rule::{Hosts, Rule, RuleError, host_name},
};
