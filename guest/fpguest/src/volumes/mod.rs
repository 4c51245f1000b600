//! `fpguest volumes`: the FUSE client that mounts a guest's volumes. The agent starts it for the first volume.
//!
//! It is a process of its own with a port of its own, because the agent itself uses volumes. It must never touch one.
//! All state of open files is in this process, and therefore in every snapshot.

mod client;
mod connection;
pub mod control;
pub mod cover;
mod device;
mod fork;
mod mounts;
mod nodes;
mod occupants;
mod outbox;
mod owned_locks;
mod pages;
mod port;
mod process;
mod recovery;
mod requests;
mod shutdown;
mod volume;
mod window;

use std::{
    io,
    os::{fd::AsFd as _, unix::net::UnixListener},
    sync::Arc,
};

use self::{client::Shared, control::Desired, mounts::Mounts};

/// Serves the agent on the listening socket that is the standard input.
pub fn run() -> io::Result<()> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    shutdown::block_signal();
    if let Err(error) = shutdown::outlive_services() {
        eprintln!(
            "fpguest volumes: cannot leave the agent's cgroup, so volumes end early in a shutdown: {error}"
        );
    }
    // All programs that use a volume wait for this one.
    rustix::process::setpriority_process(None, -20)?;
    // Dirty pages leave through this process, so it must not wait for them when memory is short.
    let _since_linux_5_6 = rustix::process::configure_io_flusher_behavior(true);

    let port = Arc::new(port::open()?);
    let shared = Arc::new(Shared::new(Arc::clone(&port)));
    shared.spawn(move |shared| port::receive(shared, &port))?;
    shared.spawn(Shared::keep_time)?;
    shared.spawn(shutdown::exit_when_asked)?;

    let mut mounts = Mounts::new(Arc::clone(&shared));
    loop {
        let (mut agent, _) = listener.accept()?;
        while let Ok(Desired { all, incarnation }) = control::receive(&mut agent) {
            shared.update(|client| {
                if client.incarnation != Some(incarnation) {
                    client.restart_as(incarnation);
                }
            });

            let _may_be_gone = control::send(&mut agent, &mounts.apply(&all));
        }
    }
}
