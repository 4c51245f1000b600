//! Passes input and output between this command and a program in a guest. When a connection breaks,
//! because an agent restarts or the VM moves, the program continues, and so does the call.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use bytes::Bytes;
use client::{
    exec::{BY_SIGNAL, Opened, open, resume},
    failure::{Failure, FailureKind},
    reach::{Reach, broken},
};
use guest::channel::replay::Replay;
use proto::v1::{
    ExecContinue, ExecEnd, ExecReceived, ExecRequest, ExecResponse, ExecStart, Reason,
    TerminalSize, exec_request::Part as In, exec_response::Part as Out,
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{signals::Ending, terminal};

/// The largest piece of input, bytes: the limit of agents.
const PIECE: usize = 64 << 10;
/// Standard input is not read while this much of it has not arrived in the guest, bytes.
const MAX_INPUT: usize = 1 << 20;
/// The guest is told of received output after this many bytes.
const REPORT: u64 = 64 << 10;
/// Time after which a guest that reports input has done so for the first time.
const REPORTS: Duration = Duration::from_secs(5);
/// How long to try to continue a call. A guest waits as long for its host's agent.
const RESTART: Duration = Duration::from_secs(120);
/// Pause between two tries.
const PAUSE: Duration = Duration::from_millis(500);
/// How long to wait for the program to be ended.
const ABORT: Duration = Duration::from_secs(5);

/// The call of one program.
pub(super) struct Talk<'a> {
    reach: &'a Reach,
    vm: String,
    key: Bytes,
    /// Standard input, until its end.
    keys: Option<mpsc::Receiver<io::Result<Vec<u8>>>>,
    /// Input that the guest may not have.
    input: Replay,
    /// Whether the end of the input must be sent after it.
    tells_input_end: bool,
    /// Changes of the terminal's size; none without a terminal.
    resized: Option<Signal>,
    tells_size: bool,
    received: ExecReceived,
    /// The state of `received` that the guest was told last.
    reported: ExecReceived,
    /// When the program was started.
    begun: Instant,
    /// Whether the guest can continue the call. Its first report says so.
    can_resume: bool,
    ending: Ending,
}

/// Why a connection ended before the program did.
enum Cut {
    /// The connection broke. The program may still run.
    Lost(Failure),
    /// This command ends.
    Ends(Failure),
}

impl<E: Into<Failure>> From<E> for Cut {
    fn from(error: E) -> Self {
        Self::Ends(error.into())
    }
}

impl<'a> Talk<'a> {
    /// Starts a program.
    pub async fn start(reach: &'a Reach, start: ExecStart) -> Result<(Self, Opened), Failure> {
        let ending = Ending::new()?;
        let resized = start.terminal.map(|_| signal(SignalKind::window_change()));
        let mut talk = Self {
            reach,
            vm: start.vm.clone(),
            key: start.key.clone(),
            keys: None,
            input: Replay::default(),
            tells_input_end: false,
            resized: resized.transpose()?,
            tells_size: false,
            received: ExecReceived::default(),
            reported: ExecReceived::default(),
            begun: Instant::now(),
            can_resume: false,
            ending,
        };
        let reads_input = start.input;
        let opened = open(reach, start).await?;
        talk.keys = reads_input.then(terminal::input);
        Ok((talk, opened))
    }

    /// Passes input and output on until the program has ended.
    pub async fn until_end(mut self, mut opened: Opened) -> Result<ExecEnd, Failure> {
        loop {
            let lost = match self.attend(opened).await {
                Ok(end) => return Ok(end),
                Err(Cut::Ends(failure)) => {
                    self.abort().await;
                    return Err(failure);
                }
                Err(Cut::Lost(failure)) => failure,
            };
            opened = self.resume(lost).await?;
        }
    }

    /// Serves one connection. Returns how the program ended.
    async fn attend(&mut self, (requests, mut answers): Opened) -> Result<ExecEnd, Cut> {
        loop {
            let has_part = self.has_part();
            tokio::select! {
                answer = answers.message() => {
                    if let Some(end) = self.receive(answer.map_err(cut_by)?)? {
                        return Ok(end);
                    }
                }
                // If the call has ended, `answers` has the reason.
                Ok(room) = requests.reserve(), if has_part => {
                    if let Some(part) = self.next_part() {
                        room.send(ExecRequest { part: Some(part) });
                    }
                }
                key = next(&mut self.keys), if self.input.kept() < MAX_INPUT => match key.transpose()? {
                    Some(bytes) => self.input.push(&bytes),
                    None => {
                        self.keys = None;
                        self.tells_input_end = true;
                    }
                },
                () = sleep_until(self.begun + REPORTS), if self.is_unreported() => {
                    // The agent is of an earlier version, which does not report input.
                    self.input.free_sent();
                }
                () = changed(&mut self.resized) => self.tells_size = true,
                signal = self.ending.next() => return Err(by_signal(signal).into()),
            }
        }
    }

    /// Handles the next answer of the call. Returns the program's end, if the answer has it.
    fn receive(&mut self, answer: Option<ExecResponse>) -> Result<Option<ExecEnd>, Cut> {
        let Some(ExecResponse { part }) = answer else {
            return Err(Cut::Lost(Failure::refused(
                "the agent ended the call without saying how the program ended",
                "",
            )));
        };

        match part {
            Some(Out::Output(bytes)) => {
                io::stdout().write_all(&bytes)?;
                io::stdout().flush()?;
                self.received.output += bytes.len() as u64;
            }
            Some(Out::Errors(bytes)) => {
                io::stderr().write_all(&bytes)?;
                self.received.errors += bytes.len() as u64;
            }
            Some(Out::InputTaken(taken)) => {
                self.can_resume = true;
                self.input.free(taken);
            }
            Some(Out::End(end)) => return Ok(Some(end)),
            // A kind of message from a newer agent.
            None => {}
        }
        Ok(None)
    }

    /// Returns whether the input waits for the guest's first report.
    fn is_unreported(&self) -> bool {
        !self.can_resume && self.input.kept() >= MAX_INPUT && !self.input.has_next()
    }

    /// Returns whether output must be reported to the guest.
    fn owes_report(&self) -> bool {
        let ExecReceived { output, errors } = self.received;
        self.can_resume
            && (output - self.reported.output >= REPORT || errors - self.reported.errors >= REPORT)
    }

    fn has_part(&self) -> bool {
        self.tells_size || self.owes_report() || self.input.has_next() || self.tells_input_end
    }

    /// Returns the next message to the guest.
    fn next_part(&mut self) -> Option<In> {
        if std::mem::take(&mut self.tells_size) {
            return Some(In::Size(size()));
        }
        if self.owes_report() {
            self.reported = self.received;
            return Some(In::Received(self.received));
        }
        if let Some(bytes) = self.input.take_next(PIECE) {
            return Some(In::Input(bytes));
        }
        std::mem::take(&mut self.tells_input_end).then_some(In::InputEnd(true))
    }

    /// Continues the call on another connection. `lost` is the reason why the last one ended.
    async fn resume(&mut self, lost: Failure) -> Result<Opened, Failure> {
        let begun = Instant::now();
        let request = ExecContinue {
            vm: self.vm.clone(),
            key: self.key.clone(),
            received: Some(self.received),
            abort: false,
        };
        let has_terminal = io::stderr().is_terminal();
        if has_terminal {
            eprint!("\r\nfpagent: the connection broke; reconnecting\r\n");
        }

        loop {
            let continued = tokio::select! {
                continued = resume(self.reach, request.clone()) => continued,
                signal = self.ending.next() => {
                    self.abort().await;
                    return Err(by_signal(signal));
                }
            };
            let failure = match continued {
                Ok((opened, taken)) if self.input.resume(taken) => {
                    self.reported = self.received;
                    self.tells_size = self.resized.is_some();
                    self.tells_input_end = self.keys.is_none();
                    return Ok(opened);
                }
                Ok(_) => {
                    return Err(lost.and("the program cannot be continued: its input is lost"));
                }
                Err(failure) => failure,
            };

            let is_away = failure.reason == Reason::NodeOffline
                || matches!(
                    failure.kind,
                    FailureKind::Unreachable | FailureKind::TimedOut
                );
            if !is_away || begun.elapsed() > RESTART {
                let why = failure.message();
                // For example a revoked certificate, which ended the call and now refuses this one.
                if why == lost.message() {
                    return Err(lost);
                }
                return Err(lost.and(&format!("the program cannot be continued: {why}")));
            }
            sleep(PAUSE).await;
        }
    }

    /// Ends the program. Without this, it would wait for another connection.
    async fn abort(&self) {
        let request = ExecContinue {
            vm: self.vm.clone(),
            key: self.key.clone(),
            received: None,
            abort: true,
        };
        // The call fails, because the program has ended.
        let _ended = timeout(ABORT, resume(self.reach, request)).await;
    }
}

/// Decides whether a call that failed with `status` may be continued.
fn cut_by(status: tonic::Status) -> Cut {
    if std::error::Error::source(&status).is_some() {
        let hint = "the program has been ended, or is being ended";
        return Cut::Lost(broken(&status, hint));
    }

    let failure = Failure::from(status);
    match failure.kind {
        FailureKind::TimedOut => Cut::Ends(failure),
        _ => Cut::Lost(failure),
    }
}

/// Returns the next bytes of standard input, or `None` at its end. Waits forever without an input.
async fn next(
    keys: &mut Option<mpsc::Receiver<io::Result<Vec<u8>>>>,
) -> Option<io::Result<Vec<u8>>> {
    match keys {
        Some(keys) => keys.recv().await,
        None => std::future::pending().await,
    }
}

async fn changed(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => drop(signal.recv().await),
        None => std::future::pending().await,
    }
}

/// Creates the failure for a signal that ended this command.
fn by_signal(signal: i32) -> Failure {
    let code = u8::try_from(BY_SIGNAL + signal).unwrap_or(u8::MAX);
    Failure::new(FailureKind::Guest(code), "", "")
}

pub(super) fn size() -> TerminalSize {
    let (rows, columns) = terminal::size();
    TerminalSize { rows, columns }
}
