//! Writes the library and its counter to a directory in memory.
//!
//! One path, `${PLATFORM}/reseed.so`, leads each loader to its own build. glibc replaces the variable with the name of
//! the CPU, musl takes it literally, and a shell that reads the path replaces it with nothing.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
};

use rustix::{
    fs::{StatVfsMountFlags, statvfs},
    mount::{MountFlags, mount},
};

/// The name of the directory, in the state directory.
pub const DIRECTORY: &str = "reseed";
/// The library, relative to the directory.
pub const PATH: &str = "${PLATFORM}/reseed.so";
/// A number of 32 bits, which programs map. It is raised in place, and never replaced or shortened.
pub const COUNTER: &str = "generation";
/// Where AWS-LC looks for such a counter.
pub const SYSGENID: &str = "/dev/sysgenid";

const FILES: [(&str, &[u8]); 4] = [
    (
        "glibc/reseed.so",
        include_bytes!(concat!(env!("OUT_DIR"), "/glibc.so")),
    ),
    (
        "musl/reseed.so",
        include_bytes!(concat!(env!("OUT_DIR"), "/musl.so")),
    ),
    // Coverage reports leave out what is in `node_modules`.
    (
        "node_modules/node.cjs",
        include_bytes!("../../../reseed/node.cjs"),
    ),
    // This one is empty. Without it, the loader of each 32-bit program would print an error.
    (
        "i386/reseed.so",
        include_bytes!(concat!(env!("OUT_DIR"), "/i386.so")),
    ),
];
/// Links and their targets.
const LINKS: [(&str, &str); 7] = [
    ("x86_64", "glibc"),
    ("haswell", "glibc"),
    ("xeon_phi", "glibc"),
    ("i586", "i386"),
    ("i686", "i386"),
    ("${PLATFORM}", "musl"),
    // This build also works with glibc.
    ("reseed.so", "musl/reseed.so"),
];

/// Fills the directory, unless it is complete. Returns the counter.
pub fn install(home: &Path) -> io::Result<File> {
    if !is_installed(home) {
        create_directory(home)?;
        if statvfs(home)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
            mount(
                "tmpfs",
                home,
                "tmpfs",
                MountFlags::NOSUID | MountFlags::NODEV,
                c"mode=0755",
            )?;
        }
        fill(home)?;
    }

    link(&home.join(COUNTER), Path::new(SYSGENID))?;
    File::options()
        .read(true)
        .write(true)
        .open(home.join(COUNTER))
}

pub fn is_installed(home: &Path) -> bool {
    fs::metadata(home.join(COUNTER)).is_ok_and(|counter| counter.len() > 0)
}

pub fn fill(home: &Path) -> io::Result<()> {
    for directory in ["glibc", "musl", "i386", "node_modules", "bin"] {
        create_directory(&home.join(directory))?;
    }
    for (name, content) in FILES {
        write(&home.join(name), content)?;
    }
    for (name, target) in LINKS {
        link(Path::new(target), &home.join(name))?;
    }
    link(&std::env::current_exe()?, &home.join("bin/runc"))?;

    // Last, because it marks the directory as complete.
    write(&home.join(COUNTER), &[0; 4])
}

/// Creates a directory that all users can read, whatever the umask is.
fn create_directory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
}

/// Writes a file that all users can read, whatever the umask is.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    fs::write(path, content)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
}

/// Creates a link, unless the path exists.
pub fn link(target: &Path, path: &Path) -> io::Result<()> {
    match symlink(target, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}
