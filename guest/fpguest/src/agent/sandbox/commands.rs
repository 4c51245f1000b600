//! Commands. Unlike the programs of `exec`, they continue without a caller, and any number of callers can follow them.

use std::{
    collections::BTreeMap,
    fmt, io,
    os::unix::{ffi::OsStringExt as _, process::ExitStatusExt as _},
    process::ExitStatus,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use fp_guest::{
    channel::message::{Exec, Size},
    sandbox::{Failure, Frame, PayloadKind, Pty, Selector, Start},
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{self, watch},
    time::{Instant, timeout},
};

use super::{
    account::Account,
    environment,
    errors::{at, invalid},
    follow::Output,
    output::Followers,
    talk::Talk,
};
use crate::agent::runner::{self, Control, Exit, InputPipe, Offload, OutputPipe, Process};

const KILLED: &str = "the command was killed at its time limit";
const KEPT_OPEN: &str =
    "a background process kept the command's output open until the time limit: redirect its output";

/// How long the result of a command waits for a client that has lost its connection.
const KEEP_RESULT: Duration = Duration::from_secs(300);
/// A client that has got a result leaves within this time.
const LEAVE_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub struct Commands {
    /// By process id.
    running: Arc<Mutex<BTreeMap<u32, Arc<RunningCommand>>>>,
    /// The commands that have ended, but whose results may not have arrived. The newest is last.
    ended: Arc<Mutex<Vec<Arc<Output>>>>,
}

impl fmt::Debug for Commands {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_set().entries(self.all().keys()).finish()
    }
}

pub struct RunningCommand {
    request: Start,
    /// The id of its step. Empty if it is none.
    pub step: String,
    control: Control,
    input: sync::Mutex<Option<InputPipe>>,
    output: Arc<Output>,
}

impl Commands {
    /// Starts a command. Its output is not read before the caller's next `await`, so the caller can follow all of it.
    pub async fn start(
        &self,
        account: Account,
        request: Start,
        offload: &Offload,
        step: Option<Arc<crate::agent::steps::Step>>,
    ) -> io::Result<Arc<Output>> {
        let (exec, request) = offload
            .run(move || Ok((as_exec(&account, &request)?, request)))
            .await?;
        let mut program = runner::start(exec, offload)
            .await
            .map_err(|error| invalid(error.to_string()))?;
        let step_id = step.as_ref().map(|step| step.id.clone());
        program.process.belong_to(step);

        let output = Arc::new(Output {
            pid: program.control.pid(),
            tag: request.tag.clone(),
            warnings: request
                .pty
                .map_or(PayloadKind::Errors, |_| PayloadKind::Terminal),
            followers: Followers::default(),
        });
        let command = Arc::new(RunningCommand {
            request,
            step: step_id.unwrap_or_default(),
            control: program.control,
            input: program.input.into(),
            output: Arc::clone(&output),
        });
        self.all().insert(command.pid(), Arc::clone(&command));
        tokio::spawn(
            self.clone()
                .attend(command, program.process, program.outputs),
        );
        Ok(output)
    }

    /// Passes a command's output and then its result to its followers.
    async fn attend(
        self,
        command: Arc<RunningCommand>,
        process: Process,
        [output, errors]: [Option<OutputPipe>; 2],
    ) {
        let followers = &command.output.followers;
        let kind = match command.control.terminal {
            Some(_) => PayloadKind::Terminal,
            None => PayloadKind::Data,
        };

        let ended = watch::Sender::new(false);
        let waiting = async {
            let status = self.wait(&command, process, &ended).await;
            ended.send_replace(true);
            status
        };
        let (status, (), ()) = tokio::join!(
            waiting,
            followers.pass(output, kind, ended.subscribe()),
            followers.pass(errors, PayloadKind::Errors, ended.subscribe()),
        );

        let last = match status {
            Ok(status) => Frame::json(
                PayloadKind::Message,
                &json!({"event": {"end": end(status)}}),
            ),
            Err(failure) => Frame::json(PayloadKind::Failed, &failure),
        };
        followers.end(last.ok());

        let result = Arc::clone(&command.output);
        drop(command);
        result.stays_wanted(KEEP_RESULT).await;
        self.ended().retain(|other| !Arc::ptr_eq(other, &result));
    }

    /// Waits for the end of a command and of its outputs, within its time limit. Each open output subscribes to
    /// `ended`.
    async fn wait(
        &self,
        command: &RunningCommand,
        mut process: Process,
        ended: &watch::Sender<bool>,
    ) -> Result<ExitStatus, Failure> {
        let limit = command
            .request
            .timeout
            .map_or(Duration::MAX, Duration::from_millis);
        let begun = Instant::now();

        let exit = process.wait(limit).await;
        let timed_out = matches!(exit, Exit::TimedOut);
        if timed_out {
            // As at E2B, its children continue: a server that npm or make has started outlives the clients' default
            // limit.
            process.kill().await;
        }
        self.all().remove(&command.pid());
        self.ended().push(Arc::clone(&command.output));

        // Children may write after the command has ended, as `tee` does. A terminal's session ends with its leader.
        if !timed_out && command.control.terminal.is_none() {
            timeout(limit.saturating_sub(begun.elapsed()), ended.closed())
                .await
                .map_err(|_| Failure::TimedOut(KEPT_OPEN.to_owned()))?;
        }

        match exit {
            Exit::Status(status) => Ok(status),
            Exit::TimedOut => Err(Failure::TimedOut(KILLED.to_owned())),
            Exit::Unknown(error) => Err(error.into()),
        }
    }

    pub fn find(&self, selector: &Selector) -> io::Result<Arc<RunningCommand>> {
        let all = self.all();
        let found = match selector {
            Selector::Pid(pid) => all.get(pid),
            Selector::Tag(tag) => all
                .values()
                .find(|one| one.request.tag.as_ref() == Some(tag)),
        };
        found.cloned().ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no running command has {selector:?}"),
            )
        })
    }

    /// Finds a running command, or one whose client has lost its connection before the end.
    pub async fn find_output(&self, selector: &Selector) -> io::Result<Arc<Output>> {
        let not_found = match self.find(selector) {
            Ok(command) => return Ok(Arc::clone(&command.output)),
            Err(error) => error,
        };

        let is_selected = |output: &&Arc<Output>| match selector {
            Selector::Pid(pid) => output.pid == *pid,
            Selector::Tag(tag) => output.tag.as_ref() == Some(tag),
        };
        let ended = self.ended().iter().rfind(is_selected).cloned();
        match ended {
            Some(output) if output.stays_wanted(LEAVE_TIME).await => Ok(output),
            _ => Err(not_found),
        }
    }

    pub fn list(&self) -> Value {
        let processes: Value = self
            .all()
            .values()
            .map(|command| command.describe())
            .collect();
        json!({"processes": processes})
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<u32, Arc<RunningCommand>>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ended(&self) -> MutexGuard<'_, Vec<Arc<Output>>> {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RunningCommand {
    fn pid(&self) -> u32 {
        self.control.pid()
    }

    fn describe(&self) -> Value {
        json!({"pid": self.pid(), "tag": self.request.tag, "config": self.request.process})
    }

    /// Passes the caller's data to the command.
    pub async fn feed(&self, talk: &mut Talk) -> io::Result<()> {
        while let Some(bytes) = talk.data().await? {
            let mut input = self.input.lock().await;
            let input = input.as_mut().ok_or_else(|| {
                invalid("the command's input is closed: start it with the option stdin")
            })?;
            input.write_all(&bytes).await?;
        }
        Ok(())
    }

    pub async fn close_input(&self) -> io::Result<()> {
        if self.control.terminal.is_some() {
            return Err(invalid("a terminal's input cannot be closed: send Ctrl-D"));
        }
        *self.input.lock().await = None;
        Ok(())
    }

    pub fn resize(&self, pty: Pty) -> io::Result<()> {
        let terminal = self
            .control
            .terminal
            .as_ref()
            .ok_or_else(|| invalid("the command has no terminal"))?;
        terminal.resize(size(pty))
    }

    /// Signals the command and the processes that it has started.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        let signal = match name {
            "SIGNAL_SIGTERM" => Signal::TERM,
            "SIGNAL_SIGKILL" => Signal::KILL,
            _ => return Err(invalid(format!("unknown signal {name:?}"))),
        };
        self.control.signal(signal)
    }
}

fn as_exec(account: &Account, request: &Start) -> io::Result<Exec> {
    let process = &request.process;
    let cwd = account.working_directory(process.cwd.as_deref().unwrap_or_default());
    if !cwd.is_dir() {
        return Err(at(&cwd)(invalid("the working directory does not exist")));
    }
    let shared = environment::load()?;
    let variables = request.about.iter().chain(&shared).chain(&process.envs);
    Ok(Exec {
        argv: [&process.cmd]
            .into_iter()
            .chain(&process.args)
            .map(|word| word.clone().into())
            .collect(),
        env: variables
            .map(|(name, value)| format!("{name}={value}").into())
            .collect(),
        cwd: cwd.into_os_string().into_vec(),
        user: account.name.clone(),
        terminal: request.pty.map(size),
        input: request.stdin.unwrap_or(true),
        ..Exec::default()
    })
}

fn size(pty: Pty) -> Size {
    Size {
        rows: pty.size.rows,
        columns: pty.size.cols,
    }
}

fn end(status: ExitStatus) -> Value {
    let text = status.to_string();
    json!({
        "exitCode": status.code().unwrap_or(-1),
        "exited": status.signal().is_none(),
        "error": (!status.success()).then_some(&text),
        "status": text,
    })
}
