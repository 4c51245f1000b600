//! Tells the loader of each program about the library.
//!
//! glibc reads `/etc/ld.so.preload`, also under `sudo` and `env -i`, and complains if a library in it is missing. So that
//! file is only a link to a list in memory, beside the library. On an exported disk or in a copy of `/etc`, the link
//! leads nowhere, which the loader ignores.
//!
//! musl has no such file, and a file with entries of the image's own is never changed. Programs then get the variable `LD_PRELOAD`.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use rustix::{
    fs::inotify::{self, CreateFlags, WatchFlags},
    io::read,
};
use tokio::io::{Interest, unix::AsyncFd};

use super::library;
use crate::{
    agent::kernel,
    state_directory::{self, IN_DEV, IN_ROOT, IN_RUN, PUBLIC},
};

pub const VARIABLE: &str = "LD_PRELOAD";
/// The library does nothing in a program that has this variable with the value `off`.
pub(super) const SWITCH: &str = "FORKYPIG_RESEED";
/// The file that glibc reads.
const FILE: &str = "/etc/ld.so.preload";

/// The library in a guest, or in a container inside the guest. Has the state directory, as programs see it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Preload(pub &'static str);

impl Preload {
    /// The directories in which some agent has kept the list.
    const ALL: [Self; 4] = [Self(IN_DEV), Self(IN_ROOT), Self(IN_RUN), Self(PUBLIC)];

    fn of_guest() -> Self {
        Self(state_directory::find())
    }

    /// The library's directory.
    pub fn home(self) -> PathBuf {
        Path::new(self.0).join(library::DIRECTORY)
    }

    /// The target of the link.
    pub fn list(self) -> PathBuf {
        Path::new(self.0).join("ld.so.preload")
    }

    /// The library's entry in the list and in the variable.
    pub fn entry(self) -> String {
        self.home().join(library::PATH).display().to_string()
    }

    pub fn write_list(self, path: &Path) -> io::Result<()> {
        library::write(path, (self.entry() + "\n").as_bytes())
    }

    /// Creates the link in the system at `root`, unless that is read-only, or has a file with entries of its own.
    pub fn link(self, root: &Path) -> io::Result<()> {
        let file = root.join(&FILE[1..]);
        let linked = if is_replaceable(root) {
            fs::remove_file(&file).and_then(|()| library::link(&self.list(), &file))
        } else {
            library::link(&self.list(), &file)
        };
        match linked {
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
            other => other,
        }
    }

    fn is_linked(self, root: &Path) -> bool {
        fs::read_link(root.join(&FILE[1..])).is_ok_and(|target| target == self.list())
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

fn has_link(root: &Path) -> bool {
    Preload::ALL.iter().any(|one| one.is_linked(root))
}

/// True if the file of the system at `root` has no entries, or is one of our links.
fn is_replaceable(root: &Path) -> bool {
    let file = root.join(&FILE[1..]);
    let is_regular = file.symlink_metadata().is_ok_and(|found| found.is_file());
    has_link(root) || is_regular && fs::read(file).is_ok_and(|text| text.trim_ascii().is_empty())
}

/// Returns the value of [`VARIABLE`] for a program of the guest, or `None` if it needs no change. `value_of` looks up the
/// program's variables.
pub fn variable<'a>(value_of: impl Fn(&str) -> Option<&'a [u8]>) -> Option<String> {
    let preload = Preload::of_guest();
    let own = str::from_utf8(value_of(VARIABLE).unwrap_or_default()).ok()?;
    let is_needed = value_of(SWITCH) != Some(b"off")
        && preload.needs_variable(Path::new("/"))
        && library::is_installed(&preload.home());
    is_needed.then(|| preload.added_to(own))
}

/// True for our own `/etc/ld.so.preload` link, which `diff` leaves out.
pub fn is_link(path: &Path) -> bool {
    path.as_os_str() == FILE && has_link(Path::new("/"))
}

/// Removes the link of an earlier boot. Nothing would save the entries that a user writes through it.
pub(super) fn uncover_guest() -> io::Result<()> {
    if has_link(Path::new("/")) {
        fs::remove_file(FILE)?;
    }
    Ok(())
}

/// Creates the guest's list and the link to it.
pub(super) fn cover_guest() -> io::Result<()> {
    let preload = Preload::of_guest();
    if !preload.list().exists() {
        preload.write_list(&preload.list())?;
    }

    let writes = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(&writes, preload.list(), WatchFlags::CLOSE_WRITE)?;
    let writes = kernel::watch(writes, Interest::READABLE)?;
    tokio::spawn(async move {
        if let Err(error) = follow_writes(&writes).await {
            eprintln!("fpguest agent: cannot save {FILE}: {error}");
        }
    });

    restore_link()
}

/// Creates the link if the guest has the library, and no file with entries of its own.
pub fn restore_link() -> io::Result<()> {
    let preload = Preload::of_guest();
    let root = Path::new("/");
    if preload.is_linked(root) {
        // truncate(2) causes no event for which the agent watches.
        return read_list(preload).map(drop);
    }
    let is_free = is_replaceable(root) || fs::symlink_metadata(FILE).is_err();
    if !is_free || !library::is_installed(&preload.home()) {
        return Ok(());
    }

    preload.write_list(&preload.list())?;
    preload.link(root)
}

/// Returns the user's entries in the list. If the list is empty, it gets our entry back.
fn read_list(preload: Preload) -> io::Result<String> {
    let list = String::from_utf8_lossy(&fs::read(preload.list())?).into_owned();
    if list.trim().is_empty() {
        // Appending cannot overwrite an entry that the user adds at this moment.
        let mut file = File::options().append(true).open(preload.list())?;
        file.write_all((preload.entry() + "\n").as_bytes())?;
    }
    Ok(list.replace(&preload.entry(), "").trim_start().to_owned())
}

/// What a user writes through the link would be lost at the next boot. So a file with those entries replaces the link.
async fn follow_writes(writes: &AsyncFd<OwnedFd>) -> io::Result<()> {
    loop {
        let take_events = |writes: &OwnedFd| Ok(read(writes, &mut [0; 256])?);
        writes.async_io(Interest::READABLE, take_events).await?;

        let own = read_list(Preload::of_guest())?;
        if !own.is_empty() {
            let new = format!("{FILE}.new");
            library::write(Path::new(&new), own.as_bytes())?;
            fs::rename(new, FILE)?;
        }
    }
}
