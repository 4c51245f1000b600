//! `fptest fill`: fills memory and rewrites it at a steady rate, as a load for measuring captures.
//! The content is not checked; `fptest churn` does that.

use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use test_guest::pages::PAGE_SIZE;

use crate::sys::{LockedPages, tsc_low};

/// The options of the command.
#[derive(Debug, PartialEq)]
pub struct Fill {
    /// The amount of memory to fill, in MiB.
    pub mib: usize,
    /// The amount of memory to rewrite per second, in MiB; 0 for none.
    pub rate: usize,
}

/// Number of steps per second in which memory is rewritten.
const STEPS: u32 = 100;

/// Fills the memory, prints a message, and rewrites the memory until the process is killed. With
/// rate 0 the process only keeps the memory in use.
///
/// # Errors
/// Fails if the memory cannot be allocated and locked.
pub fn run(options: &Fill) -> io::Result<()> {
    let pages = options.mib * (1 << 20) / PAGE_SIZE;
    let mut memory = LockedPages::new(pages)?;
    let mut stamp = u64::from(tsc_low()) << 32;
    for index in 0..pages {
        write(&mut memory, index, &mut stamp);
    }
    println!("fp.fill done: {} MiB", options.mib);
    let step = options.rate * (1 << 20) / PAGE_SIZE / STEPS as usize;
    let (mut next, pause) = (0, Duration::from_secs(1) / STEPS);
    let mut due = Instant::now();
    loop {
        for _ in 0..step {
            write(&mut memory, next, &mut stamp);
            next = (next + 1) % pages;
        }
        due += pause;
        let now = Instant::now();
        if due > now {
            sleep(if step == 0 { Duration::MAX } else { due - now });
        } else {
            // If writing is slower than the rate, the missed amount is not written later.
            due = now;
        }
    }
}

/// Writes a page that differs from all others and cannot be compressed well.
fn write(memory: &mut LockedPages, index: usize, stamp: &mut u64) {
    for (place, word) in memory
        .page(index)
        .as_chunks_mut::<8>()
        .0
        .iter_mut()
        .enumerate()
    {
        *stamp = stamp
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(place as u64 | 1);
        *word = stamp.to_le_bytes();
    }
}
