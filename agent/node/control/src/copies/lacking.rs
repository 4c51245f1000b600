//! Follows the state to know what the bucket lacks, without visiting all snapshots for each change. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{collections::BTreeSet, sync::Arc};

use domain::{BucketFile, Holding, NodeId, State};

#[derive(Debug, Default)]
pub(super) struct Lacking {
    seen: Arc<State>,
    /// The objects for which the bucket lacks something, on all nodes.
    incomplete: BTreeSet<Holding>,
}

impl Lacking {
    /// Returns the objects that belong in the bucket and are not there.
    pub fn update(&mut self, state: &Arc<State>) -> BTreeSet<Holding> {
        self.add_changes(state);
        self.seen = Arc::clone(state);

        let mut all = BTreeSet::new();
        self.incomplete.retain(|object| {
            let lacking = state.lacking_in_bucket(*object);
            all.extend(&lacking);
            !lacking.is_empty()
        });
        all
    }

    fn add_changes(&mut self, state: &State) {
        // Other snapshots may need what the bucket has lost, as their image or their ancestor.
        let mut has_loss = state
            .snapshots
            .differences(&self.seen.snapshots)
            .filter_map(|(_, then, now)| then.zip(now))
            .any(|(then, now)| then.is_in_bucket && !now.is_in_bucket);

        for (id, then, now) in state.images.differences(&self.seen.images) {
            self.incomplete.insert(Holding::Image(*id));
            has_loss |= then
                .zip(now)
                .is_some_and(|(then, now)| then.is_in_bucket && !now.is_in_bucket);
        }
        if has_loss {
            self.incomplete
                .extend(state.snapshots.keys().copied().map(Holding::Snapshot));
        }

        let touched = state.snapshots_touched_since(&self.seen);
        self.incomplete
            .extend(touched.into_iter().map(Holding::Snapshot));
    }
}

/// The objects on `node` that have files which `orphans` have lost in the bucket. Orphans are on no node.
pub(super) fn donors(state: &State, node: NodeId, orphans: &[Holding]) -> Vec<Holding> {
    let mut files: BTreeSet<_> = orphans
        .iter()
        .flat_map(|orphan| files_of(state, *orphan))
        .collect();
    files.retain(|file| {
        state
            .bucket
            .as_ref()
            .is_some_and(|bucket| !bucket.files.contains_key(file))
            && state.holders_of_shared_file(*file).contains(&node)
    });
    if files.is_empty() {
        return Vec::new();
    }

    let images = state.images.keys().copied().map(Holding::Image);
    images
        .chain(state.snapshots.keys().copied().map(Holding::Snapshot))
        .filter(|object| {
            state.is_held_by(*object, node)
                && files_of(state, *object)
                    .iter()
                    .any(|file| files.remove(file))
        })
        .collect()
}

fn files_of(state: &State, object: Holding) -> Vec<BucketFile> {
    let files = match object {
        Holding::Image(id) => state
            .images
            .get(&id)
            .map(|image| image.bucket_files().collect()),
        Holding::Snapshot(id) => state
            .snapshots
            .get(&id)
            .and_then(|one| Some(one.content.as_ref()?.bucket_files().collect())),
    };
    files.unwrap_or_default()
}
