//! The part of a capture immediately before the pause: copies and flushes what the guest has written since the
//! preparation, until little is left.
//!
//! The guest keeps writing while this runs, so every wait between two rounds adds to the next one. The disk is
//! therefore awaited only before the first round, and then flushed in the background.

use std::pin::pin;

use tokio::time::{Instant, timeout};

use super::{
    copier::{CopyRound, copy},
    errors::CaptureError,
    flush::{BackgroundFlush, LONG_FLUSH, flush},
    guest_memory::GuestMemory,
    prepared::{LONGEST_COPY, Prepared},
    tasks::unless_cancelled,
    throttle::Throttle,
    together::{Stage, Ticket},
};
use crate::{machine::instance::Instance, page_set::page_count, port::PortBlock};

/// Catches up with the guest, and with the other machines of a joint capture. Also returns the block of the guest's
/// port, which must last until memory and devices are read.
pub(super) async fn run(
    vm: &mut Instance,
    guest: &GuestMemory,
    mut prepared: Prepared,
    throttle: &mut Throttle,
    ticket: Option<&Ticket>,
) -> Result<(Prepared, Option<PortBlock>), CaptureError> {
    let begun = Instant::now();
    let mut port = flush_and_block_port(vm, &prepared, throttle).await?;

    let mut rounds = Rounds {
        disk: BackgroundFlush::start(vm),
        vm,
        guest,
        throttle,
    };
    prepared = rounds.copy_once(prepared).await?;

    // The guest's programs and volumes need the port, so it is open while most of a large backlog is copied.
    if prepared.last_round.is_long() {
        drop(port);
        prepared = rounds.converge(prepared).await?;
        port = rounds.vm.block_port().await?;
        prepared = rounds.converge(prepared).await?;
    }

    if let Some(ticket) = ticket {
        prepared = rounds.keep_up_until_all_are_ready(prepared, ticket).await?;
    }

    prepared.report.ahead += begun.elapsed();
    prepared.report.throttled = throttle.duration();
    Ok((prepared, port))
}

/// Flushes the disk, so that little is left for `stop` to flush. Blocks the port meanwhile, which takes about as long.
async fn flush_and_block_port(
    vm: &Instance,
    prepared: &Prepared,
    throttle: &mut Throttle,
) -> Result<Option<PortBlock>, CaptureError> {
    let mut flushing = pin!(unless_cancelled(&prepared.cancel, flush(vm)));
    let (flushed, port) = tokio::join!(timeout(LONG_FLUSH, &mut flushing), vm.block_port());
    let port = port?;
    if let Ok(flushed) = flushed {
        return flushed.map(|()| port);
    }

    // The limit keeps the guest from writing as much again during this flush and the next.
    drop(port);
    let is_limited = throttle.limit_disks(vm).await?;
    flushing.await?;
    if is_limited {
        unless_cancelled(&prepared.cancel, flush(vm)).await?;
    }
    Ok(vm.block_port().await?)
}

/// Copies the memory of a running guest in rounds.
struct Rounds<'a> {
    vm: &'a mut Instance,
    guest: &'a GuestMemory,
    throttle: &'a mut Throttle,
    disk: BackgroundFlush,
}

impl Rounds<'_> {
    /// Copies until a round is short, or the throttle is exhausted. The pause then takes whatever is left.
    async fn converge(&mut self, mut prepared: Prepared) -> Result<Prepared, CaptureError> {
        while !self.throttle.is_exhausted() {
            prepared = self.copy_once(prepared).await?;
            if !prepared.last_round.is_long() {
                break;
            }
        }
        Ok(prepared)
    }

    /// Copies a few short rounds or one long round, and adjusts the throttle.
    async fn copy_once(&mut self, mut prepared: Prepared) -> Result<Prepared, CaptureError> {
        if self.disk.is_slow() {
            self.throttle.limit_disks(self.vm).await?;
        }
        if !prepared.copies_ahead() {
            return Ok(prepared);
        }

        let marked = self.guest.remove_many_marks(self.vm).await?;
        prepared.unread = prepared.unread.then(marked);
        let copying = copy(self.guest.opened()?, prepared, CopyRound::CatchUp);
        let prepared = self.throttle.during(self.vm, copying).await??;

        let round = prepared.last_round;
        if round.is_long() {
            let written = page_count(&prepared.unread.written);
            self.throttle.note_long_round(round.pages, written);
        }
        Ok(prepared)
    }

    /// Ends at the latest with the timeout of [`Stage::Ready`].
    async fn keep_up_until_all_are_ready(
        &mut self,
        mut prepared: Prepared,
        ticket: &Ticket,
    ) -> Result<Prepared, CaptureError> {
        let cancel = prepared.cancel.clone();
        let mut others = pin!(unless_cancelled(&cancel, ticket.reach(Stage::Ready)));
        loop {
            let waiting = timeout(LONGEST_COPY, &mut others);
            if let Ok(ready) = self.throttle.during(self.vm, waiting).await? {
                return ready.map(|()| prepared);
            }
            prepared = self.copy_once(prepared).await?;
        }
    }
}
