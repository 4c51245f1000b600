//! The signals that end a command.

use std::io;

use client::failure::{Failure, FailureKind};
use portable::sys::signals::is_ignored;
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
        Ok(Self {
            hangup: listen(SignalKind::hangup())?,
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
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

/// Starts to handle a signal, unless it is ignored.
fn listen(kind: SignalKind) -> io::Result<Option<Signal>> {
    if is_ignored(kind.as_raw_value())? {
        return Ok(None);
    }
    signal(kind).map(Some)
}

/// Waits for a signal, and returns its number. Waits forever for one that is not handled.
async fn next(signal: &mut Option<Signal>, kind: SignalKind) -> i32 {
    let Some(signal) = signal else {
        return std::future::pending().await;
    };
    signal.recv().await;
    kind.as_raw_value()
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
