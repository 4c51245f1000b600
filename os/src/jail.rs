//! Namespaces for processes that must reach neither a network nor the host's files.

use std::{
    fs::File,
    io,
    os::fd::{AsFd as _, AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
    thread,
};

use rustix::{
    fs::CWD,
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags,
        UnmountFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen, mount_change,
        move_mount, unmount,
    },
    process::{fchdir, pivot_root},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use crate::sys::spawn::{leave_mounts, leave_network, leave_processes, start_loopback};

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

pub(crate) fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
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
            leave_network()?;
            Ok(Self(File::open("/proc/thread-self/ns/net")?.into()))
        })
    }

    /// Returns a descriptor for [`crate::sys::spawn::Spawn::network`].
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        self.0.try_clone()
    }
}

/// A mount namespace whose only file system is a tmpfs, which belongs to root and begins empty. The namespace exists
/// while this value or a process in it does.
#[derive(Debug)]
pub struct RootJail {
    namespace: OwnedFd,
    folder: OwnedFd,
}

impl RootJail {
    /// Creates a namespace. Needs `CAP_SYS_ADMIN`.
    pub fn new() -> io::Result<Self> {
        let options = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&options, "mode", "0755")?;
        fsconfig_create(&options)?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
        let folder = fsmount(&options, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;

        let namespace = on_new_thread(|| namespace_with_root(&folder))?;
        Ok(Self { namespace, folder })
    }

    /// Returns a descriptor of the namespace, for setns(2).
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        self.namespace.try_clone()
    }

    /// Returns the path at which this process reaches the namespace's file `inside`.
    pub fn path(&self, inside: &Path) -> PathBuf {
        let root = PathBuf::from(format!("/proc/self/fd/{}", self.folder.as_raw_fd()));
        root.join(inside.strip_prefix("/").unwrap_or(inside))
    }
}

/// Moves the calling thread into a new mount namespace with nothing but `folder`. Returns the namespace.
fn namespace_with_root(folder: &OwnedFd) -> io::Result<OwnedFd> {
    leave_mounts()?;
    let namespace = OwnedFd::from(File::open("/proc/thread-self/ns/mnt")?);

    // This leaves a chroot, in which the next calls would fail.
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
    // Otherwise the host's own mounts would change as well.
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )?;

    // pivot_root(2) describes this sequence, which needs no mount point.
    let by_descriptor = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    move_mount(folder, "", CWD, "/", by_descriptor)?;
    fchdir(folder)?;
    pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    Ok(namespace)
}
