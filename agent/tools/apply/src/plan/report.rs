//! Describes a plan to its user.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{ApplyResponse, FileChange};
use tree::{Kind, names};

use super::Plan;
use crate::{decide::Entry, select::LeftOut};

impl Plan {
    /// Describes the plan, and whether it was written.
    pub fn report(self) -> ApplyResponse {
        let mut changes = BTreeMap::new();
        for (path, why) in &self.left_out {
            let action = if *why == LeftOut::Ignored {
                "ignored"
            } else {
                "skipped"
            };
            changes.insert(
                path.clone(),
                FileChange {
                    action: action.into(),
                    path: names::show(path),
                    detail: why.reason().into(),
                },
            );
        }

        // A directory that comes or goes with its entries needs no line of its own.
        let written = self.entries.iter().filter(|(_, entry)| entry.is_written());
        let parents = BTreeSet::from_iter(written.map(|(path, _)| names::split(path).0));
        for (path, entry) in &self.entries {
            let is_implied = parents.contains(path.as_slice())
                && (!entry.target.exists() || !entry.result.exists());
            if entry.conflict.is_some() || entry.is_overruled || entry.is_written() && !is_implied {
                changes.insert(path.clone(), describe(path, entry));
            }
        }

        ApplyResponse {
            changes: changes.into_values().collect(),
            conflicts: self
                .entries
                .values()
                .filter(|entry| entry.conflict.is_some())
                .count() as u32,
            written: self.is_written,
            base: self.base,
            warnings: self.warnings,
            saved: String::new(),
        }
    }
}

fn describe(path: &[u8], entry: &Entry) -> FileChange {
    let Entry {
        base,
        target,
        source,
        result,
        ..
    } = entry;
    let has_both = [target, source]
        .iter()
        .all(|side| side.kind == Kind::File && !side.has_content_of(base));
    let action = match (target.exists(), result.exists()) {
        _ if entry.conflict.is_some() => "conflict",
        _ if !entry.is_written() => "skipped",
        (false, _) => "added",
        (_, false) => "deleted",
        _ if has_both && !result.has_content_of(source) => "merged",
        _ => "changed",
    };

    let detail = match entry.conflict {
        Some(conflict) => conflict.reason().to_owned(),
        None if entry.discards_target => {
            "the target's conflicting changes are discarded".to_owned()
        }
        None if entry.is_overruled => "the target wins its conflict".to_owned(),
        None if target.kind == result.kind && target.owner != result.owner => {
            let [old, new] = [target, result]
                .map(|node| format!("{}:{} {:o}", node.owner.0, node.owner.1, node.mode));
            format!("owner and mode {old} -> {new}")
        }
        None if target.kind == result.kind && target.mode != result.mode => {
            format!("mode {:o} -> {:o}", target.mode, result.mode)
        }
        None if result.kind == Kind::File && source.mode & 0o6000 != 0 => {
            "without its set-id bits".to_owned()
        }
        None => String::new(),
    };
    let is_directory = if result.exists() {
        result.is_directory()
    } else {
        target.is_directory()
    };
    FileChange {
        action: action.into(),
        path: names::show(path) + if is_directory { "/" } else { "" },
        detail,
    }
}
