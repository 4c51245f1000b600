//! Interrupts long work on a guest's memory while the host is busy. The agent has priority over guests, so a guest on
//! the same CPU would otherwise not run until the work ends.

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
pub(crate) struct Breaks {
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
