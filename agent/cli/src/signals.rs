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
        Ok(Self {
            hangup: listen(SignalKind::hangup(), ignored)?,
            interrupt: listen(SignalKind::interrupt(), ignored)?,
            terminate: listen(SignalKind::terminate(), ignored)?,
        })
    }

    /// Returns the number of the next signal.
    pub async fn next(&mut self) -> i32 {
        tokio::select! {
            number = next(&mut self.hangup, SignalKind::hangup()) => number,
            number = next(&mut self.interrupt, SignalKind::interrupt()) => number,
            number = next(&mut self.terminate, SignalKind::terminate()) => number,
        }
    }
}

/// Starts to handle a signal, unless it is in the mask `ignored`.
fn listen(kind: SignalKind, ignored: u64) -> io::Result<Option<Signal>> {
    match ignored >> (kind.as_raw_value() - 1) & 1 {
        0 => signal(kind).map(Some),
        _ => Ok(None),
    }
}

/// Waits for a signal, and returns its number. Waits forever for one that is not handled.
async fn next(signal: &mut Option<Signal>, kind: SignalKind) -> i32 {
    let Some(signal) = signal else {
        return std::future::pending().await;
    };
    signal.recv().await;
    kind.as_raw_value()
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
