//! Finds the base of a merge for a file that was sent while a command was running.
//!
//! The command may have read the file before that sync, as a formatter does. Measured from the last sync, its result would then
//! take back the user's edit. So the base is the version that the result resembles most.

use std::time::SystemTime;

use client::failure::Failure;
use serde::{Deserialize, Serialize};
use similar::{Algorithm, DiffTag, capture_diff_slices};
use tree::{Node, Place};

use crate::handle::Handle;

/// How many versions of a file are remembered. The oldest is always among them.
pub(super) const VERSIONS: usize = 32;

/// A version of a file that a sync has replaced.
#[derive(Serialize, Deserialize)]
pub(super) struct Version {
    pub node: Node,
    pub replaced_at: SystemTime,
}

/// Who has made the changes in the guest.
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
    let may_have_read = |version: &&Version| match writer {
        Writer::Command(begun) => version.replaced_at > begun,
        Writer::Unknown => synced.exists(),
    };
    let mut versions = Vec::from_iter(earlier.iter().filter(may_have_read).map(|one| one.node));
    if versions.is_empty() {
        return Ok(synced);
    }
    versions.push(synced);

    let origin = closest(guest, path, result, &versions).await?;
    Ok(match writer {
        // The program may have reverted the edit on purpose. A missing base makes this a conflict, so the user decides.
        Writer::Unknown if result.exists() && !origin.is_like(&synced) => Node::default(),
        _ => origin,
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
