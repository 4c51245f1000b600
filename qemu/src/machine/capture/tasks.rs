//! Runs the blocking parts of a capture.

use std::io;

use tokio::task::spawn_blocking;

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
