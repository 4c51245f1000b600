//! `fptest beat`: prints a mark at a fixed interval. An observer outside of the guest can measure
//! from the marks how long the guest was paused. The program uses almost no processor time, so that
//! even with many guests on one processor a gap means a pause, not waiting for the processor.

use std::io::{self, Write};
use std::thread;
use std::time::Duration;

/// Prints marks until printing fails. At least `interval` of the guest's time passes between two
/// marks; marks that were missed are not printed later.
///
/// # Errors
/// Returns an error if standard output is closed.
pub fn run(interval: Duration) -> io::Result<()> {
    loop {
        io::stdout().write_all(b".\n")?;
        thread::sleep(interval);
    }
}
