//! Passes input and output between a [`Peer`] and a program in a guest. When a connection breaks,
//! because an agent restarts or the VM moves, the program continues, and so does the call.

use std::{collections::BTreeSet, io, time::Duration};

use bytes::Bytes;
use client::{
    exec::{BY_SIGNAL, Opened, open, resume},
    failure::{Failure, FailureKind},
    reach::{Reach, broken},
};
use guest::channel::replay::Replay;
use guest::channel::resumable::RESUME_TIMEOUT;
use proto::v1::{
    ExecContinue, ExecEnd, ExecReceived, ExecRequest, ExecResponse, ExecStart, Reason,
    TerminalSize, exec_request::Part as In, exec_response::Part as Out,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use ulid::Ulid;

use crate::signals::Ending;

/// The largest piece of input, bytes: the limit of agents.
pub const PIECE: usize = 64 << 10;
/// Standard input is not read while this much of it has not arrived in the guest, unless the agent allows more, bytes.
const INPUT_WINDOW: usize = 1 << 20;
/// The guest is told of received output after this many bytes.
const REPORT: u64 = 64 << 10;
/// While the peer has buffered this many bytes, the guest is not told of received output, and so stops by itself.
pub const CONGESTED: usize = 256 << 10;
/// Answers are not read beyond this, which only an old or hostile guest reaches. They also report on the input.
const MAX_QUEUED: usize = 8 << 20;
/// Time after which a guest that reports input has done so for the first time.
const REPORTS: Duration = Duration::from_secs(5);
/// Pause between two tries.
const PAUSE: Duration = Duration::from_millis(500);
/// How long to wait for the program to be ended.
const ABORT: Duration = Duration::from_secs(5);

/// The user's side of a program: this command's standard streams, or a session of SSH.
pub trait Peer {
    /// Waits for what the user does next. Without `takes_input`, leaves input unread. Safe to cancel.
    async fn next(&mut self, takes_input: bool) -> Result<PeerEvent, Failure>;
    async fn write_output(&mut self, bytes: Bytes) -> io::Result<()>;
    async fn write_errors(&mut self, bytes: Bytes) -> io::Result<()>;
    /// Whether a person reads the errors.
    fn has_terminal(&self) -> bool;

    /// Number of bytes that the peer has buffered. [`PeerEvent::Drained`] follows when it falls below [`CONGESTED`].
    fn queued(&self) -> usize {
        0
    }
    /// The program has exited, but its output continues.
    fn note_exit(&mut self, _end: ExecEnd) {}
}

pub enum PeerEvent {
    /// At most [`PIECE`] bytes.
    Input(Bytes),
    InputEnd,
    Resized(TerminalSize),
    /// A signal for the program, by its number.
    Signal(u32),
    Drained,
}

/// The call of one program.
pub struct Talk<'a, P> {
    reach: &'a Reach,
    peer: &'a mut P,
    vm: String,
    key: Bytes,

    /// Describes the program for the VM's history.
    step: String,
    has_input_ended: bool,
    /// Input that the guest may not have.
    input: Replay,
    /// Whether the end of the input must be sent after it.
    tells_input_end: bool,
    /// The terminal's size, if the program has one.
    size: Option<TerminalSize>,
    tells_size: bool,
    /// Signals that are not sent yet.
    signals: BTreeSet<u32>,
    received: ExecReceived,
    /// The state of `received` that the guest was told last.
    reported: ExecReceived,
    /// When the program was started.
    begun: Instant,
    /// Whether the guest can continue the call. Its first report says so.
    can_resume: bool,
    input_window: usize,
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

impl<'a, P: Peer> Talk<'a, P> {
    /// Starts a program that can be continued.
    pub async fn start(
        reach: &'a Reach,
        peer: &'a mut P,
        mut start: ExecStart,
    ) -> Result<(Self, Opened), Failure> {
        // 80 of the 128 bits are random.
        start.key = Ulid::generate().to_bytes().to_vec().into();
        let mut talk = Self {
            reach,
            peer,
            vm: start.vm.clone(),
            key: start.key.clone(),
            step: guest::steps::of_program(&start.argv, &start.env),
            has_input_ended: !start.input,
            input: Replay::default(),
            tells_input_end: false,
            size: start.terminal,
            tells_size: false,
            signals: BTreeSet::new(),
            received: ExecReceived::default(),
            reported: ExecReceived::default(),
            begun: Instant::now(),
            can_resume: false,
            input_window: INPUT_WINDOW,
            ending: Ending::new()?,
        };

        // The answer can take long, because a new fork first runs its hooks.
        let opened = tokio::select! {
            opened = open(reach, start) => opened,
            signal = talk.ending.next() => {
                talk.abort().await;
                return Err(by_signal(signal));
            }
        };
        let opened = opened.map_err(|failure| match failure.kind {
            FailureKind::TimedOut => {
                failure.and("if the VM is a new fork, its hooks may still be running")
            }
            _ => failure,
        })?;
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
            self.input_window = INPUT_WINDOW;
            opened = self.resume(lost).await?;
        }
    }

    /// Serves one connection. Returns how the program ended.
    async fn attend(&mut self, (requests, mut answers): Opened) -> Result<ExecEnd, Cut> {
        loop {
            let has_part = self.has_part();
            let is_unreported = self.is_unreported();
            let takes_answers = self.peer.queued() < MAX_QUEUED;
            tokio::select! {
                answer = answers.message(), if takes_answers => {
                    if let Some(end) = self.receive(answer.map_err(cut_by)?).await? {
                        return Ok(end);
                    }
                }
                // If the call has ended, `answers` has the reason.
                Ok(room) = requests.reserve(), if has_part => {
                    if let Some(part) = self.next_part() {
                        room.send(ExecRequest { part: Some(part) });
                    }
                }
                event = self.peer.next(self.input.kept() < self.input_window) => self.note(event?),
                () = sleep_until(self.begun + REPORTS), if is_unreported => {
                    // The guest agent of an old image or snapshot does not report input.
                    self.input.free_sent();
                }
                signal = self.ending.next() => return Err(by_signal(signal).into()),
            }
        }
    }

    fn note(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Input(bytes) => self.input.push(&bytes),
            PeerEvent::InputEnd => {
                self.has_input_ended = true;
                self.tells_input_end = true;
            }
            PeerEvent::Resized(size) => {
                self.size = Some(size);
                self.tells_size = true;
            }
            PeerEvent::Signal(signal) => {
                self.signals.insert(signal);
            }
            PeerEvent::Drained => {}
        }
    }

    /// Handles the next answer of the call. Returns the program's end, if the answer has it.
    async fn receive(&mut self, answer: Option<ExecResponse>) -> Result<Option<ExecEnd>, Cut> {
        let Some(ExecResponse { part }) = answer else {
            return Err(Cut::Lost(Failure::refused(
                "the agent ended the call without saying how the program ended",
                "",
            )));
        };

        match part {
            Some(Out::Output(bytes)) => {
                self.received.output += bytes.len() as u64;
                self.peer.write_output(bytes).await?;
            }
            Some(Out::Errors(bytes)) => {
                self.received.errors += bytes.len() as u64;
                self.peer.write_errors(bytes).await?;
            }
            Some(Out::InputTaken(taken)) => {
                self.can_resume = true;
                self.input.free(taken);
            }
            Some(Out::InputWindow(bytes)) => self.input_window = bytes as usize,
            Some(Out::Exited(end)) => self.peer.note_exit(end),
            Some(Out::End(end)) => return Ok(Some(end)),
            // A kind of message from a newer agent.
            None => {}
        }
        Ok(None)
    }

    /// Returns whether the input waits for the guest's first report.
    fn is_unreported(&self) -> bool {
        !self.can_resume && self.input.kept() >= INPUT_WINDOW && !self.input.has_next()
    }

    /// Returns whether output must be reported to the guest.
    fn owes_report(&self) -> bool {
        self.can_resume && self.unreported_output() >= REPORT && self.peer.queued() < CONGESTED
    }

    fn unreported_output(&self) -> u64 {
        let ExecReceived { output, errors } = self.received;
        (output - self.reported.output).max(errors - self.reported.errors)
    }

    fn has_part(&self) -> bool {
        self.tells_size
            || !self.signals.is_empty()
            || self.owes_report()
            || self.input.has_next()
            || self.tells_input_end
    }

    /// Returns the next message to the guest.
    fn next_part(&mut self) -> Option<In> {
        if std::mem::take(&mut self.tells_size) {
            return self.size.map(In::Size);
        }
        if let Some(signal) = self.signals.pop_first() {
            return Some(In::Signal(signal));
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
            step: self.step.clone(),
            received: Some(self.received),
            abort: false,
        };
        if self.peer.has_terminal() {
            let notice = "\r\nfpagent: the connection broke; reconnecting\r\n";
            self.peer.write_errors(notice.into()).await?;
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
                    self.tells_size = self.size.is_some();
                    self.tells_input_end = self.has_input_ended;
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
            if !is_away || begun.elapsed() > RESUME_TIMEOUT {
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
            step: self.step.clone(),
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

/// Creates the failure for a signal that ended this command.
fn by_signal(signal: i32) -> Failure {
    let code = u8::try_from(BY_SIGNAL + signal).unwrap_or(u8::MAX);
    Failure::new(FailureKind::Guest(code), "", "")
}
