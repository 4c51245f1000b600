//! Starts the scripts and services of the first process. Writes errors to the kernel log.

use std::fmt::Display;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use rustix::fs::OFlags;
use rustix::process::{Resource, Rlimit, setrlimit};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};
use rustix::termios::{
    ControlModes, InputModes, LocalModes, OptionalActions, OutputModes, tcgetattr, tcsetattr,
};

use super::plan::{Process, Service};
use super::sys::lead_session;

const SHELL: &str = "/bin/sh";
pub const TERMINAL: &str = "/dev/ttyS0";
/// The environment of all programs. Parameters of the kernel command line are not passed on.
const ENVIRONMENT: [(&str, &str); 6] = [
    ("PATH", "/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin"),
    ("HOME", "/root"),
    ("SHELL", SHELL),
    ("USER", "root"),
    ("LOGNAME", "root"),
    ("TERM", "vt102"),
];

/// Connects standard input, output and error of this process to the console; programs started later
/// inherit them. The kernel does not do this if `/dev` was empty.
pub fn take_console() {
    let opened = open("/dev/console").and_then(|console| {
        dup2_stdin(&console)?;
        dup2_stdout(&console)?;
        Ok(dup2_stderr(&console)?)
    });
    or_log("cannot open the console", opened);
}

/// Starts a script with its output on the console. Returns `None` if the script could not be
/// started.
pub fn script(path: &str) -> Option<Process> {
    let mut command = Command::new(path);
    command.stdin(Stdio::null());
    spawn(&mut command)
}

/// Starts a service. Returns `None` if the service could not be started.
pub fn service(service: Service, fpguest: &str) -> Option<Process> {
    match service {
        Service::Agent => {
            let mut command = Command::new(fpguest);
            command.arg("agent").stdin(Stdio::null());
            // The kernel log is limited in size, does not use the disk, and keeps the messages off
            // the console.
            command.stdout(open_log().map_or_else(|_| Stdio::null(), Stdio::from));
            command.stderr(open_log().map_or_else(|_| Stdio::null(), Stdio::from));
            spawn(&mut command)
        }
        Service::Shell => {
            let mut command = Command::new(SHELL);
            command.arg0("-/bin/sh");
            or_log(TERMINAL, attach(&mut command))?;
            spawn(&mut command)
        }
    }
}

/// Connects a program to the terminal and sets the terminal to its usual mode.
fn attach(command: &mut Command) -> io::Result<()> {
    let terminal = open(TERMINAL)?;
    let mut mode = tcgetattr(&terminal)?;
    // A previous program may have left the terminal in another mode.
    mode.input_modes = InputModes::ICRNL | InputModes::IXON;
    mode.output_modes = OutputModes::OPOST | OutputModes::ONLCR;
    mode.control_modes |= ControlModes::CREAD | ControlModes::HUPCL | ControlModes::CLOCAL;
    mode.local_modes = LocalModes::ISIG
        | LocalModes::ICANON
        | LocalModes::ECHO
        | LocalModes::ECHOE
        | LocalModes::ECHOK
        | LocalModes::ECHOCTL
        | LocalModes::ECHOKE
        | LocalModes::IEXTEN;
    tcsetattr(&terminal, OptionalActions::Now, &mode)?;
    command.stdin(terminal.try_clone()?);
    command.stdout(terminal.try_clone()?);
    command.stderr(terminal);
    Ok(())
}

/// Starts a program in a session of its own. Returns `None` if it could not be started.
pub fn spawn(command: &mut Command) -> Option<Process> {
    command.env_clear().envs(ENVIRONMENT).current_dir("/");
    let started = lead_session(command).spawn();
    let child = or_log(&command.get_program().to_string_lossy(), started)?;
    // The main loop reaps this process.
    Process::from_raw(i32::try_from(child.id()).ok()?)
}

/// Opens a terminal without making it the controlling terminal.
pub fn open(terminal: &str) -> io::Result<File> {
    let flags = i32::try_from(OFlags::NOCTTY.bits()).unwrap_or(0);
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(flags);
    options.open(terminal)
}

/// Returns the value of `result`, or writes the error to the kernel log and returns `None`.
pub fn or_log<T, E: Display>(what: &str, result: Result<T, E>) -> Option<T> {
    result.map_err(|error| tell(what, &error)).ok()
}

/// Writes a line to the kernel log, with the priority that reaches the console even in a quiet boot.
pub fn alert(line: &str) {
    log(&format!("<0>{line:.200}\n"));
}

fn tell(what: &str, error: &dyn Display) {
    log(&format!("fpguest init: {what}: {error}\n"));
}

fn log(line: &str) {
    // A single write creates a single log line. If the log cannot be opened, the message is lost.
    if let Ok(mut log) = open_log() {
        let _full = log.write_all(line.as_bytes());
    }
}

fn open_log() -> io::Result<File> {
    OpenOptions::new().write(true).open("/dev/kmsg")
}

/// Gives all programs the limits that they have in Docker.
pub fn raise_limits() {
    for (resource, limit) in [(Resource::Nofile, Some(1 << 20)), (Resource::Nproc, None)] {
        let both = Rlimit {
            current: limit,
            maximum: limit,
        };
        or_log("cannot raise a limit", setrlimit(resource, both));
    }
}
