//! Starts programs, with pipes or with a terminal.

use std::{
    collections::BTreeMap,
    ffi::{CString, NulError},
    fs::File,
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
};

use fp_guest::{
    channel::message::{Exec, Size},
    container::{CONFIG, Config},
};
use rustix::io::ioctl_fionbio;
use tokio::{io::Interest, net::unix::pipe::Sender};

use super::{
    filters::Pipes,
    offload::Offload,
    pipe::{InputPipe, OutputPipe},
    process::{Control, Process},
    spawn::Launch,
    terminal::Terminal,
};
use crate::agent::{
    kernel,
    reseed::preload,
    users::{UnknownUser, User},
};

/// A running program with its input and outputs.
pub struct Program {
    pub process: Process,
    pub control: Control,
    pub input: Option<InputPipe>,
    /// Standard output and standard error. A terminal combines both in the first.
    pub outputs: [Option<OutputPipe>; 2],
    /// `None` with a terminal.
    pub pipes: Option<Pipes>,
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
    #[error("the command, its environment or its working directory contains a zero byte")]
    ZeroByte(#[from] NulError),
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
pub async fn start(request: Exec, offload: &Offload) -> io::Result<Program> {
    let has_volumes = offload.has_volumes();
    offload
        .run(move || start_blocking(&request, has_volumes).map_err(io::Error::other))
        .await
}

pub(super) fn start_blocking(request: &Exec, has_volumes: bool) -> Result<Program, StartError> {
    let name = request.argv.first().ok_or(StartError::NoCommand)?;
    let user = User::find(&request.user)?;
    let launch = describe(name, request, &user, has_volumes)?;

    let spawned = match request.terminal {
        Some(size) => with_terminal(&launch, size, &user),
        None => with_pipes(&launch, request.input),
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

fn describe(
    name: &[u8],
    request: &Exec,
    user: &User,
    has_volumes: bool,
) -> Result<Launch, StartError> {
    let container = Config::load().map_err(StartError::Container)?;
    let folder = match &request.cwd[..] {
        [] => user.folder(container.as_ref()).as_bytes(),
        folder => folder,
    };

    let defaults = user.variables(container.as_ref());
    let mut variables = BTreeMap::new();
    variables.extend(
        defaults
            .iter()
            .map(|(key, value)| (key.as_bytes(), value.as_bytes())),
    );
    if request.terminal.is_some() {
        variables.insert(b"TERM", b"xterm");
    }
    for setting in &request.env {
        let mut parts = setting.splitn(2, |byte| *byte == b'=');
        match (parts.next(), parts.next()) {
            (Some(key), Some(value)) if !key.is_empty() => variables.insert(key, value),
            _ => return Err(StartError::Environment),
        };
    }

    let libraries = preload::variable(|name| variables.get(name.as_bytes()).copied());
    if let Some(libraries) = &libraries {
        variables.insert(preload::VARIABLE.as_bytes(), libraries.as_bytes());
    }

    let search_path = variables.get(&b"PATH"[..]).copied().unwrap_or_default();
    let environment = variables
        .iter()
        .map(|(key, value)| [*key, b"=", value].concat());
    Ok(Launch {
        paths: c_strings(candidates(name, search_path))?,
        arguments: c_strings(request.argv.clone())?,
        environment: c_strings(environment.collect())?,
        folder: CString::new(folder.to_vec())?,
        credentials: user.credentials(),
        has_terminal: request.terminal.is_some(),
        has_volumes,
    })
}

/// Returns the paths that a program's name can stand for.
fn candidates(name: &[u8], search_path: &[u8]) -> Vec<Vec<u8>> {
    if name.is_empty() || name.contains(&b'/') {
        return vec![name.to_vec()];
    }
    search_path
        .split(|byte| *byte == b':')
        .map(|folder| if folder.is_empty() { b"." } else { folder })
        .map(|folder| [folder, b"/", name].concat())
        .collect()
}

fn c_strings(strings: Vec<Vec<u8>>) -> Result<Vec<CString>, NulError> {
    strings.into_iter().map(CString::new).collect()
}

fn with_pipes(launch: &Launch, has_input: bool) -> io::Result<Program> {
    let (input, stdin) = input_pipe(has_input)?;
    let (output, stdout) = output_pipe()?;
    let (errors, stderr) = output_pipe()?;
    let pipes = Pipes::of(&stdin, &stdout, &stderr)?;

    let process = Process::new(launch.spawn([stdin.as_fd(), stdout.as_fd(), stderr.as_fd()])?);
    Ok(Program {
        control: process.control(None),
        process,
        input,
        outputs: [Some(output), Some(errors)],
        pipes: Some(pipes),
    })
}

/// Returns the agent's end and the program's end.
fn input_pipe(has_input: bool) -> io::Result<(Option<InputPipe>, OwnedFd)> {
    if !has_input {
        return Ok((None, File::open("/dev/null")?.into()));
    }
    let (reader, writer) = io::pipe()?;
    ioctl_fionbio(&writer, true)?;
    let writer = Sender::from_owned_fd_unchecked(writer.into())?;
    Ok((Some(Box::new(writer)), reader.into()))
}

/// Returns the agent's end and the program's end.
fn output_pipe() -> io::Result<(OutputPipe, OwnedFd)> {
    let (reader, writer) = io::pipe()?;
    ioctl_fionbio(&reader, true)?;
    let reader = kernel::watch(reader.into(), Interest::READABLE)?;
    Ok((OutputPipe::new(Arc::new(reader)).counted(), writer.into()))
}

fn with_terminal(launch: &Launch, size: Size, user: &User) -> io::Result<Program> {
    let (terminal, program_end) = Terminal::open(size)?;
    user.own(&program_end)?;

    let process = Process::new(launch.spawn([program_end.as_fd(); 3])?);
    Ok(Program {
        control: process.control(Some(terminal.clone())),
        process,
        input: Some(Box::new(terminal.clone())),
        outputs: [Some(terminal.output()), None],
        pipes: None,
    })
}
