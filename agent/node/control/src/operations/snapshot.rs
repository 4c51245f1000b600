//! Creates a snapshot of a VM, which continues to run.

use domain::SnapshotReady;
use os::failpoint;
use vms::errors::OperationError;

use super::{
    capture::{capture_and_resume, flush_ahead},
    job::Job,
    phases::Phase,
    prepare::Prepared,
};

pub(super) async fn run(job: &Job<'_>, prepared: &mut Prepared) -> Result<(), OperationError> {
    job.admit().await?;
    if job.snapshot.is_named() {
        flush_ahead(job).await?;
    }
    let content = capture_and_resume(job, prepared).await?;
    job.check_cancelled()?;

    // This report also ends the operation.
    job.enter(Phase::Report);
    let ready = SnapshotReady {
        operation: job.operation.id,
        content,
    };
    job.services.cluster.report(ready.into()).await;
    failpoint::reached("operation.snapshot-reported");
    Ok(())
}
