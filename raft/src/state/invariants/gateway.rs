//! Invariants of API keys and of how VMs are served.

use super::rule::{Violation, require};
use crate::state::model::State;

pub(super) fn check(state: &State) -> Result<(), Violation> {
    for id in state.keys.keys() {
        require(
            state.certificates.contains_key(id),
            id,
            "a key has a record",
        )?;
    }
    for (id, serving) in &state.serving {
        let vm = state.vms.get(id);
        require(vm.is_some(), id, "a served VM exists")?;
        for port in &serving.exposed {
            let found = vm.and_then(|vm| state.exposing(&vm.name, *port));
            require(
                found.is_some_and(|vm| vm.id == *id),
                id,
                "a public address leads to one VM",
            )?;
        }
    }
    Ok(())
}
