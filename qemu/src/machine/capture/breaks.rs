//! Interrupts the copy of a running guest's memory on a busy host. The agent has priority over guests, so a guest on
//! its processor would otherwise stand still until the copy ends.

use std::{
    cell::Cell,
    io, thread,
    time::{Duration, Instant},
};

use crate::host;

/// Time from one break to the next.
const WORK: Duration = Duration::from_millis(8);
const BREAK: Duration = Duration::from_millis(1);

/// The breaks of one thread.
pub(super) struct Breaks {
    last: Cell<Instant>,
}

impl Breaks {
    pub fn begin() -> Self {
        Self {
            last: Cell::new(Instant::now()),
        }
    }

    pub fn take_if_due(&self) -> io::Result<()> {
        if self.last.get().elapsed() >= WORK {
            if host::is_busy()? {
                thread::sleep(BREAK);
            }
            self.last.set(Instant::now());
        }
        Ok(())
    }
}
