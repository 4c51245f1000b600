//! Confines QEMU processes. Every process that runs a guest's code is started with [`Confinement::apply`].
//!
//! The agent prepares the namespaces and the [loans](crate::loan). The preloaded library enters them, changes the user
//! and restricts the system calls before QEMU's main function runs (`preload/confinement.c`).

mod protocol;
mod root;

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use os::{
    jail::NetworkJail,
    privileges::Privilege,
    sys::{
        spawn::{FIRST_FD, Spawn},
        writers::has_writers,
    },
};

use self::{
    protocol::{HAND_OVER_VARIABLE, MARKER, REFUSAL_PREFIX, SAME_USER},
    root::Root,
};
use crate::{
    layout::{self, Layout},
    loan::{Loan, Mode},
    preload,
    program::Program,
};

pub(crate) use self::protocol::{COPYABLE_VARIABLE, SETTINGS_VARIABLE};

/// How long a file may stay open for writing after its last writer has closed it. A process that the agent is starting
/// has copies of all the agent's descriptors until it executes its program.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(3);

/// What confines the QEMU processes of a node.
#[derive(Debug)]
pub struct Confinement {
    /// The data directory, without symbolic links.
    data: PathBuf,
    namespaces: io::Result<Namespaces>,
    /// System calls that the administrator has allowed in addition.
    more_calls: Vec<String>,
}

#[derive(Debug)]
struct Namespaces {
    network: NetworkJail,
    root: Root,
}

/// What one process is given.
#[derive(Debug)]
pub(crate) struct Rights {
    /// User id and group id; `None` for those of the agent.
    pub user: Option<(u32, u32)>,
    /// The process cannot make a file longer than this.
    pub max_file_bytes: u64,
    /// The files that QEMU opens while it starts.
    pub loans: Vec<Loan>,
}

impl Confinement {
    /// Creates the namespaces, if this host allows it: see [`Self::namespace_problem`].
    pub fn new(layout: &Layout, more_calls: Vec<String>) -> io::Result<Self> {
        let data = fs::canonicalize(layout.root())?;
        let namespaces = NetworkJail::new().and_then(|network| {
            let root = Root::new(&data)?;
            Ok(Namespaces { network, root })
        });
        Ok(Self {
            data,
            namespaces,
            more_calls,
        })
    }

    /// Why processes get no namespaces. They still get their user and the filter of system calls.
    pub fn namespace_problem(&self) -> Option<&io::Error> {
        self.namespaces.as_ref().err()
    }

    /// The system calls that are allowed beyond the built-in list.
    pub fn more_calls(&self) -> &[String] {
        &self.more_calls
    }

    /// Whether the file system of the layers can tell that a process still writes to a frozen one.
    pub fn can_find_writers(&self) -> io::Result<bool> {
        match has_writers(&File::open(self.data.join(layout::TRACKING_LIBRARY))?) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Returns the start of a process with the preloaded library and without a network. It is not confined any further.
    pub(crate) fn spawn(&self, program: &Program, output: File) -> io::Result<Spawn> {
        let network = self.namespaces.as_ref().ok();
        Ok(Spawn {
            env: vec![("LD_PRELOAD", layout::TRACKING_LIBRARY.into())],
            directory: self.data.clone(),
            network: network.map(|all| all.network.descriptor()).transpose()?,
            ..Spawn::new(&program.path, &[], output)
        })
    }

    /// Completes a start from [`Self::spawn`], so that the process confines itself. Appends to its arguments, its
    /// environment and its descriptors. The paths of loans are relative to `data`. Blocks while it opens them.
    pub(crate) fn apply(
        &self,
        spawn: &mut Spawn,
        program: &Program,
        data: &Path,
        mut rights: Rights,
    ) -> io::Result<()> {
        let mut mounts = -1;
        if let Ok(Namespaces { root, .. }) = &self.namespaces {
            root.furnish(program)?;
            spawn.args.extend(Root::ARGUMENTS.map(OsString::from));
            spawn.env.extend(Root::variables());
            mounts = add_descriptor(spawn, root.descriptor()?);
        }

        // The request waits in the socket until the library reads it.
        rights.loans.extend([
            Loan::reusable("/dev/null", Mode::ReadWrite),
            // GLib seeds its random numbers from it.
            Loan::reusable("/dev/urandom", Mode::Read),
        ]);
        let (socket, far_end) = UnixStream::pair()?;
        preload::send_loans(&socket, data, &rights.loans)?;
        let loans = add_descriptor(spawn, far_end.into());

        let (uid, gid) = rights.user.unwrap_or((SAME_USER, SAME_USER));
        let max_file_bytes = rights.max_file_bytes;
        let more_calls = self.more_calls.join(" ");
        let settings = format!("{uid} {gid} {max_file_bytes} {mounts} {loans} {more_calls}");
        spawn.env.push((SETTINGS_VARIABLE, settings.into()));
        self.mark(spawn);
        Ok(())
    }

    /// Appends the argument by which a confined process is recognized.
    pub(crate) fn mark(&self, spawn: &mut Spawn) {
        if Privilege::SysPtrace.is_held() {
            spawn.args.push(MARKER.into());
        } else {
            spawn.env.push((HAND_OVER_VARIABLE, "1".into()));
            spawn.args.push(marker_with_directory(&self.data));
        }
    }
}

/// The last argument of a process whose agent cannot read its working directory. It shows which node the process belongs to.
pub(crate) fn marker_with_directory(data: &Path) -> OsString {
    let mut marker = OsString::from(format!("{MARKER}="));
    marker.push(data);
    marker
}

/// Gives a process a further descriptor, and returns its number there.
pub(crate) fn add_descriptor(spawn: &mut Spawn, descriptor: OwnedFd) -> i32 {
    spawn.fds.push(descriptor);
    FIRST_FD + spawn.fds.len() as i32 - 1
}

/// Whether the library accepts `text` as a system call: a name, a number, or `ioctl:` and the number of a request.
pub fn is_system_call(text: &str) -> bool {
    const NAMES: &str = include_str!(concat!(env!("OUT_DIR"), "/system_call_names.h"));

    let number = text.strip_prefix("ioctl:").unwrap_or(text);
    let is_number = match number.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(hex, 16).is_ok(),
        None => number.parse::<u32>().is_ok(),
    };
    is_number || NAMES.split('"').skip(1).step_by(2).any(|name| name == text)
}

/// Returns the names of the system calls that a process's log reports as refused. The log is untrusted.
pub fn refused_calls(log: &str) -> BTreeSet<String> {
    log.lines()
        .filter_map(|line| line.strip_prefix(REFUSAL_PREFIX))
        .filter(|name| is_system_call(name))
        .map(str::to_owned)
        .collect()
}

/// Adds advice to the log of a process that has ended because it lacked the library.
pub(crate) fn explain_start(log: String) -> String {
    if !log.contains(MARKER) {
        return log;
    }
    format!(
        "{log}; the library that confines QEMU was not loaded: QEMU must be linked dynamically, a wrapper must keep \
         LD_PRELOAD, and the data directory must not be mounted with noexec"
    )
}

/// Fails if a process can still write to `file`, which must be open for reading only. A confined process cannot open
/// files, so it never can again afterwards. Blocks.
///
/// Succeeds on a file system that cannot tell: see [`Confinement::can_find_writers`].
pub(crate) fn ensure_no_writers(file: &File) -> io::Result<()> {
    let deadline = Instant::now() + WRITERS_TIMEOUT;
    loop {
        match has_writers(file) {
            Ok(true) if Instant::now() < deadline => thread::sleep(Duration::from_millis(1)),
            Ok(true) => {
                return Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    "a process still has it open for writing; if that is the VM's QEMU, its guest may have taken it \
                     over: stop the VM",
                ));
            }
            Err(error) if error.kind() != io::ErrorKind::Unsupported => return Err(error),
            Ok(false) | Err(_) => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_are_taken_from_a_log() {
        let log = format!(
            "warning\n{REFUSAL_PREFIX}socket\n{REFUSAL_PREFIX}ioctl:0xae9b\n{REFUSAL_PREFIX}\x1b[2J\n{REFUSAL_PREFIX}\n"
        );
        assert_eq!(
            Vec::from_iter(refused_calls(&log)),
            ["ioctl:0xae9b", "socket"]
        );
    }
}
