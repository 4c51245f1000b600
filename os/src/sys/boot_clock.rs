//! `CLOCK_BOOTTIME`, read through the C library so that the simulation can replace it.

use std::time::Duration;

/// The time since the host has booted. Nobody can set this clock, and it also counts while the host is suspended.
pub fn uptime() -> Duration {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `now` is valid for writing. The call cannot fail, because every supported kernel has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) };
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}
