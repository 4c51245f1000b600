//! Finds the base of a merge for a file that was sent while a command was running.
//!
//! The command may have read the file before that sync, as a formatter does. Measured from the last sync, its result would then
//! take back the user's edit. So the base is the version that the result resembles most.
//!
//! A command that has just ended cannot have read a version that was replaced before it began. If the result resembles such a
//! version, either a slower command has written it, or this one has reverted the edit on purpose. Only the user knows which.

use std::time::SystemTime;

use client::failure::Failure;
use serde::{Deserialize, Serialize};
use similar::{Algorithm, DiffTag, capture_diff_slices};
use tree::{Hash, Node, Place};

use crate::handle::Handle;

/// How many versions of a file are remembered. The oldest is always among them.
pub(super) const VERSIONS: usize = 32;

/// A version of a file that a sync has replaced. It is missing if the sync has added the file.
#[derive(Serialize, Deserialize)]
pub(super) struct Version {
    pub node: Node,
    pub replaced_at: SystemTime,
}

/// Whose changes come back. Those of other programs may be among them.
#[derive(Clone, Copy)]
pub enum Writer {
    /// A command that began at this time, and has just ended.
    Command(SystemTime),
    /// Any of the programs that have been running.
    Unknown,
}

/// Returns the base for the guest's `result` at `path`. `synced` is that of the last sync, and `earlier` has the oldest first.
pub(super) async fn base(
    guest: &mut Handle,
    path: &[u8],
    result: &Node,
    synced: Node,
    earlier: &[Version],
    writer: Writer,
) -> Result<Node, Failure> {
    let versions = Vec::from_iter(earlier.iter().map(|one| one.node).chain([synced]));
    let unknown = |like| Node {
        hash: Hash::default(),
        is_text: false,
        ..like
    };
    if !result.exists() && !versions[0].exists() && synced.exists() {
        // A command that replaces a whole directory also deletes the new files that it has never seen.
        return Ok(unknown(synced));
    }
    let origin = closest(guest, path, result, &versions).await?;

    let was_read = |version: &Version| matches!(writer, Writer::Command(begun) if version.replaced_at > begun && version.node == origin);
    if origin.is_like(&synced) || !result.exists() || earlier.iter().any(was_read) {
        return Ok(origin);
    }
    // A base that neither side has makes this a conflict. If the user has deleted the file, that takes another content.
    Ok(if synced.exists() {
        Node::default()
    } else {
        unknown(origin)
    })
}

/// In doubt, returns the oldest version. With that, an edit on both sides is merged or is a conflict, but is never dropped.
async fn closest(
    guest: &mut Handle,
    path: &[u8],
    result: &Node,
    versions: &[Node],
) -> Result<Node, Failure> {
    let mut best = ((usize::MAX, 0), versions[0]);
    if !result.is_text || versions.iter().any(|one| one.exists() && !one.is_text) {
        // Only a program that has seen the file can have deleted it.
        let mut seen = versions
            .iter()
            .filter(|one| one.exists() || result.exists());
        return Ok(seen.next().copied().unwrap_or_default());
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
        let mut old = Vec::new();
        if version.exists() {
            old = guest
                .read(Place::Recorded(version.hash), version)
                .await?
                .ok_or_else(changed)?;
        }
        let distance = (
            differences(words(&old), words(&text)),
            differences(lines(&old), lines(&text)),
        );
        if distance < best.0 {
            best = (distance, *version);
        }
    }
    Ok(best.1)
}

/// Leaves out the spacing and the punctuation, which a formatter may change everywhere.
fn words(text: &[u8]) -> Vec<&[u8]> {
    let parts = text.split(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric());
    parts.filter(|word| !word.is_empty()).collect()
}

fn lines(text: &[u8]) -> Vec<&[u8]> {
    text.split(|byte| *byte == b'\n').collect()
}

fn differences(old: Vec<&[u8]>, new: Vec<&[u8]>) -> usize {
    let operations = capture_diff_slices(Algorithm::Myers, &old, &new);
    let changes = operations.iter().filter(|one| one.tag() != DiffTag::Equal);
    changes
        .map(|one| one.old_range().len() + one.new_range().len())
        .sum()
}
