//! Converts the engine's report of a capture to its replicated form.

use std::time::Duration;

use domain::CaptureReport;
use qemu::machine::capture::Report;

/// Converts the engine's report of a capture to its replicated form.
pub fn capture_report(report: &Report) -> CaptureReport {
    let us = |time: Duration| time.as_micros() as u64;
    CaptureReport {
        pause_us: us(report.pause),
        agent_pause_us: us(report.agent_pause),
        ahead_us: us(report.ahead),
        stop_us: us(report.stop),
        disk_us: us(report.disk),
        devices_us: us(report.devices),
        scan_us: us(report.scan),
        copy_us: us(report.copy),
        cont_us: us(report.cont),
        write_us: us(report.write),
        rounds: report.rounds,
        ahead_bytes: report.ahead_bytes,
        paused_bytes: report.paused_bytes,
        new_base: report.new_base,
        live: report.live,
        note: report.note.clone(),
    }
}
