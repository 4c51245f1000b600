//! The two kinds of targets: a directory of this computer, and a path in a VM.

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use client::{ask, change, diff::with_fpguest, failure::Failure, reach::Reach};
use proto::v1::{
    ApplyOptions, ApplyRequest, ApplyResponse, ChangeSource, GetHistoryRequest, Keep, keep::HowLong,
};
use tree::{Kind, names};

use crate::{
    handle::Handle,
    plan::Plan,
    source::{Source, parent_and_name, with_source},
};

/// How long the snapshot before an apply is kept.
const SAVED_FOR: Duration = Duration::from_secs(24 * 3600);

pub struct Target {
    pub handle: Handle,
    /// The id of the VM, if the target is in one.
    pub vm: Option<String>,
    pub(crate) root: Vec<u8>,
    /// True if the root is the parent of what the user has named.
    pub(crate) is_parent: bool,
    /// What the user has named.
    kind: Kind,
    pub(crate) ignores_case: bool,
}

impl Target {
    pub async fn open(mut handle: Handle, path: &[u8]) -> Result<Self, Failure> {
        let (kind, ignores_case) = handle.open(path).await?;
        Ok(Self {
            handle,
            vm: None,
            root: path.to_vec(),
            is_parent: false,
            kind,
            ignores_case,
        })
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(self.handle, Handle::Local(_))
    }

    /// Checks that a source at `path` can be applied here.
    fn check(&self, path: &[u8]) -> Result<(), Failure> {
        let name = |path| parent_and_name(path).map(|(_, name)| name);
        if self.kind == Kind::Directory || name(path).is_some() && name(path) == name(&self.root) {
            return Ok(());
        }
        Err(not_a_directory(&self.root))
    }

    /// Opens the directories in which the paths of `source` mean the same. A target that is a file, or is yet to be
    /// created, is reached through its parent.
    async fn align(&mut self, source: &mut Source) -> Result<(), Failure> {
        source.open(self.kind != Kind::Directory).await?;
        if self.kind == Kind::Directory {
            return Ok(());
        }

        (self.root, _) = parent_and_name(&self.root).ok_or_else(|| not_a_directory(&self.root))?;
        self.is_parent = true;
        (self.kind, self.ignores_case) = self.handle.open(&self.root).await?;
        if self.kind != Kind::Directory {
            return Err(not_a_directory(&self.root));
        }
        Ok(())
    }
}

fn not_a_directory(path: &[u8]) -> Failure {
    Failure::refused(
        format!("the target has no directory {}", names::show(path)),
        "create it, or name another",
    )
}

/// Applies changes to a directory of this computer. See [`tree::Tree::new`] for `records`.
pub async fn into_directory(
    reach: &Reach,
    changes: &ChangeSource,
    directory: &Path,
    records: PathBuf,
    options: ApplyOptions,
) -> Result<ApplyResponse, Failure> {
    let mut target = Target::open(Handle::local(records), directory.as_os_str().as_bytes()).await?;
    target.check(changes.path.as_bytes())?;

    with_source(reach, changes, "", async |source| {
        target.align(source).await?;
        let mut plan = Plan::new(source, &mut target, options).await?;
        plan.write(source, &mut target.handle).await?;
        Ok(plan.report())
    })
    .await
}

/// Applies changes to the VM with the id `request.vm`, as one step. `fpguest` is the node's program. Gives up when
/// `abandoned` completes, unless the write has begun.
pub async fn into_vm(
    reach: &Reach,
    request: &ApplyRequest,
    fpguest: &Path,
    abandoned: impl Future<Output = ()>,
) -> Result<ApplyResponse, Failure> {
    let changes = request.changes.clone().unwrap_or_default();
    let ApplyRequest { vm, path, .. } = request;

    // Planning is no step, since a conflict or a dry run must leave no trace in the VM's history.
    let (mut target, program) = with_fpguest(reach, vm, fpguest, async |program| {
        Target::open(
            Handle::start(reach, vm, program, "").await?,
            path.as_bytes(),
        )
        .await
    })
    .await?;
    target.vm = Some(vm.clone());
    target.check(changes.path.as_bytes())?;

    with_source(reach, &changes, vm, async |source| {
        target.align(source).await?;
        let mut plan = tokio::select! {
            plan = Plan::new(source, &mut target, request.options.unwrap_or_default()) => plan?,
            () = abandoned => return Err(Failure::refused("the call was cancelled", "")),
        };
        if !plan.changes_files() {
            plan.write(source, &mut target.handle).await?;
            return Ok(plan.report());
        }

        let step = format!("(apply) {}:{} {path}", changes.source, changes.path);
        let saved = if request.no_snapshot {
            String::new()
        } else {
            save(reach, vm, &step).await?
        };

        let mut writer = Handle::start(reach, vm, program, &step).await?;
        writer.open(&target.root).await?;
        writer.recall(&source.key(&source.vm), &source.root).await?;
        let written = plan.write(source, &mut writer).await;
        written.and(writer.close().await)?;
        Ok(ApplyResponse {
            saved,
            ..plan.report()
        })
    })
    .await
}

/// Gives a VM without checkpoints a snapshot to which `undo` returns. Returns its id, or nothing for other VMs.
async fn save(reach: &Reach, vm: &str, step: &str) -> Result<String, Failure> {
    let history = ask!(
        reach,
        history.get_history,
        GetHistoryRequest {
            source: vm.to_owned()
        }
    )?;
    if history.checkpoints.is_some() {
        return Ok(String::new());
    }

    let keep = Keep {
        how_long: Some(HowLong::TtlMs(units::millis(SAVED_FOR))),
    };
    let saved = change!(
        reach,
        snapshots.create_snapshot,
        CreateSnapshotRequest {
            vm: vm.to_owned(),
            message: format!("before {step:.150}"),
            keep: Some(keep),
        }
    );
    let hint = "nothing was changed, because an undo would need this snapshot; --no-snapshot does without it";
    Ok(saved.map_err(|failure| failure.and(hint))?.id)
}
