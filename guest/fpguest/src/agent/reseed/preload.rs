//! Tells the loader of each program about the library.
//!
//! glibc reads `/etc/ld.so.preload`, also under `sudo` and `env -i`, and complains if a library in it is missing. So that
//! file is only a link to a list in memory, beside the library. On an exported disk or in a copy of `/etc`, the link
//! leads nowhere, which the loader ignores.
//!
//! musl has no such file, and a file of the image's own is never changed. Programs then get the variable `LD_PRELOAD`.

use std::{fs, io, os::fd::OwnedFd, path::Path};

use rustix::{
    fs::inotify::{self, CreateFlags, WatchFlags},
    io::read,
};
use tokio::io::{Interest, unix::AsyncFd};

use super::{homes, library};
use crate::agent::kernel;

pub const VARIABLE: &str = "LD_PRELOAD";
/// The file that glibc reads.
const FILE: &str = "/etc/ld.so.preload";

/// The library in a guest, or in a container inside the guest.
#[derive(Debug, Clone, Copy)]
pub(super) struct Preload {
    /// The library's directory, as programs see it.
    pub home: &'static str,
    /// The target of the link, as programs see it.
    pub list: &'static str,
}

pub(super) const IN_GUEST: Preload = Preload {
    home: homes::IN_GUEST,
    list: "/run/forkypig/ld.so.preload",
};

impl Preload {
    /// The library's entry in the list and in the variable.
    pub fn entry(self) -> String {
        format!("{}/{}", self.home, library::PATH)
    }

    pub fn write_list(self, path: &Path) -> io::Result<()> {
        library::write(path, (self.entry() + "\n").as_bytes())
    }

    /// Creates the link in the system at `root`, unless that has a file of its own or is read-only.
    pub fn link(self, root: &Path) -> io::Result<()> {
        match library::link(Path::new(self.list), &root.join(&FILE[1..])) {
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
            other => other,
        }
    }

    fn is_linked(self, root: &Path) -> bool {
        fs::read_link(root.join(&FILE[1..])).is_ok_and(|target| target == Path::new(self.list))
    }

    /// Whether the programs of the system at `root` load the library only if the variable names it.
    pub fn needs_variable(self, root: &Path) -> bool {
        let has = |path| root.join(path).symlink_metadata().is_ok();
        !self.is_linked(root) || (has("lib/ld-musl-x86_64.so.1") && !has("etc/ld.so.conf"))
    }

    /// Returns the variable's value with the library. The program's own libraries come first.
    pub fn added_to(self, own: &str) -> String {
        let entry = self.entry();
        if own.contains(&entry) {
            own.to_owned()
        } else if own.is_empty() {
            entry
        } else {
            format!("{own}:{entry}")
        }
    }
}

/// Returns the value of [`VARIABLE`] for a program of the guest that would get `own`. `None` if it needs no change.
pub fn variable(own: &str) -> Option<String> {
    let is_needed =
        IN_GUEST.needs_variable(Path::new("/")) && library::is_installed(Path::new(IN_GUEST.home));
    is_needed.then(|| IN_GUEST.added_to(own))
}

/// Whether this path is the guest's link, which is no change of a user's.
pub fn is_link(path: &Path) -> bool {
    path.as_os_str() == FILE && IN_GUEST.is_linked(Path::new("/"))
}

/// Removes the link of an earlier boot. Nothing would save the entries that a user writes through it.
pub(super) fn uncover_guest() -> io::Result<()> {
    if IN_GUEST.is_linked(Path::new("/")) {
        fs::remove_file(FILE)?;
    }
    Ok(())
}

/// Creates the guest's list and the link to it.
pub(super) fn cover_guest() -> io::Result<()> {
    if !Path::new(IN_GUEST.list).exists() {
        IN_GUEST.write_list(Path::new(IN_GUEST.list))?;
    }

    let writes = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(&writes, IN_GUEST.list, WatchFlags::CLOSE_WRITE)?;
    let writes = kernel::watch(writes, Interest::READABLE)?;
    tokio::spawn(async move {
        if let Err(error) = keep_added_entries(&writes).await {
            eprintln!("fpguest agent: cannot save {FILE}: {error}");
        }
    });

    IN_GUEST.link(Path::new("/"))
}

/// What a user writes through the link would be lost at the next boot. So a file with those entries replaces the link.
async fn keep_added_entries(writes: &AsyncFd<OwnedFd>) -> io::Result<()> {
    loop {
        let take_events = |writes: &OwnedFd| Ok(read(writes, &mut [0; 256])?);
        writes.async_io(Interest::READABLE, take_events).await?;

        let list = fs::read(IN_GUEST.list)?;
        let own = String::from_utf8_lossy(&list).replace(&IN_GUEST.entry(), "");
        if !own.trim().is_empty() {
            let new = format!("{FILE}.new");
            library::write(Path::new(&new), own.trim_start().as_bytes())?;
            fs::rename(new, FILE)?;
        }
    }
}
