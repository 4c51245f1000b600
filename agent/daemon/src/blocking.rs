//! Blocking file operations.

use std::io;

use tokio::task::spawn_blocking;

/// Runs blocking `work` on a thread outside the async runtime. Returns a panic of `work` as an error.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work)
        .await
        .unwrap_or_else(|panic| Err(io::Error::other(panic)))
}
