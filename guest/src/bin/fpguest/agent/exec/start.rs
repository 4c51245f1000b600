//! Starts programs, with pipes or with a terminal.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt as _, fs::OpenOptionsExt as _},
    },
    process::Stdio,
};

use fp_guest::{
    channel::message::{Exec, Size},
    container::{CONFIG, Config},
};
use rustix::{
    fs::OFlags,
    process::Pid,
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    process::{Child, Command},
};

use super::super::{
    kernel,
    terminal::Terminal,
    users::{UnknownUser, User},
};

/// A program's standard input.
pub type Input = Box<dyn AsyncWrite + Send + Unpin>;
/// One of a program's outputs.
pub type Output = Box<dyn AsyncRead + Send + Unpin>;

/// A running program with its input and outputs.
pub struct Program {
    /// The process.
    pub child: Child,
    /// Its process group.
    pub group: Pid,
    /// Its standard input.
    pub input: Option<Input>,
    /// Its standard output.
    pub output: Option<Output>,
    /// Its standard error; none with a terminal, which combines both.
    pub errors: Option<Output>,
    pub terminal: Option<Terminal>,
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
        let (key, value) = (parts.next().unwrap_or_default(), parts.next());
        let value = value.filter(|_| !key.is_empty());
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

fn with_pipes(mut command: std::process::Command, input: bool) -> io::Result<Program> {
    use std::os::unix::process::CommandExt as _;
    command.process_group(0);
    let mut command = Command::from(command);
    let stdin = if input { Stdio::piped() } else { Stdio::null() };
    command
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let output = child.stdout.take().map(|output| Box::new(output) as _);
    let errors = child.stderr.take().map(|errors| Box::new(errors) as _);
    let input = child.stdin.take();
    Ok(Program {
        group: group_of(&child)?,
        input: input.map(|input| Box::new(input) as _),
        output,
        errors,
        child,
        terminal: None,
    })
}

fn with_terminal(
    mut command: std::process::Command,
    size: Size,
    user: &User,
) -> io::Result<Program> {
    let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    grantpt(&controller)?;
    unlockpt(&controller)?;
    set_size(&controller, size)?;
    let name = ptsname(&controller, Vec::new())?;
    // Without NOCTTY this terminal would become the agent's controlling terminal, because the agent
    // leads a session without one. The agent would then get a hang-up signal when the program ends.
    let terminal = File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlags::NOCTTY.bits() as i32)
        .open(OsStr::from_bytes(name.to_bytes()))?;
    user.own(&terminal)?;
    command
        .stdin(terminal.try_clone()?)
        .stdout(terminal.try_clone()?)
        .stderr(terminal);
    kernel::with_terminal(&mut command);
    let child = Command::from(command).spawn()?;
    let terminal = Terminal::new(controller)?;
    Ok(Program {
        group: group_of(&child)?,
        input: Some(Box::new(terminal.clone())),
        output: Some(Box::new(terminal.clone())),
        errors: None,
        child,
        terminal: Some(terminal),
    })
}

/// Sets the size of a terminal.
pub fn set_size(terminal: &OwnedFd, size: Size) -> io::Result<()> {
    let cells = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    Ok(tcsetwinsize(
        terminal,
        Winsize {
            ws_row: cells(size.rows),
            ws_col: cells(size.columns),
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )?)
}

fn group_of(child: &Child) -> io::Result<Pid> {
    let pid = child.id().and_then(|id| i32::try_from(id).ok());
    pid.and_then(Pid::from_raw)
        .ok_or_else(|| io::Error::other("the process has no id"))
}
