//! A capture that is prepared.

use std::ops::Range;

use super::{draft::Draft, report::Report, seal::MemoryPlan};
use crate::{memory::Changes, names::StreamName};

/// Work done in advance for one capture.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) stream: StreamName,
    pub(super) draft: Draft,
    pub(super) plan: MemoryPlan,
    /// Changes while the guest ran that were not read yet, although later scans do not return them.
    pub(super) unread: Changes,
    /// Pages that were read during the pause and not compared with the files yet.
    pub(super) unsifted: Vec<Range<u32>>,
    pub(super) report: Report,
}

impl Prepared {
    /// Whether memory is copied while the guest runs.
    pub(super) fn copies_ahead(&self) -> bool {
        self.report.live && matches!(self.plan, MemoryPlan::Copy)
    }
}
