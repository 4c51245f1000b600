//! Carries out one session of SSH, as a program in the guest.
//!
//! Input, output and requests such as signals never wait for each other: a program may ignore its input, and a client may
//! read only after it has written everything.
//!
//! A client may write, and close its channel at once. The program still gets that input, and loses its pipes only when it
//! writes, or shortly after the whole connection has ended. A terminal is hung up at once.

use std::io;

use bytes::Bytes;
use client::{
    failure::{Failure, FailureKind},
    reach::Reach,
};
use proto::v1::{ExecEnd, exec_end::How};
use russh::{
    Channel, ChannelMsg, ChannelReadHalf, ChannelWriteHalf, Sig,
    server::{Handle, Msg},
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::program::ProgramBuilder;
use crate::talk::{CONGESTED, PIECE, Peer, PeerEvent, Talk};

/// OpenSSH's exit code for its own errors.
const FAILED: i32 = 255;
/// The number of standard error in a channel.
const ERRORS: u32 = 1;

/// The signals of RFC 4254, with their numbers in Linux.
const SIGNALS: [(i32, &str); 13] = [
    (1, "HUP"),
    (2, "INT"),
    (3, "QUIT"),
    (4, "ILL"),
    (6, "ABRT"),
    (8, "FPE"),
    (9, "KILL"),
    (10, "USR1"),
    (11, "SEGV"),
    (12, "USR2"),
    (13, "PIPE"),
    (14, "ALRM"),
    (15, "TERM"),
];
/// OpenSSH's name for all other signals.
const OTHER_SIGNAL: &str = "SIG@openssh.com";

/// Returns the number of a signal that sshd lets a client send.
pub(super) fn signal_number(signal: &Sig) -> Option<u32> {
    match signal {
        Sig::HUP => Some(1),
        Sig::INT => Some(2),
        Sig::QUIT => Some(3),
        Sig::KILL => Some(9),
        Sig::USR1 => Some(10),
        Sig::Custom(name) if name == "USR2" => Some(12),
        Sig::TERM => Some(15),
        _ => None,
    }
}

/// A session that the client has opened.
pub(super) struct SessionChannel {
    pub channel: Channel<Msg>,
    pub connection: Handle,
    pub program: ProgramBuilder,
    /// Signals and new sizes. In `channel`, they would wait behind unread input.
    pub controls: mpsc::Receiver<PeerEvent>,
    pub closed: CancellationToken,
    /// Cancelled when the server is about to exit.
    pub given_up: CancellationToken,
}

impl SessionChannel {
    /// Runs what the client asks for, and tells it the exit code.
    pub async fn attend(self, reach: &Reach) {
        let (requests, answers) = self.channel.split();
        let (replies, queue) = mpsc::unbounded_channel();
        let queued = watch::Sender::new(0);
        let writer = Writer {
            answers,
            connection: self.connection,
            queued: queued.clone(),
        };
        let client = Client {
            requests,
            unread: Bytes::new(),
            controls: self.controls,
            closed: self.closed.clone(),
            given_up: self.given_up,
            replies,
            queued,
            has_terminal: false,
            has_requests: true,
            has_exited: false,
        };

        let writing = self.closed.run_until_cancelled(writer.send_all(queue));
        let (_client_may_be_gone, ()) = tokio::join!(writing, client.serve(reach, self.program));
    }
}

/// A message to the client.
enum Reply {
    Output(Bytes),
    Errors(Bytes),
    ExitCode(i32),
    ExitSignal(i32),
}

/// The client's side of a session.
struct Client {
    requests: ChannelReadHalf,
    /// The rest of the last data from `requests`, which can be as large as the channel's window.
    unread: Bytes,
    controls: mpsc::Receiver<PeerEvent>,
    closed: CancellationToken,
    given_up: CancellationToken,
    /// Bounded by [`Peer::queued`].
    replies: mpsc::UnboundedSender<Reply>,
    /// Number of bytes in `replies`.
    queued: watch::Sender<usize>,
    has_terminal: bool,
    /// False once `requests` has ended.
    has_requests: bool,
    has_exited: bool,
}

impl Client {
    async fn serve(mut self, reach: &Reach, program: ProgramBuilder) {
        let Err(failure) = self.run(reach, program).await else {
            return;
        };
        if !failure.kind.is_silent() {
            self.queue(Reply::Errors(format!("{}\r\n", failure.line()).into()));
        }
        self.queue(Reply::ExitCode(FAILED));
    }

    async fn run(&mut self, reach: &Reach, mut program: ProgramBuilder) -> Result<(), Failure> {
        let start = loop {
            let request = self.requests.wait().await.ok_or_else(gone)?;
            if let Some(start) = program.add(request) {
                break start;
            }
        };
        self.has_terminal = start.terminal.is_some();

        let (talk, opened) = Talk::start(reach, self, start).await?;
        let end = talk.until_end(opened).await?;
        self.report_exit(end)
    }

    fn report_exit(&mut self, end: ExecEnd) -> Result<(), Failure> {
        let reply = match end.how {
            Some(How::Code(code)) => Reply::ExitCode(code),
            Some(How::Signal(signal)) => Reply::ExitSignal(signal),
            Some(How::NotStarted(why)) => {
                return Err(Failure::refused(format!("cannot start a shell: {why}"), ""));
            }
            Some(How::TimedOut(_)) | None => {
                return Err(Failure::refused(
                    "the agent did not say how the shell ended",
                    "",
                ));
            }
        };
        if !self.has_exited {
            self.has_exited = true;
            self.queue(reply);
        }
        Ok(())
    }

    fn queue(&self, reply: Reply) {
        self.queued.send_modify(|queued| *queued += reply.size());
        // `next` reports that.
        let _client_may_be_gone = self.replies.send(reply);
    }
}

impl Peer for Client {
    async fn next(&mut self, takes_input: bool) -> Result<PeerEvent, Failure> {
        let mut queued = self.queued.subscribe();
        let is_congested = self.queued() >= CONGESTED;
        let ends_at_close = self.has_terminal || self.queued() > 0;

        while !takes_input || self.unread.is_empty() {
            tokio::select! {
                biased;
                Some(event) = self.controls.recv() => return Ok(event),
                request = self.requests.wait(), if takes_input && self.has_requests => match request {
                    Some(ChannelMsg::Data { data }) => self.unread = data,
                    Some(ChannelMsg::Eof) => return Ok(PeerEvent::InputEnd),
                    Some(ChannelMsg::Close) | None => {
                        self.has_requests = false;
                        return Ok(PeerEvent::InputEnd);
                    }
                    Some(_) => {}
                },
                _room = queued.wait_for(|queued| *queued < CONGESTED), if is_congested => return Ok(PeerEvent::Drained),
                () = self.closed.cancelled(), if ends_at_close => return Err(gone()),
                () = self.given_up.cancelled() => return Err(gone()),
            }
        }
        Ok(PeerEvent::Input(
            self.unread.split_to(self.unread.len().min(PIECE)),
        ))
    }

    async fn write_output(&mut self, bytes: Bytes) -> io::Result<()> {
        self.queue(Reply::Output(bytes));
        Ok(())
    }

    async fn write_errors(&mut self, bytes: Bytes) -> io::Result<()> {
        self.queue(Reply::Errors(bytes));
        Ok(())
    }

    fn has_terminal(&self) -> bool {
        self.has_terminal
    }

    fn queued(&self) -> usize {
        *self.queued.borrow()
    }

    fn note_exit(&mut self, end: ExecEnd) {
        let _repeated_at_the_end = self.report_exit(end);
    }
}

fn gone() -> Failure {
    Failure::new(FailureKind::NoReader, "", "")
}

impl Reply {
    fn size(&self) -> usize {
        match self {
            Self::Output(bytes) | Self::Errors(bytes) => bytes.len(),
            Self::ExitCode(_) | Self::ExitSignal(_) => 0,
        }
    }
}

/// Sends replies as the client's window allows.
struct Writer {
    answers: ChannelWriteHalf<Msg>,
    connection: Handle,
    queued: watch::Sender<usize>,
}

impl Writer {
    /// Closes the channel after the last reply.
    async fn send_all(
        &self,
        mut queue: mpsc::UnboundedReceiver<Reply>,
    ) -> Result<(), russh::Error> {
        while let Some(reply) = queue.recv().await {
            let size = reply.size();
            self.send(reply).await?;
            self.queued.send_modify(|queued| *queued -= size);
        }
        self.answers.eof().await?;
        self.answers.close().await
    }

    async fn send(&self, reply: Reply) -> Result<(), russh::Error> {
        match reply {
            Reply::Output(bytes) => self.answers.data_bytes(bytes).await,
            Reply::Errors(bytes) => self.answers.extended_data_bytes(ERRORS, bytes).await,
            Reply::ExitCode(code) => self.answers.exit_status(code.cast_unsigned()).await,
            Reply::ExitSignal(signal) => {
                let known = SIGNALS.iter().find(|(number, _)| *number == signal);
                let name = Sig::Custom(known.map_or(OTHER_SIGNAL, |(_, name)| name).to_owned());
                let sent = self.connection.exit_signal_request(
                    self.answers.id(),
                    name,
                    false,
                    String::new(),
                    String::new(),
                );
                sent.await.map_err(|()| russh::Error::SendError)
            }
        }
    }
}
