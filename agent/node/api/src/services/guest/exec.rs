//! Runs programs in guests.
//!
//! A program with a key continues when the connection to its caller breaks, so that the caller can continue the call,
//! also through another agent.

use bytes::{Bytes, BytesMut};
use domain::StepId;
use futures::{StreamExt as _, stream};
use guest::channel::{
    link::Stream,
    message::{self, FromProgram, Received, ToProgram, program, request},
    mux::Broken,
};
use proto::{
    rpc::Answers,
    v1::{
        ExecContinue, ExecEnd, ExecReceived, ExecRequest, ExecResponse, ExecStart, TerminalSize,
        exec_end, exec_request::Part as In, exec_response::Part as Out,
    },
};
use tokio::time::{Duration, Instant, sleep};
use tonic::{Status, Streaming};
use vms::guest::{AtRest, Contact, Guest, GuestUnreachable};

use super::{access::Guests, exec_qemu};
use crate::{
    calls::{cluster_access::Found, steps},
    errors::{ApiError, invalid},
};

/// The reason for the end of a stream whose caller has disconnected.
const GONE: &str = "the connection to the caller broke";
/// Maximum size of one input message, bytes.
const MAX_INPUT: usize = 64 << 10;
/// Extra time for a guest to report that a program reached its time limit.
const LATE: Duration = Duration::from_secs(5);
/// Input that is read ahead of the program, bytes.
/// Callers with a key send at most this much that was not reported as taken.
const AHEAD: usize = 3 << 20;
/// Callers learn of [`AHEAD`] once a program has taken this many bytes. Until then they keep to 1 MiB.
const MUCH_INPUT: u64 = 1 << 20;
/// Minimum length of a program's key, bytes. Whoever knows the key can continue the call.
const SHORTEST_KEY: usize = 16;
/// Maximum length of a program's key, bytes.
const MAX_KEY: usize = 64;
/// Maximum length of a user name that is sent to a guest, bytes. Linux's own tools create names of at most 32.
const MAX_USER: usize = 256;

/// The first message of a call.
#[derive(Debug, Clone)]
pub(super) enum First {
    /// Starts a program.
    Start(ExecStart),
    /// Continues an earlier call.
    Continue(ExecContinue),
}

impl First {
    /// Checks the first message.
    pub fn new(first: ExecRequest) -> Result<Self, ApiError> {
        let first = match first.part {
            Some(In::Start(start)) => {
                check(&start)?;
                Self::Start(start)
            }
            Some(In::Continue(continuation)) if continuation.key.is_empty() => {
                return Err(invalid("key", "is missing"));
            }
            Some(In::Continue(continuation)) => Self::Continue(continuation),
            _ => {
                return Err(invalid(
                    "start",
                    "the first message must name the VM and the program",
                ));
            }
        };

        match first.key().len() {
            0 | SHORTEST_KEY..=MAX_KEY => Ok(first),
            _ => Err(invalid("key", "must have 16 to 64 bytes")),
        }
    }

    /// The name or id of the VM.
    pub fn vm(&self) -> &str {
        match self {
            Self::Start(start) => &start.vm,
            Self::Continue(continuation) => &continuation.vm,
        }
    }

    /// Describes the program for the VM's history.
    pub fn step(&self) -> String {
        match self {
            Self::Start(start) => guest::steps::of_program(&start.argv, &start.env),
            Self::Continue(continuation) => continuation.step.clone(),
        }
    }

    /// Identifies the program's step. Without a key, each result is a new one.
    pub fn step_id(&self) -> StepId {
        let key = self.key();
        if key.is_empty() {
            steps::new_id()
        } else {
            steps::id_of_key(&key)
        }
    }

    /// True if the call only ends the program.
    pub fn aborts(&self) -> bool {
        matches!(self, Self::Continue(continuation) if continuation.abort)
    }

    /// The key of the program; empty if it has none.
    pub fn key(&self) -> Bytes {
        match self {
            Self::Start(start) => start.key.clone(),
            Self::Continue(continuation) => continuation.key.clone(),
        }
    }

    /// The time limit of a program that starts. 0 means none.
    pub fn limit_ms(&self) -> u64 {
        match self {
            Self::Start(start) => start.timeout_ms,
            Self::Continue(_) => 0,
        }
    }

    /// The guest's request, for a program whose caller cannot continue it.
    pub fn without_key(&self) -> Option<request::What> {
        match self {
            Self::Start(start) if start.key.is_empty() => {
                Some(request::What::Exec(exec(start.clone())))
            }
            _ => None,
        }
    }

    /// Returns the message for the VM's node, which names the VM by its id.
    pub fn for_node(self, vm: String) -> ExecRequest {
        let part = match self {
            Self::Start(start) => In::Start(ExecStart { vm, ..start }),
            Self::Continue(continuation) => In::Continue(ExecContinue { vm, ..continuation }),
        };
        ExecRequest { part: Some(part) }
    }
}

fn check(start: &ExecStart) -> Result<(), ApiError> {
    if start.argv.first().is_none_or(|name| name.is_empty()) {
        return Err(invalid("argv", "must begin with the name of a program"));
    }
    if start
        .argv
        .iter()
        .chain(&start.env)
        .any(|text| text.contains(&0))
    {
        return Err(invalid("argv", "must not contain a zero byte"));
    }
    if start.user.len() > MAX_USER || start.user.chars().any(char::is_control) {
        return Err(invalid("user", "is not a valid user name"));
    }
    Ok(())
}

/// Who has made a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    Client,
    /// A node that forwards a client's call. Its requests also end when it shuts down, so it marks the end of the
    /// program's input explicitly: see [`with_input_end`].
    Node,
}

/// Appends `InputEnd` to a client's requests, unless they break off. For forwarding to the VM's node.
pub(super) fn with_input_end(
    inputs: Streaming<ExecRequest>,
) -> impl futures::Stream<Item = Result<ExecRequest, Status>> + Unpin {
    let part = Some(In::InputEnd(true));
    inputs.chain(stream::iter([Ok(ExecRequest { part })]))
}

/// Runs a program in a VM on this node, or continues the call of one.
pub(super) async fn open(
    guests: &Guests,
    found: &Found,
    first: First,
    step: StepId,
    inputs: Streaming<ExecRequest>,
    caller: Caller,
    deadline: Instant,
) -> Result<Answers<ExecResponse>, ApiError> {
    let guest = match first {
        First::Start(_) => super::access::prepared_guest(guests, found, deadline).await,
        First::Continue(_) => super::access::guest(guests, found, deadline).await,
    };
    // After a restart of the agent, the caller is earlier than the guest.
    let guest = guest.map_err(|error| match (&first, error) {
        (
            First::Continue(_),
            ApiError::Guest {
                problem: GuestUnreachable::Silent | GuestUnreachable::AtRest(AtRest::Starting),
                ..
            },
        ) => found.unheard(GuestUnreachable::NotYet),
        (_, error) => error,
    });

    let has_key = !first.key().is_empty();
    let (request, limit) = match first {
        First::Start(start) => {
            let guest = guest.as_ref().map(Guest::contact);
            if let Ok(Contact::Qemu(qemu)) = guest {
                return Ok(exec_qemu::open(guests, found, qemu, start, inputs));
            }
            let limit = start.timeout_ms;
            (
                super::access::request_of(request::What::Exec(exec(start)), Some(step)),
                limit,
            )
        }
        First::Continue(continuation) => {
            let continuation = message::Continue {
                key: continuation.key.to_vec(),
                received: received(continuation.received.unwrap_or_default()),
                abort: continuation.abort,
            };
            // The guest enforces the time limit that the program was started with.
            (request::What::Continue(continuation).into(), 0)
        }
    };

    let stream = guest?
        .open(request)
        .map_err(|problem| found.unheard(problem))?;
    // A program with a key outlives the forwarding node's call, and its input must stay open for the next one.
    let inputs = if has_key && caller == Caller::Node {
        inputs.chain(stream::pending()).boxed()
    } else {
        inputs.boxed()
    };

    Ok(serve(
        guests,
        found,
        Call { stream, has_key },
        inputs,
        limit,
    ))
}

/// Connects a call to its program, whose time limit is `limit` milliseconds.
pub(super) fn serve(
    guests: &Guests,
    found: &Found,
    mut call: Call,
    inputs: Inputs,
    limit: u64,
) -> Answers<ExecResponse> {
    super::access::attended(guests, found, |answers| async move {
        let attended = tokio::select! {
            attended = attend(&call.stream, inputs, &answers) => attended,
            () = overdue(limit) => return Err(GuestUnreachable::Late),
        };
        if !matches!(attended, Err(Broken::Lost(_))) {
            call.finish();
        }
        Ok(attended?)
    })
}

/// The stream of a program.
pub(super) struct Call {
    pub stream: Stream,
    pub has_key: bool,
}

impl Call {
    /// The program has ended, or is to be ended.
    fn finish(&mut self) {
        self.has_key = false;
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // Without this, the guest would end the program.
        if self.has_key {
            self.stream.lose(GONE);
        }
    }
}

fn exec(start: ExecStart) -> message::Exec {
    message::Exec {
        argv: start.argv.iter().map(|part| part.to_vec()).collect(),
        env: start.env.iter().map(|part| part.to_vec()).collect(),
        cwd: start.cwd.to_vec(),
        user: start.user,
        terminal: start.terminal.map(size),
        timeout_ms: start.timeout_ms,
        input: start.input,
        key: start.key.to_vec(),
        like_sshd: start.like_sshd,
        needs_hooks: start.needs_hooks,
    }
}

fn received(received: ExecReceived) -> Received {
    Received {
        output: received.output,
        errors: received.errors,
    }
}

/// The guest enforces the time limit. Returns if the guest has failed to do so.
async fn overdue(limit_ms: u64) {
    if limit_ms == 0 {
        return std::future::pending().await;
    }
    sleep(Duration::from_millis(limit_ms).saturating_add(LATE)).await;
}

fn size(size: TerminalSize) -> message::Size {
    message::Size {
        rows: size.rows,
        columns: size.columns,
    }
}

type Inputs = stream::BoxStream<'static, Result<ExecRequest, Status>>;
type Answer = super::access::Answer<ExecResponse>;

/// Forwards a program's input and output until the program has ended.
async fn attend(stream: &Stream, inputs: Inputs, answers: &Answer) -> Result<(), Broken> {
    let outputs = async {
        let ((), (), reported) = tokio::try_join!(
            output(stream, 1, Out::Output, answers),
            output(stream, 2, Out::Errors, answers),
            messages(stream, answers)
        )?;
        Ok(reported)
    };
    let reported = tokio::select! {
        reported = outputs => reported?,
        // `input` returns only if the caller is gone or sent invalid data.
        broken = input(stream, inputs) => return broken,
    };

    let last = ExecResponse {
        part: Some(Out::End(end(reported))),
    };
    // The caller may have disconnected.
    let _gone = answers.send(Ok(last)).await;
    stream.close();
    Ok(())
}

fn end(reported: FromProgram) -> ExecEnd {
    ExecEnd {
        took_us: reported.took_us,
        output_incomplete: reported.output_incomplete,
        refused: Vec::new(),
        how: reported.end.map(|end| match end {
            program::End::Code(code) => exec_end::How::Code(code),
            program::End::Signal(signal) => exec_end::How::Signal(signal),
            program::End::TimedOut(_) => exec_end::How::TimedOut(true),
            program::End::NotStarted(why) => exec_end::How::NotStarted(why),
        }),
    }
}

/// Forwards the guest's messages. Returns the last one, which reports the end of the program.
async fn messages(stream: &Stream, answers: &Answer) -> Result<FromProgram, Broken> {
    let mut window = Some(Out::InputWindow(AHEAD as u32));
    loop {
        let reported = stream.hear::<FromProgram>().await?.ok_or_else(|| {
            Broken::Failed("the guest's agent did not report how the program ended".to_owned())
        })?;
        let window = window.take_if(|_| reported.input_taken > Some(MUCH_INPUT));
        let part = match reported.input_taken {
            None => return Ok(reported),
            Some(_) if reported.end.is_some() => Out::Exited(end(reported)),
            Some(taken) => Out::InputTaken(taken),
        };
        for part in std::iter::once(part).chain(window) {
            let answer = ExecResponse { part: Some(part) };
            if answers.send(Ok(answer)).await.is_err() {
                return Err(Broken::Lost(GONE.to_owned()));
            }
        }
    }
}

async fn output(
    stream: &Stream,
    lane: u8,
    part: fn(Bytes) -> Out,
    answers: &Answer,
) -> Result<(), Broken> {
    while let Some(bytes) = stream.take(lane).await? {
        let answer = ExecResponse {
            part: Some(part(bytes)),
        };
        if answers.send(Ok(answer)).await.is_err() {
            return Err(Broken::Lost(GONE.to_owned()));
        }
    }
    Ok(())
}

/// Forwards the caller's input to the program. Returns when the caller disconnects, or sends invalid data.
///
/// Reads ahead of the program, because other messages follow the input: a program may wait until its caller has
/// reported the output.
async fn input(stream: &Stream, mut inputs: Inputs) -> Result<(), Broken> {
    let mut buffer = BytesMut::new();
    let mut next = None;
    let mut ended = false;
    loop {
        if next.is_none() && !buffer.is_empty() {
            let piece = buffer.len().min(MAX_INPUT);
            next = Some(buffer.split_to(piece).freeze());
        }
        if ended && next.is_none() {
            stream.end(0);
        }

        let request = tokio::select! {
            request = inputs.next(), if buffer.len() < AHEAD => request.transpose(),
            // Ignore an error: a program may close its input and continue to run.
            _sent = stream.send(0, next.clone().unwrap_or_default()), if next.is_some() => {
                next = None;
                continue;
            }
        };
        let part = match request {
            Ok(Some(request)) => request.part,
            // The end of the requests does not end the call: the program's output must still arrive.
            Ok(None) => {
                for bytes in [next.take(), Some(buffer.freeze())].into_iter().flatten() {
                    drop(stream.send(0, bytes).await);
                }
                stream.end(0);
                return std::future::pending().await;
            }
            Err(_) => return Err(Broken::Lost(GONE.to_owned())),
        };

        let control = match part {
            Some(In::Input(bytes)) if bytes.len() > MAX_INPUT => {
                return Err(Broken::Failed(
                    "an input message is larger than 64 KiB".to_owned(),
                ));
            }
            Some(In::Input(bytes)) => {
                buffer.extend_from_slice(&bytes);
                continue;
            }
            Some(In::InputEnd(_)) => {
                ended = true;
                continue;
            }
            Some(In::Size(new)) => ToProgram {
                size: Some(size(new)),
                ..ToProgram::default()
            },
            Some(In::Signal(signal)) => ToProgram {
                signal,
                ..ToProgram::default()
            },
            Some(In::Received(counts)) => ToProgram {
                received: Some(received(counts)),
                ..ToProgram::default()
            },
            Some(In::Start(_) | In::Continue(_)) => {
                return Err(Broken::Failed(
                    "a call can start only one program".to_owned(),
                ));
            }
            // The part is of a kind that only newer clients know.
            None => continue,
        };
        drop(stream.tell(&control).await);
    }
}
