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
use rustix::process::{Pid, Signal, kill_process_group};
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
    output::Followers,
    talk::Talk,
};
use crate::agent::{
    exec::start::{self, Input, Program},
    terminal::Terminal,
};

/// The running commands, by process id.
#[derive(Clone, Default)]
pub struct Commands(Arc<Mutex<BTreeMap<u32, Arc<RunningCommand>>>>);

impl fmt::Debug for Commands {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_set().entries(self.all().keys()).finish()
    }
}

pub struct RunningCommand {
    asked: Start,
    group: Pid,
    input: sync::Mutex<Option<Input>>,
    terminal: Option<Terminal>,
    followers: Followers,
}

impl Commands {
    /// Starts a command. Its output is not read before the caller's next `await`, so the caller can follow all of it.
    pub fn start(&self, account: &Account, asked: Start) -> io::Result<Arc<RunningCommand>> {
        let mut program =
            start::start(&as_exec(account, &asked)?).map_err(|error| invalid(error.to_string()))?;
        let command = Arc::new(RunningCommand {
            asked,
            group: program.group,
            input: program.input.take().into(),
            terminal: program.terminal.take(),
            followers: Followers::default(),
        });
        self.all().insert(command.pid(), Arc::clone(&command));
        tokio::spawn(self.clone().attend(Arc::clone(&command), program));
        Ok(command)
    }

    async fn attend(self, command: Arc<RunningCommand>, mut program: Program) {
        let ended = watch::Sender::new(false);
        let waiting = async {
            let limit = command
                .asked
                .timeout
                .map_or(Duration::MAX, Duration::from_millis);
            let begun = Instant::now();
            let status = timeout(limit, program.child.wait()).await;
            if status.is_err() {
                // As at E2B, its children continue: a server that npm or make has started outlives the clients' default limit.
                let _has_ended = program.child.kill().await;
            }
            self.all().remove(&command.pid());
            // Children may write after the command has ended, as `tee` does. A terminal's session ends with its leader.
            let is_held_open = status.is_ok()
                && command.terminal.is_none()
                && timeout(limit.saturating_sub(begun.elapsed()), ended.closed())
                    .await
                    .is_err();
            ended.send_replace(true);
            match status {
                Err(_) => Err("the command was killed at its time limit"),
                Ok(_) if is_held_open => Err(
                    "a background process kept the command's output open until the time limit: redirect its output",
                ),
                Ok(status) => Ok(status),
            }
        };
        let kind = if command.terminal.is_some() {
            PayloadKind::Terminal
        } else {
            PayloadKind::Data
        };
        let (status, (), ()) = tokio::join!(
            waiting,
            command
                .followers
                .pass(program.output, kind, ended.subscribe()),
            command
                .followers
                .pass(program.errors, PayloadKind::Errors, ended.subscribe()),
        );
        let last = match status {
            Ok(Ok(status)) => Frame::json(
                PayloadKind::Message,
                &json!({"event": {"end": end(status)}}),
            ),
            Ok(Err(error)) => Frame::json(PayloadKind::Failed, &Failure::from(error)),
            Err(reason) => Frame::json(PayloadKind::Failed, &Failure::TimedOut(reason.to_owned())),
        };
        command.followers.end(last.ok());
    }

    pub fn find(&self, wanted: &Selector) -> io::Result<Arc<RunningCommand>> {
        let all = self.all();
        let found = match wanted {
            Selector::Pid(pid) => all.get(pid),
            Selector::Tag(tag) => all.values().find(|one| one.asked.tag.as_ref() == Some(tag)),
        };
        found.cloned().ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no running command has {wanted:?}"),
            )
        })
    }

    pub fn list(&self) -> Value {
        let describe = |one: &Arc<RunningCommand>| json!({"pid": one.pid(), "tag": one.asked.tag, "config": one.asked.process});
        json!({"processes": self.all().values().map(describe).collect::<Value>()})
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<u32, Arc<RunningCommand>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RunningCommand {
    fn pid(&self) -> u32 {
        self.group.as_raw_nonzero().get().unsigned_abs()
    }

    /// Sends the output from now on, and how the command ends.
    pub async fn follow(&self, talk: &Talk) -> Result<(), Failure> {
        let mut frames = self.followers.add();
        talk.tell(&json!({"event": {"start": {"pid": self.pid()}}}))
            .await?;
        loop {
            let frame = tokio::select! {
                frame = frames.next() => frame,
                () = talk.left() => None,
            };
            let Some(frame) = frame else { return Ok(()) };
            talk.send(&frame).await?;
        }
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
        if self.terminal.is_some() {
            return Err(invalid("a terminal's input cannot be closed: send Ctrl-D"));
        }
        *self.input.lock().await = None;
        Ok(())
    }

    pub fn resize(&self, pty: Pty) -> io::Result<()> {
        let terminal = self
            .terminal
            .as_ref()
            .ok_or_else(|| invalid("the command has no terminal"))?;
        start::set_size(terminal.as_fd(), size(pty))
    }

    /// Signals the command and the processes that it has started.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        let signal = match name {
            "SIGNAL_SIGTERM" => Signal::TERM,
            "SIGNAL_SIGKILL" => Signal::KILL,
            _ => return Err(invalid(format!("unknown signal {name:?}"))),
        };
        Ok(kill_process_group(self.group, signal)?)
    }
}

fn as_exec(account: &Account, asked: &Start) -> io::Result<Exec> {
    let process = &asked.process;
    let cwd = account.working_directory(process.cwd.as_deref().unwrap_or_default());
    if !cwd.is_dir() {
        return Err(at(&cwd)(invalid("the working directory does not exist")));
    }
    let shared = environment::load()?;
    let variables = asked.about.iter().chain(&shared).chain(&process.envs);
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
        terminal: asked.pty.map(size),
        input: asked.stdin.unwrap_or(true),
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
