//! A whole apply, to a directory of this computer or to a path in a VM.

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use client::{ask, change, diff::with_fpguest, failure::Failure, reach::Reach};
use proto::v1::{
    ApplyOptions, ApplyRequest, ApplyResponse, ChangeSource, GetHistoryRequest, Keep, keep::HowLong,
};

use crate::{handle::Handle, plan::Plan, source::with_source, target::Target};

/// How long the snapshot before an apply is kept.
const SAVED_FOR: Duration = Duration::from_secs(24 * 3600);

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

        target.handle.close().await?;
        let step = format!("(apply) {}:{} {path}", changes.source, changes.path);
        let mut writer = Handle::start(reach, vm, program, &step).await?;
        writer.open(&target.root).await?;
        // The lock comes before the snapshot. Otherwise an undo would also take back an apply that writes in between.
        writer.lock().await?;
        let saved = if request.no_snapshot {
            String::new()
        } else {
            save(reach, vm, &step).await?
        };

        writer.recall(&source.key(&source.vm), &source.root).await?;
        let written = plan.write(source, &mut writer).await;
        written.and(writer.close().await)?;
        let report = plan.report();
        if report.written || saved.is_empty() {
            return Ok(ApplyResponse { saved, ..report });
        }

        // An undo must not stop at the snapshot of an apply that has done nothing.
        change!(
            reach,
            snapshots.delete_snapshot,
            DeleteSnapshotRequest { snapshot: saved }
        )?;
        Ok(report)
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
