//! Auxiliary forks: those that a diff, an apply, a bisection or a build makes for itself. Each loads exactly the snapshot that
//! it names, and a busy node does not refuse it. The settings that mark them are those of `guest::temporary`.

use std::collections::BTreeMap;

use crate::model::{Operation, OperationKind, State};

/// The setting that marks a temporary fork.
pub(crate) const TEMPORARY: &str = "forkypig.temporary";
/// The setting of a fork that continues a build.
const BUILD: &str = "forkypig.build";

/// True if `settings` are those of an auxiliary fork.
pub(crate) fn is_auxiliary_fork(settings: &BTreeMap<String, String>) -> bool {
    settings.contains_key(TEMPORARY) || settings.contains_key(BUILD)
}

impl State {
    /// True if a busy node may refuse `operation`, because it brings new work: a user's fork of a snapshot.
    pub fn is_refusable(&self, operation: &Operation) -> bool {
        let child = self.vms.get(&operation.id.child(0));
        operation.kind == OperationKind::Fork
            && operation.vm.is_none()
            && !child.is_some_and(|child| is_auxiliary_fork(&child.settings))
    }
}
