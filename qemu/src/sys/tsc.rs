//! Measures the rate of the processor's time stamp counter.

use std::time::{Duration, Instant};

/// Measures the rate against the system clock, kHz. Returns `None` if there is no counter.
pub fn khz() -> Option<u32> {
    let (begun, first) = sample()?;
    std::thread::sleep(BASELINE);
    let (ended, last) = sample()?;
    let ticks = last.checked_sub(first)?;
    let nanoseconds = (ended - begun).as_nanos();
    u32::try_from(u128::from(ticks) * 1_000_000 / nanoseconds).ok()
}

/// Time between the two samples. Long enough to keep the error of a sample at a few millionths.
const BASELINE: Duration = Duration::from_millis(50);
/// A sample is good enough if the clock was read within this time around the counter.
const CLOSE: Duration = Duration::from_nanos(150);
/// Maximum number of attempts per sample. If the thread is interrupted between the clock and the counter, the sample
/// has a large error, and the guest's clock would run wrong by the same proportion.
const TRIES: u32 = 1_000;

/// Reads the clock and the counter together. Returns the most precise of several attempts.
fn sample() -> Option<(Instant, u64)> {
    let mut best: Option<(Duration, Instant, u64)> = None;
    for _ in 0..TRIES {
        let before = Instant::now();
        let ticks = read()?;
        let width = before.elapsed();
        if best.is_none_or(|(narrowest, ..)| width < narrowest) {
            best = Some((width, before + width / 2, ticks));
        }
        if width <= CLOSE {
            break;
        }
    }
    best.map(|(_, at, ticks)| (at, ticks))
}

#[cfg(target_arch = "x86_64")]
fn read() -> Option<u64> {
    // SAFETY: every x86-64 processor has this instruction, and it does not access memory.
    Some(unsafe { std::arch::x86_64::_rdtsc() })
}

#[cfg(not(target_arch = "x86_64"))]
fn read() -> Option<u64> {
    None
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        thread,
    };

    use super::*;

    #[test]
    fn a_busy_host_does_not_change_the_rate() {
        let ends = AtomicBool::new(false);
        let rates: Vec<_> = thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    while !ends.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                });
            }
            let rates = (0..6).filter_map(|_| khz()).collect();
            ends.store(true, Ordering::Relaxed);
            rates
        });
        let least = rates.iter().min().unwrap();
        let most = rates.iter().max().unwrap();
        let parts_per_million = u64::from(most - least) * 1_000_000 / u64::from(*least);
        assert!(parts_per_million < 20, "{rates:?}");
    }
}
