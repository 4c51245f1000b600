//! Finds the base of a merge for a file that was sent while a command was running.
//!
//! The command may have read the file before that sync, as a formatter does. Measured from the last sync, its result would then
//! take back the user's edit. So the base is the version that the result resembles most.

use client::failure::Failure;
use similar::{Algorithm, DiffTag, capture_diff_slices};
use tree::{Node, Place};

use crate::handle::Handle;

/// How many versions of a file are remembered. A command that is running for longer reads it again.
pub(super) const VERSIONS: usize = 16;

/// `versions` are those that the guest has had at `path`, the oldest first. It now has `result`.
pub(super) async fn origin(
    guest: &mut Handle,
    path: &[u8],
    result: &Node,
    versions: &[Node],
) -> Result<Node, Failure> {
    // With the oldest version, an edit on both sides is a conflict.
    let mut best = (usize::MAX, versions[0]);
    if !result.is_text || !versions.iter().all(|version| version.is_text) {
        return Ok(best.1);
    }

    let changed = || {
        Failure::refused(
            "a program in the machine keeps changing a file",
            "stop it, or let Git ignore its files",
        )
    };
    let text = guest
        .read(Place::Path(path.to_vec()), result)
        .await?
        .ok_or_else(changed)?;
    for version in versions {
        let old = guest
            .read(Place::Recorded(version.hash), version)
            .await?
            .ok_or_else(changed)?;
        let distance = changed_words(&old, &text);
        if distance <= best.0 {
            best = (distance, *version);
        }
    }
    Ok(best.1)
}

/// Leaves out the spacing, which a formatter may change everywhere.
fn changed_words(old: &[u8], new: &[u8]) -> usize {
    let [old, new] = [old, new].map(|text| {
        Vec::from_iter(
            text.split(u8::is_ascii_whitespace)
                .filter(|word| !word.is_empty()),
        )
    });
    let operations = capture_diff_slices(Algorithm::Myers, &old, &new);
    let changes = operations.iter().filter(|one| one.tag() != DiffTag::Equal);
    changes
        .map(|one| one.old_range().len() + one.new_range().len())
        .sum()
}
