//! The door for old data. [`formats`] reads old records, and [`State::migrate`] raises an old state to that of 0.8.0 in one
//! step. Other crates therefore know only states with format 3 and all features of that release.
//!
//! | old data | raised by |
//! |---|---|
//! | The log or snapshot of a cluster | The command [`crate::Migrate`], which an agent proposes before it does any other work |
//! | A backup, a store, or the log of a node that recovers its cluster | [`State::recover`] |
//!
//! The entries before `Migrate` are replayed by the rules under which they were written. That is why `apply` still asks for
//! old versions and features, and `tests/replay.rs` guards those branches.

pub(crate) mod formats;

use std::collections::BTreeSet;

use crate::{
    Millis,
    apply::add_features,
    features::{RELEASE_0_8, SEALED_TOKENS, UP_TO_0_7},
    model::State,
    version::THIRD,
};

impl State {
    /// True for a founded cluster that lacks a feature of 0.8.0.
    pub fn needs_migration(&self) -> bool {
        let mut features = UP_TO_0_7.into_iter().chain([RELEASE_0_8]);
        self.cluster.is_some() && !features.all(|feature| self.has_feature(feature))
    }

    /// Raises the state to that of 0.8.0. Does not ask what the nodes support, so that a lost node cannot hold it back.
    pub(crate) fn migrate(&mut self, now: Millis) {
        self.migrate_to_0_7();
        add_features(self, now, &BTreeSet::from([RELEASE_0_8.to_owned()]));
    }

    pub(crate) fn migrate_to_0_7(&mut self) {
        self.version = self.version.max(THIRD);
        self.keep_existing_tokens();
        self.features.extend(UP_TO_0_7.map(str::to_owned));
    }

    /// Records for which VMs and volumes clients may hold tokens from before [`SEALED_TOKENS`], so that these stay valid. Call
    /// this before that feature is enabled. Ids are ULIDs, so later objects have higher ones.
    pub(crate) fn keep_existing_tokens(&mut self) {
        if self.has_feature(SEALED_TOKENS) {
            return;
        }

        let vms = self.vms.values().map(|vm| vm.id.0);
        let volumes = self.volumes.values().map(|volume| volume.id.0);
        let last_id = vms.chain(volumes).max().unwrap_or_default();
        for record in self.certificates.values_mut() {
            if record.key_hash.is_some() {
                record.last_unsealed_id = last_id;
            }
        }
    }
}
