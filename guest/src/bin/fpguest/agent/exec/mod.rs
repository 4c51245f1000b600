//! Runs programs for the host.
//!
//! A program is ended when the host ends its stream. If only a connection between the user and this
//! agent breaks, a program that was started with a key continues, and the host can continue the
//! stream: no byte of input or output is lost or repeated. In a fork of the VM the program continues
//! in the child, because it may have requested the fork; its output is discarded there.

mod calls;
mod input;
mod output;
pub mod start;

use std::{
    io,
    process::ExitStatus,
    sync::Arc,
    time::{Duration, Instant},
};

use fp_guest::channel::{
    link::Stream,
    message::{Continue, Exec, FromProgram, Identity, Received, ToProgram, program::End},
    mux::Broken,
};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{process::Child, sync::watch, task::JoinHandle, time::sleep};

use self::{
    calls::{Next, Registered},
    input::Input,
    output::Output,
    start::{Program, set_size, start},
};
use super::{shared::Agent, terminal::Terminal};

pub use self::calls::Calls;

/// Time between SIGTERM and SIGKILL for a program that is to end.
const GRACE: Duration = Duration::from_secs(2);
/// How long a program waits for its stream to be continued while the host's agent is there.
const RETURN: Duration = Duration::from_secs(30);
/// How long a program waits for the host's agent. An upgrade of the agent takes less.
const RESTART: Duration = Duration::from_secs(120);
/// The largest piece of output in bytes.
const PIECE: usize = 32 << 10;

/// A running program, as its streams see it.
#[derive(Debug)]
struct Call {
    group: Pid,
    terminal: Option<Terminal>,
    input: Input,
    /// Standard output and standard error.
    outputs: [Arc<Output>; 2],
    /// The last message to the host, once the program has ended.
    end: watch::Sender<Option<FromProgram>>,
    has_key: bool,
}

/// Runs a program and reports its result to the host.
pub async fn run(agent: Arc<Agent>, stream: Stream, request: Exec) {
    if agent.calls.has(&request.key) {
        // The host repeats its request, because the connection broke before it was answered.
        let from_start = Continue {
            key: request.key,
            ..Continue::default()
        };
        return agent.calls.resume(stream, &from_start);
    }
    let begun = Instant::now();
    let program = match start(&request) {
        Ok(program) => program,
        Err(error) => {
            let reported = FromProgram {
                end: Some(End::NotStarted(error.to_string())),
                ..FromProgram::default()
            };
            if stream.tell(&reported).await.is_ok() {
                stream.close();
            }
            return;
        }
    };
    let limit = match request.timeout_ms {
        0 => Duration::MAX,
        ms => Duration::from_millis(ms),
    };
    let registered = agent.calls.register(request.key);
    let Program {
        mut child,
        group,
        input,
        output,
        errors,
        terminal,
    } = program;
    let hangs_up = terminal.is_some();
    let (output, reading_output) = read(output, registered.has_key());
    let (errors, reading_errors) = read(errors, registered.has_key());
    // Background processes keep their pipes after the call: their output is read and discarded. A
    // terminal is closed with the call, as when a user hangs up.
    let stop_reading = || {
        output.discard();
        errors.discard();
        if hangs_up {
            reading_output.abort();
            reading_errors.abort();
        }
    };
    let call = Arc::new(Call {
        group,
        terminal,
        input: Input::new(input),
        outputs: [Arc::clone(&output), Arc::clone(&errors)],
        end: watch::Sender::new(None),
        has_key: registered.has_key(),
    });
    let mut serving = tokio::spawn(serve(agent, Arc::clone(&call), stream, registered));

    let mut timed_out = false;
    let status = tokio::select! {
        status = child.wait() => status,
        broken = &mut serving => {
            if matches!(broken, Ok(Broken::Forked)) {
                // The program continues in this child. Its output is still read, so that it does
                // not block on a full pipe.
                output.discard();
                errors.discard();
                tokio::spawn(async move { drop(child.wait().await) });
                return;
            }
            let _ignored = terminate(&mut child, group).await;
            return stop_reading();
        }
        () = sleep(limit) => {
            timed_out = true;
            terminate(&mut child, group).await
        }
    };
    let end = match status {
        _ if timed_out => End::TimedOut(true),
        Ok(status) => end_of(status),
        Err(error) => End::NotStarted(format!(
            "the exit status of the program cannot be read: {error}"
        )),
    };
    tokio::select! {
        _settled = async { tokio::join!(output.settled(), errors.settled()) } => {}
        // The host ended the stream.
        _gone = &mut serving => return stop_reading(),
    }
    output.finish();
    errors.finish();
    call.end.send_replace(Some(FromProgram {
        end: Some(end),
        took_us: begun.elapsed().as_micros() as u64,
        input_taken: None,
    }));
    // The task cannot panic or be cancelled, and the reason for its end does not matter any more.
    let _sent = serving.await;
    stop_reading();
}

/// Starts to read an output of a program.
fn read(pipe: Option<start::Output>, keeps: bool) -> (Arc<Output>, JoinHandle<()>) {
    let output = Arc::new(Output::new(keeps));
    let reading = tokio::spawn({
        let output = Arc::clone(&output);
        async move {
            match pipe {
                Some(pipe) => output.read(pipe).await,
                None => output.finish(),
            }
        }
    });
    (output, reading)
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
            next.stream.fail("the program is being ended");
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
async fn given_up(agent: &Agent) -> Broken {
    let (mut link, mut identity) = (agent.link.subscribe(), agent.identity.subscribe());
    let incarnation = |identity: &Option<Arc<Identity>>| {
        let identity = identity.as_ref();
        identity.map(|identity| identity.incarnation.clone())
    };
    let before = incarnation(&identity.borrow_and_update());
    loop {
        let timeout = match *link.borrow_and_update() {
            Some(_) => RETURN,
            None => RESTART,
        };
        tokio::select! {
            _changed = link.changed() => {}
            _changed = identity.changed() => {
                if incarnation(&identity.borrow_and_update()) != before {
                    return Broken::Forked;
                }
            }
            () = sleep(timeout) => return Broken::Cancelled,
        }
    }
}

impl Call {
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
        let send = async |lane: u8, output: &Output| {
            while let Some(bytes) = output.next(PIECE).await {
                stream.send(lane, bytes).await?;
            }
            stream.end(lane);
            Ok::<_, Broken>(())
        };
        tokio::try_join!(send(1, &self.outputs[0]), send(2, &self.outputs[1]))?;
        let mut end = self.end.subscribe();
        let end = end.wait_for(Option::is_some).await;
        // The sender is not dropped, so this cannot fail.
        let Some(end) = end.ok().and_then(|end| end.clone()) else {
            return Ok(());
        };
        stream.tell(&end).await
    }

    /// Applies the host's messages: terminal sizes, signals, and what it has received. Returns when
    /// the stream ends.
    async fn hear(&self, stream: &Stream) -> Broken {
        loop {
            let asked = match stream.hear::<ToProgram>().await {
                Ok(Some(asked)) => asked,
                Ok(None) => return Broken::Closed,
                Err(broken) => return broken,
            };
            if let (Some(size), Some(terminal)) = (asked.size, &self.terminal) {
                // This fails if the terminal is already closed.
                let _gone = set_size(terminal.as_fd(), size);
            }
            if let Some(received) = asked.received {
                self.outputs[0].received(received.output);
                self.outputs[1].received(received.errors);
            }
            let signal = i32::try_from(asked.signal)
                .ok()
                .and_then(Signal::from_named_raw);
            if let Some(signal) = signal {
                // This fails if the program has already ended.
                let _ended = kill_process_group(self.group, signal);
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

fn end_of(status: ExitStatus) -> End {
    use std::os::unix::process::ExitStatusExt as _;
    match (status.code(), status.signal()) {
        (Some(code), _) => End::Code(code),
        (None, signal) => End::Signal(signal.unwrap_or_default()),
    }
}

/// Terminates a program and its process group. Sends SIGTERM first, then SIGKILL.
async fn terminate(child: &mut Child, group: Pid) -> io::Result<ExitStatus> {
    // The signal fails if the whole group has already ended.
    let _ended = kill_process_group(group, Signal::TERM);
    if let Ok(status) = tokio::time::timeout(GRACE, child.wait()).await {
        let _ended = kill_process_group(group, Signal::KILL);
        return status;
    }
    let _ended = kill_process_group(group, Signal::KILL);
    child.wait().await
}
