//! Invariants of how VMs are served.

use super::rule::{Violation, require};
use crate::model::State;

pub(super) fn check(state: &State) -> Result<(), Violation> {
    for vm in state.vms.values() {
        for port in &vm.serving.exposed {
            let found = state.exposing(&vm.name, *port);
            require(
                found.is_some_and(|found| found.id == vm.id),
                vm.id,
                "a public address leads to one VM",
            )?;
        }
    }
    Ok(())
}
