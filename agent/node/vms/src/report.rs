//! Converts the engine's report of a capture to its replicated form.

use std::time::Duration;

use domain::CaptureReport;
use qemu::machine::capture::Report;

/// Converts the engine's report of a capture to its replicated form.
pub fn capture_report(report: &Report) -> CaptureReport {
    CaptureReport {
        pause_us: micros(report.pause),
        agent_pause_us: micros(report.agent_pause),
        ahead_us: micros(report.ahead),
        stop_us: micros(report.stop),
        disk_us: micros(report.disk),
        devices_us: micros(report.devices),
        scan_us: micros(report.scan),
        copy_us: micros(report.copy),
        cont_us: micros(report.cont),
        write_us: micros(report.write),
        rounds: report.rounds,
        ahead_bytes: report.ahead_bytes,
        paused_bytes: report.paused_bytes,
        new_base: report.new_base,
        live: report.live,
        note: report.note.clone(),
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}
