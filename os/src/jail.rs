//! A network namespace without links, for processes that must not reach any network.

use std::{
    fs::{self, File},
    io,
    os::fd::OwnedFd,
    thread,
};

use crate::sys::spawn::{leave_network, leave_processes, start_loopback};

/// The groups that may open ping sockets. Each network namespace has its own setting.
const PING_GROUPS: &str = "/proc/sys/net/ipv4/ping_group_range";

/// Runs `start` on a thread whose only network is a loopback interface of its own. `start` may start one process. When
/// that process ends, the kernel ends all its descendants. Needs `CAP_SYS_ADMIN`.
pub fn start_isolated<T: Send>(start: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    on_new_thread(|| {
        leave_network()?;
        start_loopback()?;
        leave_processes()?;
        start()
    })
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, work)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The namespace exists while this value or a process in it does. Even its loopback interface is down.
#[derive(Debug)]
pub struct NetworkJail(OwnedFd);

impl NetworkJail {
    /// Creates a namespace. Needs `CAP_SYS_ADMIN`.
    pub fn new() -> io::Result<Self> {
        on_new_thread(|| {
            let ping_groups = fs::read(PING_GROUPS);
            leave_network()?;
            // QEMU forwards pings only if it can open such a socket. Containers may not change the setting.
            let _no_pings = ping_groups.and_then(|groups| fs::write(PING_GROUPS, groups));
            Ok(Self(File::open("/proc/thread-self/ns/net")?.into()))
        })
    }

    /// Returns a descriptor for [`crate::sys::spawn::Spawn::network`].
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        self.0.try_clone()
    }
}
