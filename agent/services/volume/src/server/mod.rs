//! The process of a server: a thread for each connection, and its end.

pub mod commands;
mod gate;
mod upkeep;

use std::{
    io::{self, Write as _},
    os::unix::net::UnixListener,
    panic, process,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use os::sys::spawn::given_listener;
use parking_lot::Mutex;

use self::{
    commands::{Next, Server},
    upkeep::Upkeep,
};
use crate::{
    confine::confine, control::Settings, disk::beneath::if_present, files::inode::stat,
    volume::Volume,
};

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// A server ends if no agent has connected for this long.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);
/// Pause after a connection could not be served, usually for lack of descriptors or threads.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves a volume on the socket that the agent has passed. The process must be root's, and have one thread.
pub fn run(settings: &Settings) -> io::Result<()> {
    let listener = given_listener()?;
    let volume = Volume::open(confine(settings)?, settings.limits)?;
    let server = Arc::new(Server::new(volume)?);

    // A new server is safer than one that lacks a thread.
    panic::set_hook(Box::new(|panic| {
        let _lost = writeln!(io::stderr(), "{panic}");
        process::exit(101);
    }));

    let activity = Activity::new(Mutex::new(Instant::now()));
    thread::Builder::new().spawn({
        let server = Arc::clone(&server);
        move || keep_up(&server)
    })?;
    thread::Builder::new().spawn({
        let server = Arc::clone(&server);
        let activity = Arc::clone(&activity);
        move || loop {
            if let Err(error) = accept(&listener, &server, &activity) {
                log("accept a connection", Err(error));
                thread::sleep(ACCEPT_PAUSE);
            }
        }
    })?;

    while !is_deleted(&server.volume) {
        thread::sleep(PUBLISH_INTERVAL);
        let is_idle = is_idle(&activity) && server.volume.locks.on_host.is_empty();
        if is_idle {
            server.gate.close();
            return server.volume.publish();
        }
        log(
            "write the usage and the open files",
            server.volume.publish(),
        );
    }
    Ok(())
}

/// When the last connection ended. Each connection holds a reference.
type Activity = Arc<Mutex<Instant>>;

fn is_idle(activity: &Activity) -> bool {
    // The main thread and the accepting one hold the other two.
    Arc::strong_count(activity) == 2 && activity.lock().elapsed() > IDLE_TIMEOUT
}

fn is_deleted(volume: &Volume) -> bool {
    matches!(
        if_present(stat(&volume.tree.roots.own, b"format")),
        Ok(None)
    )
}

fn accept(listener: &UnixListener, server: &Arc<Server>, activity: &Activity) -> io::Result<()> {
    let stream = Arc::new(listener.accept()?.0);
    let server = Arc::clone(server);
    let activity = Arc::clone(activity);
    thread::Builder::new().spawn(move || {
        match server.serve(&stream) {
            // The agent sees the end of this connection only when the process ends.
            Ok(Next::Exit) => process::exit(0),
            other => log("carry out a command", other.map(drop)),
        }
        *activity.lock() = Instant::now();
    })?;
    Ok(())
}

fn keep_up(server: &Server) {
    let mut upkeep = Upkeep::default();
    loop {
        if !server.gate.is_closed() {
            log("free and count the space", upkeep.round(&server.volume));
        }
        thread::sleep(upkeep::INTERVAL);
    }
}

fn log(action: &str, outcome: io::Result<()>) {
    if let Err(error) = outcome {
        let _lost = writeln!(io::stderr(), "cannot {action}: {error}");
    }
}
