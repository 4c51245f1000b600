//! Takes back the last apply to a directory of this computer. A VM has snapshots for that.
//!
//! The record has each path's version before and after that apply. The undo is itself an apply, with the later version as its
//! base and the earlier one as its source. So edits since then are merged or conflict, and no cluster is needed.

use std::{
    collections::BTreeMap,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use client::failure::Failure;
use parking_lot::Mutex;
use proto::v1::{ApplyOptions, ApplyResponse};
use tree::{Kind, Node, Request, Tree, names};

use crate::{
    handle::Handle,
    plan::Plan,
    source::Source,
    target::{Target, not_a_directory},
};

/// See [`Tree::new`] for `records`.
pub async fn undo(
    directory: &Path,
    records: PathBuf,
    options: ApplyOptions,
) -> Result<ApplyResponse, Failure> {
    let tree = Arc::new(Mutex::new(Tree::new(records)));
    let mut target = Target::open(
        Handle::Local(Arc::clone(&tree)),
        directory.as_os_str().as_bytes(),
    )
    .await?;
    if target.kind != Kind::Directory {
        return Err(not_a_directory(&target.root));
    }
    target.handle.lock().await?;
    let record = target
        .handle
        .read_record(Request::RecallLast)
        .await?
        .applied;

    let written = record.values().flatten().filter(|one| one.is_written());
    let at = written.clone().map(|one| one.at).max().unwrap_or_default();
    let mut earlier = BTreeMap::new();
    let mut later = BTreeMap::new();
    for one in written.filter(|one| one.at == at) {
        earlier.entry(one.path.clone()).or_insert(one.before);
        later.insert(one.path.clone(), one.result);
        // These only matter if the user has deleted a directory since. Its mode is not known, so it returns as a private one.
        let directory = Node {
            kind: Kind::Directory,
            mode: 0o700,
            owner: one.before.owner,
            ..Node::default()
        };
        for parent in names::with_ancestors(&one.path).skip(1) {
            earlier.entry(parent.to_vec()).or_insert(directory);
            later.entry(parent.to_vec()).or_insert(directory);
        }
    }

    let paths = Vec::from_iter(later.keys().cloned());
    let mut source = Source {
        before: Handle::Recorded(Handle::Local(Arc::clone(&tree)).into(), later),
        after: Handle::Recorded(Handle::Local(tree).into(), earlier),
        name: "before the apply".to_owned(),
        at,
        ..Source::default()
    };
    let mut plan = Plan::undo(&mut source, &mut target, paths, record, options).await?;
    plan.write(&mut source, &mut target.handle).await?;
    Ok(plan.report())
}
