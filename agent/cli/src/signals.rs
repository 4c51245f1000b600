//! The signals that end a command.

use std::{fs, io};

use client::failure::{Failure, FailureKind};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Waits for SIGHUP, SIGINT and SIGTERM. A signal that was ignored when the command started is still
/// ignored, as under `nohup` or in background jobs of a script.
#[derive(Debug)]
pub struct Ending {
    hangup: Option<Signal>,
    interrupt: Option<Signal>,
    terminate: Option<Signal>,
}

impl Ending {
    /// Starts to handle the signals.
    pub fn new() -> io::Result<Self> {
        let ignored = ignored(&fs::read_to_string("/proc/self/status")?);
        let unless_ignored = |kind: SignalKind| match ignored >> (kind.as_raw_value() - 1) & 1 {
            0 => signal(kind).map(Some),
            _ => Ok(None),
        };
        Ok(Self {
            hangup: unless_ignored(SignalKind::hangup())?,
            interrupt: unless_ignored(SignalKind::interrupt())?,
            terminate: unless_ignored(SignalKind::terminate())?,
        })
    }

    /// Returns the number of the next signal.
    pub async fn next(&mut self) -> i32 {
        let next = async |signal: &mut Option<Signal>, kind: SignalKind| match signal {
            Some(signal) => {
                signal.recv().await;
                kind.as_raw_value()
            }
            None => std::future::pending().await,
        };
        tokio::select! {
            number = next(&mut self.hangup, SignalKind::hangup()) => number,
            number = next(&mut self.interrupt, SignalKind::interrupt()) => number,
            number = next(&mut self.terminate, SignalKind::terminate()) => number,
        }
    }
}

/// Returns the mask of ignored signals in the text of `/proc/PID/status`; 0 if it is missing.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or_default()
}

/// Drops `work` at SIGINT or SIGTERM, so that its temporary files are deleted.
pub async fn interruptible<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut ending = Ending::new()?;
    tokio::select! {
        biased;
        signal = ending.next() => {
            let code = u8::try_from(client::exec::BY_SIGNAL + signal).unwrap_or(u8::MAX);
            Err(Failure::new(FailureKind::Guest(code), "interrupted", ""))
        }
        done = work => done,
    }
}

#[cfg(test)]
mod tests {
    use super::ignored;

    #[test]
    fn the_mask_of_ignored_signals_is_read() {
        let status = "Name:\tsh\nSigBlk:\t0000000000000001\nSigIgn:\t0000000000000006\n";
        assert_eq!(ignored(status), 6);
        assert_eq!(ignored("Name:\tsh\n"), 0);
    }
}
