//! Limits what a node reads from the bucket at once. Each kind of request has its own limit, so that none waits for a
//! less urgent one. Pages for which a guest waits have only a limit per file.

use std::time::Duration;

use tokio::sync::Semaphore;

use super::quiet::Quiet;

/// Maximum number of concurrent requests for working sets, of up to 1 MiB each.
const MAX_AHEAD: usize = 64;
/// Maximum number of concurrent segments in the background, of up to 4 MiB each.
const MAX_BACKGROUND: usize = 16;
/// Longer than between nodes: a guest that has its working set rarely waits for a page, but needs the processors.
const QUIET: Duration = Duration::from_secs(1);
/// Maximum delay of a file's download.
const AT_LATEST: Duration = Duration::from_secs(5);

/// This node's reads from the bucket.
#[derive(Debug)]
pub struct BucketReads {
    /// Tracks whether guests wait for the bucket.
    pub quiet: Quiet,
    pub(super) ahead: Semaphore,
    pub(super) background: Semaphore,
}

impl Default for BucketReads {
    fn default() -> Self {
        Self {
            quiet: Quiet::new(QUIET, AT_LATEST),
            ahead: Semaphore::new(MAX_AHEAD),
            background: Semaphore::new(MAX_BACKGROUND),
        }
    }
}
