//! A capture that is prepared.

use std::ops::Range;

use super::{draft::Draft, report::Report, seal::Seal};
use crate::{memory::Changes, names::StreamName};

/// Work done in advance for one capture.
#[derive(Debug)]
pub struct Prepared {
    pub(super) stream: StreamName,
    pub(super) draft: Draft,
    /// Set if the guest's shared memory is the snapshot's memory, so that nothing is copied.
    pub(super) seal: Option<Seal>,
    /// Changes while the guest ran that were not read yet, although later scans do not return them.
    pub(super) unread: Changes,
    /// Pages that were read during the pause and not compared with the files yet.
    pub(super) unsifted: Vec<Range<u32>>,
    pub(super) report: Report,
}
