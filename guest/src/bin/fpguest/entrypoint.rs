//! `fpguest entrypoint`: runs the program of a container image, and ends the VM with its exit code.
//!
//! The program's terminal is the VM's console, so an image whose command is a shell keeps running.

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::{fs::OpenOptionsExt as _, process::ExitStatusExt as _},
    process::Stdio,
};

use fp_guest::container::{BUSYBOX, Config};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};

use crate::{
    agent::{kernel, local::Ask, users::User},
    ask,
};

/// Exit code for a program that cannot be started, as in a shell.
const NOT_STARTED: i32 = 127;
/// Exit code for a program that a signal ended, plus the signal's number.
const BY_SIGNAL: i32 = 128;

/// Returns if the image has no program, or if the machine is being shut down.
pub fn run() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let code = match runtime.block_on(supervise()) {
        Ok(None) => return Ok(()),
        Ok(Some(code)) => code,
        Err(error) => {
            writeln!(console()?, "fpguest: cannot start the entry point: {error}")?;
            NOT_STARTED
        }
    };
    rustix::termios::tcdrain(console()?)?;
    ask::run(&Ask::Exit { code })
}

async fn supervise() -> io::Result<Option<i32>> {
    let config = Config::load()?.ok_or_else(|| io::Error::other("this is no container image"))?;
    let mut words = config.entrypoint.iter().chain(&config.cmd);
    // `ENTRYPOINT [""]` removes an inherited entry point.
    let Some(program) = words.find(|word| !word.is_empty()) else {
        return Ok(None);
    };
    let user = User::find(&config.user).map_err(io::Error::other)?;
    let console = console()?;
    // Many programs open /dev/stdout.
    user.own(&console)?;
    let mut command = user.command(program.as_ref(), Some(&config));
    command
        .args(words)
        .env(
            "HOSTNAME",
            &*rustix::system::uname().nodename().to_string_lossy(),
        )
        .stdin(console.try_clone()?)
        .stdout(console.try_clone()?)
        .stderr(console);
    kernel::with_terminal(&mut command);
    let mut shutdown = signal(SignalKind::terminate())?;
    let mut child = Command::from(command)
        .spawn()
        .map_err(|error| io::Error::other(format!("{program}: {error}")))?;
    tokio::select! {
        status = child.wait() => {
            let status = status?;
            return Ok(status.code().or(status.signal().map(|signal| BY_SIGNAL + signal)));
        }
        _ = shutdown.recv() => {}
    }
    if let Some(pid) = child.id() {
        // busybox knows the names of signals.
        let signal = Some(&*config.stop_signal)
            .filter(|name| !name.is_empty())
            .unwrap_or("TERM");
        let mut kill = Command::new(BUSYBOX);
        kill.args(["kill", "-s", signal, &pid.to_string()])
            .stdin(Stdio::null())
            .status()
            .await?;
    }
    child.wait().await.map(|_| None)
}

fn console() -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NOCTTY)
        .open("/dev/ttyS0")
}
