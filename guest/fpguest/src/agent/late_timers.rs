//! Keeps timers on time in a guest whose kernel has mismeasured the rate of its timer.
//!
//! Without a TSC deadline timer, as in emulation, Linux counts the ticks of the APIC timer for 100 ms of its boot. If the
//! host stalls the guest for a second then, the kernel takes the rate for ten times what it is. From then on, in all forks
//! too, an idle CPU sleeps ten times too long. No kernel parameter sets the rate, and nothing corrects it later.
//!
//! The clock is right, though, and each interrupt runs all timers that are due. So a short sleep on each CPU bounds the delay.

use std::{fs, io, thread, time::Duration};

use rustix::thread::{CpuSet, sched_setaffinity};

/// Ticks per nanosecond: QEMU and KVM both count at 1 GHz, which Linux divides by 16.
const TRUE_RATE: f64 = 1.0 / 16.0;
/// A smaller excess is common, and not worth waking an idle guest.
const TOLERATED_EXCESS: f64 = 0.1;
const MAX_DELAY: Duration = Duration::from_millis(50);
const OFFLINE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a thread for each CPU if timers would be late. Other guests get none.
pub fn bound_delay() -> io::Result<()> {
    let Some(period) = period(&fs::read_to_string("/proc/timer_list")?) else {
        return Ok(());
    };

    let possible = fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last = possible.trim().rsplit('-').next().unwrap_or_default();
    for cpu in 0..=last.parse().map_err(io::Error::other)? {
        thread::Builder::new().spawn(move || tick(cpu, period))?;
    }
    Ok(())
}

/// Returns the sleep that ends [`MAX_DELAY`] too late, or `None` if the kernel knows the rate well enough.
fn period(timer_list: &str) -> Option<Duration> {
    let (_, device) = timer_list.split_once("Clock Event Device: lapic\n")?;
    let field = |name| {
        let mut words = device.split_whitespace().skip_while(|word| *word != name);
        words.nth(1)?.parse::<f64>().ok()
    };
    let excess = field("mult:")? / field("shift:")?.exp2() / TRUE_RATE - 1.0;
    (excess > TOLERATED_EXCESS).then(|| MAX_DELAY.div_f64(excess))
}

fn tick(cpu: usize, period: Duration) {
    let mut only = CpuSet::new();
    only.set(cpu);
    loop {
        // A resize may add this CPU, or take it away.
        let is_online = sched_setaffinity(None, &only).is_ok();
        thread::sleep(if is_online {
            period
        } else {
            OFFLINE_POLL_INTERVAL
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rate_that_is_too_high_needs_ticks() {
        let period = |device: &str, mult: u32, shift: u32| {
            let list = format!("Clock Event Device: {device}\n mult:   {mult}\n shift:  {shift}\n");
            period(&list).map(|period| period.as_micros())
        };
        assert_eq!(period("lapic", 1 << 28, 32), None);
        assert_eq!(period("lapic", 1 << 27, 32), None);
        assert_eq!(period("lapic", 1 << 29, 32), Some(50_000));
        assert_eq!(period("lapic", 11 << 27, 31), Some(5_000));
        assert_eq!(period("lapic-deadline", 1 << 31, 32), None);
    }
}
