//! Statistics of a capture, and the reason for a long pause.

use std::time::Duration;

/// Statistics of a capture.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Time from QEMU's STOP event to its RESUME event. Zero if the guest was paused before and after the capture.
    pub pause: Duration,
    /// Time from sending `stop` until `cont` has returned.
    pub agent_pause: Duration,
    /// Duration of the work before the pause.
    pub ahead: Duration,
    /// Part of the pause: `stop`. After it follow the disk and then the devices; memory is scanned and copied at the
    /// same time. `cont` comes last.
    pub stop: Duration,
    /// Part of the pause: switching the disk to a new overlay.
    pub disk: Duration,
    /// Part of the pause: saving the device state.
    pub devices: Duration,
    /// Part of the pause: scanning memory for written pages.
    pub scan: Duration,
    /// Part of the pause: copying the written pages.
    pub copy: Duration,
    /// Part of the pause: `cont`.
    pub cont: Duration,
    /// Part of the pause if several machines are captured together: waiting for the others.
    pub others: Duration,
    /// Writing the stream, after the pause.
    pub write: Duration,
    /// Number of copy rounds while the guest ran.
    pub rounds: u32,
    /// Bytes copied while the guest ran.
    pub ahead_bytes: u64,
    /// Bytes copied during the pause.
    pub paused_bytes: u64,
    /// Whether a base or a memory layer was created.
    pub new_base: bool,
    /// Whether memory was copied while the guest ran.
    pub live: bool,
    /// For how long the guest was slowed down before the pause, if at all.
    pub throttled: Option<Duration>,
    /// Reason why the pause was too long; empty if it was not.
    pub note: String,
}

/// Returns why the guest was held up for longer than expected. Returns an empty text if it was not.
pub(super) fn explain(report: &Report) -> String {
    const LONG: Duration = Duration::from_millis(12);
    let longest = report.pause.max(report.agent_pause);
    if let Some(throttled) = report.throttled {
        return format!(
            "the guest writes faster than its memory can be copied: it was slowed down for {:.2} s, and {} MiB were left after {} rounds",
            throttled.as_secs_f64(),
            report.paused_bytes >> 20,
            report.rounds
        );
    }
    if longest <= LONG {
        return String::new();
    }
    if !report.live {
        return "memory was copied while the guest was paused".to_owned();
    }
    if report.paused_bytes > 4 << 20 {
        return format!(
            "the guest writes faster than its memory can be copied: {} MiB were left after {} rounds",
            report.paused_bytes >> 20,
            report.rounds
        );
    }
    let steps = [
        ("stopping the guest and flushing its disk", report.stop),
        ("switching the disk to a new overlay", report.disk),
        ("saving the devices", report.devices),
        ("scanning memory", report.scan),
        ("copying memory", report.copy),
        ("capturing the other members of the group", report.others),
        ("resuming the guest", report.cont),
    ];
    steps
        .iter()
        .max_by_key(|(_, time)| *time)
        .map(|(what, time)| {
            format!(
                "{what} took {:.1} ms; is the host busy?",
                time.as_secs_f64() * 1e3
            )
        })
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_pause_is_explained() {
        let long = Duration::from_millis(40);
        let report = Report {
            live: true,
            pause: long,
            disk: long,
            ..Report::default()
        };
        assert!(explain(&report).contains("the disk"));
        assert!(
            explain(&Report {
                pause: long,
                ..Report::default()
            })
            .contains("was paused")
        );
        assert_eq!(
            explain(&Report {
                live: true,
                ..Report::default()
            }),
            ""
        );
    }
}
