//! Runs programs for the host.
//!
//! A program is ended when the host ends its stream; a session of SSH only loses its pipes or its terminal.
//! If only a connection between the user and this
//! agent breaks, a program that was started with a key continues, and the host can continue the
//! stream: no byte of input or output is lost or repeated. In a fork of the VM the program continues
//! in the child, because it may have requested the fork; its output is discarded there.

mod calls;
mod input;
mod late_output;
mod output;

use std::{
    io,
    os::unix::process::ExitStatusExt as _,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use fp_guest::channel::{
    link::Stream,
    message::{
        Continue, Exec, Failed, FromProgram, INPUT_ENDS_IN_FORKS, Received, ToProgram, program::End,
    },
    mux::Broken,
    resumable::RESUME_TIMEOUT,
};
use fp_guest::temporary::Purpose;
use rustix::process::Signal;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

use self::{
    calls::{Next, Registered},
    input::Input,
    output::Output,
};
use super::{
    runner::{self, Control, DRAIN, Exit, Offload, OutputPipe, Pipes, Process, Program},
    sandbox,
    shared::Agent,
    steps::Step,
};
use crate::mirror_server;

pub use self::calls::Calls;

/// How long a program waits for its stream to be continued while the host's agent is there.
const RETURN: Duration = Duration::from_secs(30);
const INCOMPLETE: &str = "fpguest: warning: the output may be incomplete, because a background process that reads from a pipe \
                          still runs; `wait` for it, or redirect its output\n";
/// The largest piece of output in bytes.
const PIECE: usize = 32 << 10;
const ABORTED: &str = "the program is being ended";

/// A running program, as its streams see it.
#[derive(Debug)]
struct Call {
    control: Control,
    input: Input,
    /// Standard output and standard error.
    outputs: [Arc<Output>; 2],
    /// The tasks that fill `outputs`.
    readers: [JoinHandle<()>; 2],
    begun: Instant,
    /// The last message to the host, once the program has ended.
    end: watch::Sender<Option<FromProgram>>,
    /// The report of the program's exit, if a session of SSH continues after that.
    exited: watch::Sender<Option<FromProgram>>,
    pipes: Option<Pipes>,
    has_key: bool,
    is_like_sshd: bool,
    input_ends_in_forks: bool,
    /// Set for a command of `fpagent dev`.
    mirror_id: Option<u128>,
}

/// Runs a program and reports its result to the host.
pub async fn run(agent: Arc<Agent>, mut stream: Stream, request: Exec, step: Option<Arc<Step>>) {
    if agent.calls.has(&request.key) {
        // The host repeats its request, because the connection broke before it was answered.
        let from_start = Continue {
            key: request.key,
            ..Continue::default()
        };
        return agent.calls.resume(stream, &from_start);
    }

    let begun = Instant::now();
    let is_like_sshd = request.like_sshd;
    let input_ends_in_forks = request
        .env
        .iter()
        .any(|entry| entry == INPUT_ENDS_IN_FORKS.as_bytes());
    let mirror_id = mirror_server::command_id(&request.env);
    let limit = match request.timeout_ms {
        0 => Duration::MAX,
        ms => Duration::from_millis(ms),
    };

    // Register first: a request that is repeated during a slow start must not start the program again.
    let mut registered = agent.calls.register(request.key.clone());
    let Program {
        mut process,
        control,
        input,
        outputs,
        pipes,
    } = match start(&agent, request, &mut stream, &mut registered).await {
        Ok(program) => program,
        Err(error) => return report_not_started(stream, error.to_string()).await,
    };

    process.belong_to(step);

    let has_key = registered.has_key();
    let [(output, output_reader), (errors, errors_reader)] =
        outputs.map(|pipe| read(pipe, has_key));
    let call = Arc::new(Call {
        control,
        input: Input::new(input),
        outputs: [output, errors],
        readers: [output_reader, errors_reader],
        begun,
        end: watch::Sender::new(None),
        exited: watch::Sender::new(None),
        pipes,
        has_key,
        is_like_sshd,
        input_ends_in_forks,
        mirror_id,
    });
    let serving = tokio::spawn(serve(agent, Arc::clone(&call), stream, registered));

    call.supervise(process, limit, serving).await;
}

/// Starts a program. If the host continues the call meanwhile, its new stream replaces `stream`.
async fn start(
    agent: &Agent,
    mut request: Exec,
    stream: &mut Stream,
    registered: &mut Registered,
) -> io::Result<Program> {
    if request.needs_hooks
        && let Some((_, failed)) = &agent.me().identity_applied
        && let Some(failure) = Failed::first_hook(failed)
    {
        return Err(io::Error::other(failure));
    }
    if agent.purpose() == Some(Purpose::SandboxTest) {
        sandbox::run_like_command(&mut request)?;
    }

    let offload = Offload::new(agent.identity.subscribe());
    let mut starting = pin!(runner::start(request, &offload));
    loop {
        let next = tokio::select! {
            biased;
            started = &mut starting => return started,
            next = registered.next() => next,
        };
        *stream = next.stream;
        if next.aborts {
            // The program is ended as soon as `serve` finds the failed stream.
            stream.fail(ABORTED);
            return starting.await;
        }
    }
}

async fn report_not_started(stream: Stream, reason: String) {
    let report = FromProgram {
        end: Some(End::NotStarted(reason)),
        ..FromProgram::default()
    };
    if stream.tell(&report).await.is_ok() {
        stream.close();
    }
}

/// Starts to read an output of a program.
fn read(pipe: Option<OutputPipe>, keeps: bool) -> (Arc<Output>, JoinHandle<()>) {
    let output = Arc::new(Output::new(keeps));
    let reader = tokio::spawn({
        let output = Arc::clone(&output);
        async move { output.read(pipe).await }
    });
    (output, reader)
}

/// Serves the host's streams, one after the other. Returns when the last one has ended, with its
/// reason.
async fn serve(
    agent: Arc<Agent>,
    call: Arc<Call>,
    mut stream: Stream,
    mut registered: Registered,
) -> Broken {
    loop {
        let next = tokio::select! {
            broken = call.converse(&stream) => {
                if !(registered.has_key() && matches!(broken, Broken::Lost(_))) {
                    return broken;
                }
                tokio::select! {
                    next = registered.next() => next,
                    broken = given_up(&agent) => return broken,
                }
            }
            next = registered.next() => next,
        };
        if next.aborts {
            next.stream.fail(ABORTED);
            return Broken::Cancelled;
        }
        if call.resume(&next) {
            stream = next.stream;
        } else {
            next.stream.fail("the rest of its output is not kept");
        }
    }
}

/// Waits until a stream that was lost will not be continued any more, or until this guest is a fork
/// or was reset.
pub(super) async fn given_up(agent: &Agent) -> Broken {
    let mut link = agent.link.subscribe();
    let mut identity = agent.identity.subscribe();
    let before = agent.incarnation();
    loop {
        let timeout = match *link.borrow_and_update() {
            Some(_) => RETURN,
            None => RESUME_TIMEOUT,
        };
        tokio::select! {
            _changed = link.changed() => {}
            _changed = identity.changed() => {
                if agent.incarnation() != before {
                    return Broken::Forked;
                }
            }
            () = sleep(timeout) => return Broken::Cancelled,
        }
    }
}

impl Call {
    /// Waits until the program ends, its time is over, or the host's last stream has ended (`serving`).
    async fn supervise(
        &self,
        mut process: Process,
        limit: Duration,
        mut serving: JoinHandle<Broken>,
    ) {
        let broken = tokio::select! {
            exit = process.wait(limit) => {
                if matches!(exit, Exit::TimedOut) {
                    process.terminate_group().await;
                }
                tokio::select! {
                    () = self.report_end(end_of(exit), limit) => serving.await,
                    broken = &mut serving => broken,
                }
            }
            broken = &mut serving => {
                let is_fork = matches!(broken, Ok(Broken::Forked));
                if is_fork && !self.input_ends_in_forks {
                    // The rest of the input goes to the parent. After an end of file, a part would look complete here.
                    process.detach_keeping(self.input.freeze());
                } else if is_fork || self.is_like_sshd {
                    process.detach();
                } else {
                    process.terminate_group().await;
                }
                broken
            }
        };

        // Background processes of `exec` keep their pipes, and in a fork all processes keep everything. Closing a terminal
        // sends SIGHUP to its session.
        self.discard_output();
        let hangs_up = self.is_like_sshd || self.control.terminal.is_some();
        if hangs_up && !matches!(broken, Ok(Broken::Forked)) {
            self.readers.iter().for_each(JoinHandle::abort);
        }
    }

    /// Waits for the rest of the output of a program that has exited, and publishes its result.
    async fn report_end(&self, end: End, limit: Duration) {
        let [output, errors] = &self.outputs;
        let time_left = limit.saturating_sub(self.begun.elapsed());
        let is_complete = tokio::select! {
            biased;
            _closed = async { tokio::join!(output.closed(), errors.closed()) } => true,
            is_complete = self.wait_for_other_writers(&end, time_left) => is_complete,
        };
        if !is_complete && !matches!(end, End::TimedOut(_)) {
            errors.push(INCOMPLETE.as_bytes());
        }
        output.cut();
        errors.cut();
        let _the_client_asks_again = mirror_server::report_end(self.mirror_id).await;

        self.end.send_replace(Some(FromProgram {
            end: Some(end),
            took_us: self.begun.elapsed().as_micros() as u64,
            input_taken: None,
            output_incomplete: !is_complete,
        }));
    }

    /// Waits as long as the processes that hold the output open may still add to it. Returns `false` if it gives up.
    async fn wait_for_other_writers(&self, end: &End, time_left: Duration) -> bool {
        sleep(DRAIN).await;
        let Some(pipes) = self.pipes else {
            return true;
        };
        if !self.is_like_sshd {
            return timeout(time_left, late_output::wait(pipes, &self.outputs))
                .await
                .unwrap_or(false);
        }

        self.input.close();
        self.exited.send_replace(Some(FromProgram {
            end: Some(end.clone()),
            ..self.input.report()
        }));
        sleep(time_left).await;
        false
    }

    fn discard_output(&self) {
        for output in &self.outputs {
            output.discard();
        }
    }

    /// Serves one stream until it ends.
    async fn converse(&self, stream: &Stream) -> Broken {
        let tell = async {
            // If the stream breaks, `hear` returns the reason.
            let _broken = self.tell(stream).await;
            std::future::pending().await
        };
        tokio::select! {
            broken = self.hear(stream) => broken,
            broken = tell => broken,
        }
    }

    /// Passes on input and output. Ends after the program.
    async fn tell(&self, stream: &Stream) -> Result<(), Broken> {
        if self.has_key {
            stream.tell(&self.input.report()).await?;
        }
        let (reported, ()) = tokio::join!(
            self.send_output(stream),
            self.input.feed(stream, self.has_key)
        );
        reported
    }

    /// Sends the program's output, and how it ended. The host then closes the stream.
    async fn send_output(&self, stream: &Stream) -> Result<(), Broken> {
        let [output, errors] = &self.outputs;
        let mut lanes = pin!(async {
            tokio::try_join!(send_lane(stream, 1, output), send_lane(stream, 2, errors))
        });
        tokio::select! {
            sent = &mut lanes => sent?,
            exited = published(&self.exited) => {
                stream.tell(&exited).await?;
                lanes.await?
            }
        };

        stream.tell(&published(&self.end).await).await
    }

    /// Applies the host's messages: terminal sizes, signals, and what it has received. Returns when
    /// the stream ends.
    async fn hear(&self, stream: &Stream) -> Broken {
        loop {
            let message = match stream.hear::<ToProgram>().await {
                Ok(Some(message)) => message,
                Ok(None) => return Broken::Closed,
                Err(broken) => return broken,
            };
            if let (Some(size), Some(terminal)) = (message.size, &self.control.terminal) {
                // This fails if the terminal is already closed.
                let _gone = terminal.resize(size);
            }
            if let Some(received) = message.received {
                self.outputs[0].received(received.output);
                self.outputs[1].received(received.errors);
            }
            let signal = i32::try_from(message.signal)
                .ok()
                .and_then(Signal::from_named_raw);
            if let Some(signal) = signal {
                // This fails if the program has already ended.
                let _ended = self.control.signal(signal);
            }
        }
    }

    /// Prepares the outputs for another stream. Returns `false` if the host needs output that is no
    /// longer kept.
    fn resume(&self, next: &Next) -> bool {
        let Received { output, errors } = next.received;
        self.outputs[0].resume(output) && self.outputs[1].resume(errors)
    }
}

/// Waits for a report.
async fn published(report: &watch::Sender<Option<FromProgram>>) -> FromProgram {
    // The sender is not dropped, so this cannot fail.
    drop(report.subscribe().wait_for(Option::is_some).await);
    report.borrow().clone().unwrap_or_default()
}

async fn send_lane(stream: &Stream, lane: u8, output: &Output) -> Result<(), Broken> {
    while let Some(bytes) = output.next(PIECE).await {
        stream.send(lane, bytes).await?;
    }
    stream.end(lane);
    Ok(())
}

fn end_of(exit: Exit) -> End {
    match exit {
        Exit::Status(status) => match status.code() {
            Some(code) => End::Code(code),
            None => End::Signal(status.signal().unwrap_or_default()),
        },
        Exit::TimedOut => End::TimedOut(true),
        Exit::Unknown(error) => End::NotStarted(format!(
            "the exit status of the program cannot be read: {error}"
        )),
    }
}
