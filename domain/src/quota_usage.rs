//! What owners use of their quotas.

use crate::{model::State, problem::Problem, quotas::Usage, response::Rejection};

impl State {
    /// Resources used by an owner.
    pub fn used_by(&self, owner: &str) -> Usage {
        Usage {
            snapshots: self.snapshots.count_of(owner),
            images: self.images.count_of(owner),
            ..self.vms.used_by(owner)
        }
    }

    /// All owners with objects, sorted.
    pub fn owners(&self) -> impl Iterator<Item = &str> {
        let mut all: Vec<&str> = self.vms.owners().collect();
        all.extend(self.snapshots.owners());
        all.extend(self.images.owners());
        all.sort_unstable();
        all.dedup();
        all.into_iter()
    }

    /// Refuses a request if `more` would exceed the owner's quota.
    pub(super) fn check_quota(&self, owner: &str, more: Usage) -> Result<(), Rejection> {
        let Some(quota) = self.quotas.get(owner) else {
            return Ok(());
        };
        let mut exceeded = quota.exceeded(self.used_by(owner), more);
        // The size of a capture is not known in advance, so captures are accepted until the limit is reached.
        if let Some(allowed) = quota.snapshot_bytes.filter(|_| more.snapshots > 0) {
            let used = self.snapshot_bytes_of(owner);
            exceeded
                .extend((used >= allowed).then_some(Problem::NoSnapshotSpace { used, allowed }));
        }
        if exceeded.is_empty() {
            Ok(())
        } else {
            Err(Rejection::OverQuota {
                owner: owner.to_owned(),
                exceeded,
            })
        }
    }
}
