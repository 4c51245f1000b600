//! The agent's log: written to standard error, as text or as JSON.
//!
//! The reader of that stream can stall, so only a thread of its own writes to it. Lines that do not fit into that
//! thread's queue are dropped and counted.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    collections::VecDeque,
    io::{self, IsTerminal as _, Write, stderr},
    sync::Arc,
    thread,
    time::Duration,
};

use common::{
    cluster::{Cluster, findings::Topic},
    options::LogFormat,
};
use os::ticks::{IDLE_TICK, next_tick};
use parking_lot::{Condvar, Mutex};
use tracing_subscriber::{EnvFilter, filter::LevelFilter, fmt, prelude::*};

const DEFAULT_FILTER: &str = "info,openraft=off";
/// The queue takes no more lines once it has this size.
const QUEUE_BYTES: usize = 4 << 20;
/// How long the agent's end waits for the log's reader.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The lines on their way to standard error.
#[derive(Default)]
pub(super) struct Log {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    bytes: usize,
    /// The lost lines that the log does not mention yet.
    dropped: u64,
}

impl Log {
    /// Starts logging. The environment variable `RUST_LOG` selects what is logged.
    pub(super) fn start(format: LogFormat) -> io::Result<Arc<Self>> {
        let log = Arc::<Self>::default();
        let writer = Arc::clone(&log);
        thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || {
                loop {
                    if let Some(lines) = writer.write_next(&mut stderr()) {
                        tracing::error!(
                            lines,
                            "log lines were dropped, because they could not be written in time"
                        );
                    }
                }
            })?;

        let setting = std::env::var_os(EnvFilter::DEFAULT_ENV).unwrap_or_default();
        let (filter, complaint) = filter(&setting.to_string_lossy());
        let registry = tracing_subscriber::registry().with(filter);
        let layer = fmt::layer()
            .log_internal_errors(false)
            .with_writer(Arc::clone(&log));
        match format {
            LogFormat::Text => registry
                .with(layer.with_ansi(stderr().is_terminal()))
                .init(),
            LogFormat::Json => registry.with(layer.json()).init(),
        }
        if let Some(complaint) = complaint {
            tracing::error!(
                "RUST_LOG: {complaint}; the levels are off, error, warn, info, debug and trace"
            );
        }

        Arc::clone(&log).record_panics();
        Ok(log)
    }

    /// Replaces the default hook, in which a task that has panicked would hang instead of ending the agent.
    fn record_panics(self: Arc<Self>) {
        std::panic::set_hook(Box::new(move |panic| {
            let thread = thread::current();
            let name = thread.name().unwrap_or("<unnamed>");
            self.push(format!("thread '{name}' {panic}\n").as_bytes());
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                self.push(backtrace.to_string().as_bytes());
            }
            self.drain();
        }));
    }

    fn push(&self, line: &[u8]) {
        let mut queue = self.queue.lock();
        if queue.bytes >= QUEUE_BYTES {
            queue.dropped += 1;
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line.to_vec());
        self.changed.notify_all();
    }

    /// Waits for a line, and writes it. Returns the number of dropped lines once the output has caught up.
    fn write_next(&self, output: &mut impl Write) -> Option<u64> {
        let mut queue = self.queue.lock();
        self.changed
            .wait_while(&mut queue, |queue| queue.lines.is_empty());
        let line = queue.lines.pop_front()?;
        drop(queue);

        let is_written = output.write_all(&line).is_ok();

        let mut queue = self.queue.lock();
        queue.bytes -= line.len();
        queue.dropped += u64::from(!is_written);
        self.changed.notify_all();
        let has_caught_up = is_written && queue.bytes < QUEUE_BYTES / 2;
        (has_caught_up && queue.dropped > 0).then(|| std::mem::take(&mut queue.dropped))
    }

    /// Waits until all lines are written. Returns false if the reader has stalled.
    pub(super) fn drain(&self) -> bool {
        let mut queue = self.queue.lock();
        self.changed
            .wait_while_for(&mut queue, |queue| queue.bytes > 0, DRAIN_TIMEOUT);
        queue.bytes == 0
    }

    /// Lists the loss of lines in `status` while the log itself cannot report it. Never returns.
    pub(super) async fn report_losses(&self, cluster: &Cluster) -> std::convert::Infallible {
        loop {
            next_tick(IDLE_TICK).await;
            let dropped = self.queue.lock().dropped;
            let problem = (dropped > 0).then(|| format!(
                "node {} has dropped {dropped} log lines: check the program or the disk that takes its agent's log",
                cluster.identity.name
            ));
            cluster.findings.set_problem(Topic::Log, problem);
        }
    }
}

/// The subscriber passes each line in one call.
impl Write for &Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the filter for a value of `RUST_LOG`, and what is wrong with that value.
fn filter(setting: &str) -> (EnvFilter, Option<String>) {
    let setting = setting.trim();
    if setting.is_empty() {
        return (EnvFilter::new(DEFAULT_FILTER), None);
    }

    // Any other word than a level names a module, so a misspelled level would silence the log.
    let word = setting
        .split(',')
        .find(|part| !part.contains(['=', ':', '[']) && part.parse::<LevelFilter>().is_err());
    match (EnvFilter::try_new(setting), word) {
        (Ok(filter), None) => (filter, None),
        (Ok(_), Some(word)) => (
            EnvFilter::new(format!("{DEFAULT_FILTER},{setting}")),
            Some(format!(
                "{word:?} is no level, so it selects a module in addition to the default"
            )),
        ),
        (Err(error), _) => (
            EnvFilter::new(DEFAULT_FILTER),
            Some(format!("{setting:?} is ignored: {error}")),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_queue_are_dropped_and_reported_once() {
        let log = Log::default();
        for number in 0..7 {
            log.push(&vec![number; QUEUE_BYTES / 4]);
        }
        let mut output = Vec::new();
        let reports = Vec::from_iter((0..4).filter_map(|_| log.write_next(&mut output)));
        assert_eq!(reports, [3]);
        output.dedup();
        assert_eq!(output, [0, 1, 2, 3]);
        assert!(log.drain());
    }

    #[test]
    fn no_mistake_silences_the_log() {
        for (setting, level, is_wrong) in [
            ("", "info", false),
            ("warn", "warn", false),
            ("warning", "info", true),
            ("agent=loud", "info", true),
        ] {
            let (filter, complaint) = filter(setting);
            assert!(
                filter.to_string().split(',').any(|part| part == level),
                "{filter}"
            );
            assert_eq!(complaint.is_some(), is_wrong, "{setting}");
        }
    }
}
