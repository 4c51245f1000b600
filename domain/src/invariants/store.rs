//! Invariants of the bucket's records.

use super::rule::{Violation, require};
use crate::{Holding, State};

pub(super) fn check(state: &State) -> Result<(), Violation> {
    let images = state
        .images
        .values()
        .filter(|image| image.is_in_bucket)
        .map(|image| Holding::Image(image.id));
    let snapshots = state
        .snapshots
        .values()
        .filter(|snapshot| snapshot.is_in_bucket)
        .map(|snapshot| Holding::Snapshot(snapshot.id));
    for object in images.chain(snapshots) {
        require(
            state.bucket_has_files_of(object),
            object,
            "an object in the bucket has all its files there",
        )?;
    }

    let Some(bucket) = &state.bucket else {
        return Ok(());
    };
    for (file, upload) in &bucket.uploads {
        require(
            !bucket.files.contains_key(file),
            file,
            "a file is uploaded once",
        )?;
        require(
            state.nodes.contains_key(&upload.node),
            file,
            "the node of an open upload exists",
        )?;
    }

    Ok(())
}
