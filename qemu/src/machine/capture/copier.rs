//! Copies a guest's memory for one capture, in rounds until few pages are left for the pause.

use std::{sync::Arc, time::Instant};

use parking_lot::Mutex;

use super::{
    errors::{CaptureError, memory, write},
    page_copy::PageReader,
    prepared::{MAX_BUFFERED_PAGES, Prepared, Round},
    seal::MemoryPlan,
    tasks::blocking,
};
use crate::{
    breaks::Breaks,
    memory::{Changes, Memory},
    page_set::{PageSet, page_count},
};

/// The guest is paused when at most this many pages are left. Copying them takes a millisecond.
const FEW_PAGES: usize = 512;
/// Maximum number of short rounds in one step.
const MAX_ROUNDS: u32 = 8;

/// Steps of copying memory. [`Copier`] has a function for each.
#[derive(Debug, Clone, Copy)]
pub(super) enum CopyRound {
    Begin,
    CatchUp,
    Last,
}

/// Performs a step on a blocking thread.
pub(super) async fn copy(
    guest: Arc<Mutex<Memory>>,
    prepared: Prepared,
    step: CopyRound,
) -> Result<Prepared, CaptureError> {
    blocking(move || {
        let mut guest = guest.lock();
        let mut copier = Copier {
            guest: &mut guest,
            step,
            breaks: Breaks::begin(),
            prepared,
        };
        let copied = match step {
            CopyRound::Begin => copier.begin(),
            CopyRound::CatchUp => copier.catch_up(),
            CopyRound::Last => copier.last(),
        };

        match copied {
            Ok(()) => Ok(copier.prepared),
            Err(_) if copier.prepared.cancel.is_cancelled() => Err(CaptureError::Cancelled),
            Err(error) => Err(error),
        }
    })
    .await
}

/// Copies memory for one capture.
struct Copier<'a> {
    guest: &'a mut Memory,
    step: CopyRound,
    breaks: Breaks,
    prepared: Prepared,
}

impl Copier<'_> {
    /// First step, while the guest runs: copies everything that has changed since the previous capture.
    fn begin(&mut self) -> Result<(), CaptureError> {
        self.guest
            .scan()
            .map_err(memory("scan the guest's memory"))?;
        let copied = self.store_delta()?;
        self.count_round(copied);
        Ok(())
    }

    /// Second step, while the guest runs: copies newly written pages until few are left. Ends after a long round, with
    /// what the guest has written meanwhile in [`Prepared::unread`], because the guest may have to be slowed down.
    fn catch_up(&mut self) -> Result<(), CaptureError> {
        let mut before = usize::MAX;
        for _ in 0..MAX_ROUNDS {
            let round = self.copy_round()?;
            self.prepared.last_round = round;
            if round.is_long() {
                self.prepared.unread = self
                    .guest
                    .scan()
                    .map_err(memory("scan the guest's memory"))?;
                break;
            }

            // The guest may write as fast as its memory is copied, or the pages may stay marked.
            if round.pages <= FEW_PAGES || round.pages >= before {
                break;
            }
            before = round.pages;
        }
        Ok(())
    }

    fn copy_round(&mut self) -> Result<Round, CaptureError> {
        let changes = self
            .guest
            .scan()
            .map_err(memory("scan the guest's memory"))?;
        let changes = std::mem::take(&mut self.prepared.unread).then(changes);
        let pages = page_count(&changes.written);

        let begun = Instant::now();
        let copied = self.store(changes, self.guest.is_merged())?;
        self.count_round(copied);
        Ok(Round {
            pages,
            took: begun.elapsed(),
        })
    }

    /// Last step, during the pause: reads the remaining pages.
    fn last(&mut self) -> Result<(), CaptureError> {
        let begun = Instant::now();
        if let MemoryPlan::Seal(seal) = std::mem::replace(&mut self.prepared.plan, MemoryPlan::Copy)
        {
            self.prepared.draft.map = seal
                .complete(self.guest)
                .map_err(memory("seal the guest's memory"))?;
            self.prepared.report.copy = begun.elapsed();
            return Ok(());
        }

        let changes = self
            .guest
            .scan_paused()
            .map_err(memory("scan the guest's memory"))?;
        let changes = std::mem::take(&mut self.prepared.unread).then(changes);
        self.prepared.report.scan = begun.elapsed();

        let begun = Instant::now();
        if !self.prepared.report.live {
            self.prepared.report.paused_bytes = self.store_delta()?;
        } else if page_count(&changes.written) > MAX_BUFFERED_PAGES {
            self.prepared.report.paused_bytes = self.store(changes, self.guest.is_merged())?;
        } else {
            let buffered = self.prepared.draft.buffer(self.guest, &changes);
            self.prepared.report.paused_bytes =
                buffered.map_err(memory("read the guest's memory"))?;
            self.prepared.unsifted = changes.written;
        }
        self.prepared.report.copy = begun.elapsed();
        Ok(())
    }

    /// Stores all changes since the previous capture, as of the last scan.
    fn store_delta(&mut self) -> Result<u64, CaptureError> {
        let mut changes = self.guest.delta();
        let lost = self.prepared.draft.drop_missing_files();
        if !lost.is_empty() {
            changes.written = PageSet::of(&[lost, changes.written].concat()).runs();
        }

        let draft = &self.prepared.draft;
        let has_files = !draft.map.files().is_empty();
        self.store(changes, has_files && !self.guest.is_delta_exact())
    }

    /// With `sift`, skips pages that were reported as written but have not changed.
    fn store(&mut self, mut changes: Changes, sift: bool) -> Result<u64, CaptureError> {
        let from = PageReader::Guest {
            memory: self.guest,
            cancel: Some(&self.prepared.cancel),
            breaks: match self.step {
                CopyRound::Begin | CopyRound::CatchUp => Some(&self.breaks),
                CopyRound::Last => None,
            },
        };

        let draft = &mut self.prepared.draft;
        if sift {
            draft.zero(&std::mem::take(&mut changes.freed));
            let different = draft.sift(from, &changes.written);
            changes.written =
                different.map_err(memory("compare the guest's memory with its files"))?;
        }
        draft
            .store(self.guest, from, &changes)
            .map_err(write("memory"))
    }

    fn count_round(&mut self, bytes: u64) {
        self.prepared.report.rounds += 1;
        self.prepared.report.ahead_bytes += bytes;
    }
}
