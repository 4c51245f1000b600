//! A capture that is prepared.

use std::{ops::Range, time::Duration};

use tokio_util::sync::CancellationToken;

use super::{draft::Draft, report::Report, seal::MemoryPlan};
use crate::{memory::Changes, names::StreamName, stream::Block};

/// The longest that a guest should be paused for the copy of its memory.
pub(super) const LONGEST_COPY: Duration = Duration::from_millis(20);
/// The most pages that the pause reads into the agent's memory: 32 MiB. More go to the file, which takes longer.
pub(super) const MAX_BUFFERED_PAGES: usize = 8192;
/// A round with fewer pages is long only because the host is busy. Slowing the guest down would not help.
const FEWEST_PAGES_OF_LONG_ROUND: usize = 1024;

/// One pass over the pages that a running guest has written.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Round {
    pub pages: usize,
    /// The time without the scan, which does not depend on what the guest writes.
    pub took: Duration,
}

impl Round {
    /// Whether the guest may have written too much for the pause meanwhile.
    pub fn is_long(self) -> bool {
        self.pages > MAX_BUFFERED_PAGES
            || self.pages > FEWEST_PAGES_OF_LONG_ROUND && self.took > LONGEST_COPY
    }
}

/// Work done in advance for one capture.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) stream: StreamName,
    pub(super) cancel: CancellationToken,
    pub(super) draft: Draft,
    pub(super) plan: MemoryPlan,
    /// Changes while the guest ran that were not read yet, although later scans do not return them.
    pub(super) unread: Changes,
    /// Pages that were read during the pause and not compared with the files yet.
    pub(super) unsifted: Vec<Range<u32>>,
    pub(super) last_round: Round,
    /// Buffers for the RAM blocks beside main memory, whose page faults are taken already. May be empty.
    pub(super) other_blocks: Vec<(Block, Vec<u8>)>,
    pub(super) report: Report,
}

impl Prepared {
    /// Whether memory is copied while the guest runs.
    pub(super) fn copies_ahead(&self) -> bool {
        self.report.live && matches!(self.plan, MemoryPlan::Copy)
    }
}
