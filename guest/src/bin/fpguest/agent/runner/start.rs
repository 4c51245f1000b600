//! Starts programs, with pipes or with a terminal.

use std::{
    ffi::OsStr,
    io,
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    process::{Command, Stdio},
};

use fp_guest::{
    channel::message::{Exec, Size},
    container::{CONFIG, Config},
};

use super::{
    pipe::{InputPipe, OutputPipe},
    process::{Control, Process},
    terminal::Terminal,
};
use crate::agent::{
    kernel,
    users::{UnknownUser, User},
};

/// A running program with its input and outputs.
pub struct Program {
    pub process: Process,
    pub control: Control,
    pub input: Option<InputPipe>,
    /// Standard output and standard error. A terminal combines both in the first.
    pub outputs: [Option<OutputPipe>; 2],
}

/// Why a program was not started. Strings hold the program's name.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("no command was given")]
    NoCommand,
    #[error(transparent)]
    User(#[from] UnknownUser),
    #[error("an environment variable is not of the form NAME=VALUE")]
    Environment,
    #[error("{CONFIG}: {0}")]
    Container(io::Error),
    #[error("{0}: the program or its working directory does not exist")]
    NotFound(String),
    #[error("{0}: the guest has too many processes")]
    TooManyProcesses(String),
    #[error("{0}: {1}")]
    Spawn(String, io::Error),
}

/// Starts a program.
///
/// # Errors
/// The request is invalid, or the process cannot be created.
pub fn start(request: &Exec) -> Result<Program, StartError> {
    let (name, arguments) = request.argv.split_first().ok_or(StartError::NoCommand)?;
    let user = User::find(&request.user)?;
    let container = Config::load().map_err(StartError::Container)?;

    let mut command = user.command(OsStr::from_bytes(name), container.as_ref());
    command.args(arguments.iter().map(|argument| OsStr::from_bytes(argument)));
    if request.terminal.is_some() {
        command.env("TERM", "xterm");
    }
    for setting in &request.env {
        let mut parts = setting.splitn(2, |byte| *byte == b'=');
        let key = parts.next().unwrap_or_default();
        let value = parts.next().filter(|_| !key.is_empty());
        let value = value.ok_or(StartError::Environment)?;
        command.env(OsStr::from_bytes(key), OsStr::from_bytes(value));
    }
    if !request.cwd.is_empty() {
        command.current_dir(OsStr::from_bytes(&request.cwd));
    }

    let spawned = match request.terminal {
        Some(size) => with_terminal(command, size, &user),
        None => with_pipes(command, request.input),
    };
    spawned.map_err(|error| {
        let name = String::from_utf8_lossy(name).into_owned();
        match error.kind() {
            io::ErrorKind::NotFound => StartError::NotFound(name),
            io::ErrorKind::WouldBlock => StartError::TooManyProcesses(name),
            _ => StartError::Spawn(name, error),
        }
    })
}

fn with_pipes(mut command: Command, has_input: bool) -> io::Result<Program> {
    let stdin = if has_input {
        Stdio::piped()
    } else {
        Stdio::null()
    };
    command
        .process_group(0)
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut child = tokio::process::Command::from(command).spawn()?;
    let input = child.stdin.take().map(|pipe| Box::new(pipe) as _);
    let output = child.stdout.take().map(|pipe| Box::new(pipe) as _);
    let errors = child.stderr.take().map(|pipe| Box::new(pipe) as _);
    let process = Process::new(child)?;
    Ok(Program {
        control: process.control(None),
        process,
        input,
        outputs: [output.map(OutputPipe::new), errors.map(OutputPipe::new)],
    })
}

fn with_terminal(mut command: Command, size: Size, user: &User) -> io::Result<Program> {
    let (terminal, program_end) = Terminal::open(size)?;
    user.own(&program_end)?;
    command
        .stdin(program_end.try_clone()?)
        .stdout(program_end.try_clone()?)
        .stderr(program_end);
    kernel::with_terminal(&mut command);

    let process = Process::new(tokio::process::Command::from(command).spawn()?)?;
    Ok(Program {
        control: process.control(Some(terminal.clone())),
        process,
        input: Some(Box::new(terminal.clone())),
        outputs: [Some(OutputPipe::new(Box::new(terminal))), None],
    })
}
