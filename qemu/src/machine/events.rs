//! What the owner of a machine waits for.

use std::sync::Arc;

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep_until,
};

use super::{Ending, Machine, MachineError};

/// Events for the machine's owner.
#[derive(Debug)]
pub enum MachineEvent {
    /// The QEMU process has ended.
    Ended(Result<Ending, MachineError>),
    /// A merge can continue.
    Merge,
    /// A part of the guest's memory can be copied to its early base.
    CopyEarly,
    /// It is time for [`Machine::free_sealed_pages`].
    FreeSealed,
    /// The guest was stopped. [`Machine::state`] returns whether QEMU did this by itself.
    StoodStill,
}

impl Machine {
    /// Waits until the process has ended, the guest was stopped, or a merge can continue. Cancellation safe.
    pub async fn happened(&mut self) -> MachineEvent {
        loop {
            // Do not change the chain while a capture is prepared: forks may have been started with the current chain.
            if self.merging.is_copied() && self.prepared.is_none() {
                return MachineEvent::Merge;
            }
            if std::mem::take(&mut self.stood_still) {
                return MachineEvent::StoodStill;
            }
            let waiting = self.merging.is_waiting();
            let turns = self.engine.overlays.turns();
            let copying = self.early.is_copying() && self.prepared.is_none();
            let early_turns = self.early_turns().filter(|_| self.early.is_waiting());
            let is_sealed = self.record.sealed_as.is_some() && self.prepared.is_none();
            tokio::select! {
                event = self.events.recv() => match event {
                    Some(event) => self.note(&event),
                    // QEMU closes the session when it ends.
                    None => return MachineEvent::Ended(self.ended().await),
                },
                turn = Arc::clone(&turns).acquire_owned(), if waiting => {
                    // Acquiring cannot fail, since the semaphore is never closed.
                    self.merging.take_turn(turn.ok());
                    return MachineEvent::Merge;
                }
                () = sleep_until(self.early.look_at), if self.early.is_watching() => self.look_for_early_base(),
                () = sleep_until(self.freeing.look_at), if is_sealed => return MachineEvent::FreeSealed,
                Some(turn) = next_turn(early_turns) => self.early.begin(turn),
                () = std::future::ready(()), if copying => return MachineEvent::CopyEarly,
            }
        }
    }
}

/// Waits for a turn. Returns `None` if there is nothing to wait for.
async fn next_turn(turns: Option<Arc<Semaphore>>) -> Option<OwnedSemaphorePermit> {
    turns?.acquire_owned().await.ok()
}
