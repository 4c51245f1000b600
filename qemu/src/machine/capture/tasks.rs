//! Runs the blocking and the cancellable parts of a capture.

use std::io;

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::errors::CaptureError;
use crate::machine::errors::system;

/// Runs blocking work on a separate thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CaptureError> + Send + 'static,
) -> Result<T, CaptureError> {
    spawn_blocking(work).await.unwrap_or_else(|panic| {
        Err(CaptureError::Machine(system(
            "the capture's thread panicked",
        )(io::Error::other(panic))))
    })
}

/// Waits for `work`, or drops it when the capture is cancelled.
pub(super) async fn unless_cancelled<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = Result<T, CaptureError>>,
) -> Result<T, CaptureError> {
    let result = cancel.run_until_cancelled(work).await;
    result.unwrap_or(Err(CaptureError::Cancelled))
}
