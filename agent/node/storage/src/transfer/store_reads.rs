//! Decides when a node reads from the bucket, and how much in one request.

use std::time::Duration;

use super::{
    quiet::Quiet,
    stored::BLOCK,
    window::{Need, Turn, Window},
};

/// Longer than between nodes: a guest that has its working set rarely waits for a page, but needs the processors.
const QUIET: Duration = Duration::from_secs(1);
/// Maximum delay of a file's download.
const AT_LATEST: Duration = Duration::from_secs(5);
/// A read that takes longer keeps guests waiting too long.
const SLOW: Duration = Duration::from_secs(2);

/// Number of concurrent segments of one file, because the bucket's single connections are slow.
pub(super) const LANES: usize = 8;
/// Sizes of a segment in bytes. The smallest is what Linux reads around a fault.
const MIN_SEGMENT: u64 = 128 << 10;
const MAX_SEGMENT: u64 = 4 << 20;
/// Bytes around a page for which a guest waits. On a fast link, a round trip costs more than these.
const AWAITED_BLOCK: u64 = 1 << 20;

/// This node's reads from the bucket.
#[derive(Debug)]
pub struct BucketReads {
    /// Tracks whether guests wait for the bucket.
    pub quiet: Quiet,
    pub(super) window: Window,
}

impl Default for BucketReads {
    fn default() -> Self {
        Self {
            quiet: Quiet::new(QUIET, AT_LATEST),
            window: Window::new(SLOW),
        }
    }
}

impl BucketReads {
    /// Waits until a lane may fetch a segment. The turn says its size.
    pub(super) async fn lane_turn(&self, need: Need) -> Turn<'_> {
        let is_sized = need == Need::Later || self.window.limit().is_some();
        let size = move |budget| {
            if is_sized {
                segment_bytes(budget)
            } else {
                MAX_SEGMENT
            }
        };
        self.window.sized_turn(need, size).await
    }

    /// The size in bytes of the aligned blocks in which awaited pages are fetched.
    pub(super) fn awaited_block(&self) -> u64 {
        let limited = self.window.limit().map(segment_bytes);
        limited.map_or(AWAITED_BLOCK, |bytes| AWAITED_BLOCK.min(1 << bytes.ilog2()))
    }
}

/// The lanes of one file can use the whole budget.
fn segment_bytes(budget: u64) -> u64 {
    (budget / LANES as u64 / BLOCK * BLOCK).clamp(MIN_SEGMENT, MAX_SEGMENT)
}
