//! Takes from the process all but the volume: its root folder, its user, and most system calls. This is the second line of
//! defence, for a guest that takes over the server.

mod syscalls;

use std::{
    fs::{DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown},
};

use os::sys::spawn::become_user;
use rustix::{
    fs::{AtFlags, Gid, Mode, OFlags, Uid, chownat, fchmod},
    mount::{OpenTreeFlags, open_tree},
    process::{
        DumpableBehavior, Resource, Rlimit, chroot, fchdir, getrlimit, set_dumpable_behavior,
        setrlimit, umask,
    },
};

use crate::{
    control::{Backing, Settings},
    disk::{
        beneath::{self, Name},
        roots::Roots,
        walk::{Visitor, parent_of, walk},
    },
};

/// Creates the volume's folder if it is missing, and confines the process to it.
pub fn confine(settings: &Settings) -> io::Result<Roots> {
    let own = settings.folder.display();
    let files = match &settings.backing {
        Backing::HostFolder(path) => path.display(),
        Backing::Local | Backing::Shared => settings.folder.display(),
    };
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&settings.folder);
    created.map_err(explain(format!("cannot create {own}")))?;
    let mut roots = Roots::open(settings).map_err(explain(format!("cannot open {files}")))?;

    let mut user = User::of(
        roots.host_folder.as_ref().unwrap_or(&roots.own),
        settings.user,
    )?;
    user.take_over(&roots.own).map_err(explain(format!(
        "cannot change the owner of {own} (NFS needs no_root_squash)"
    )))?;
    if let Some(folder) = &mut roots.host_folder {
        *folder = detach(folder).map_err(explain(format!(
            "cannot mount {files} (the agent needs CAP_SYS_ADMIN)"
        )))?;
    }

    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    )?;
    umask(Mode::empty());

    fchdir(&roots.own)?;
    chroot(".")?;
    become_user(user.uid, user.gid)?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    syscalls::restrict().map_err(io::Error::other)?;

    if let Some(folder) = &roots.host_folder {
        let advice = format!(
            "user {} cannot read {files} (give it an owner or a group other than root)",
            user.uid
        );
        beneath::open(folder, ".", OFlags::DIRECTORY).map_err(explain(advice))?;
    }
    Ok(roots)
}

fn explain(what: String) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

/// Returns a mount of the folder that is attached nowhere, so that `..` does not lead out of it.
fn detach(folder: &File) -> io::Result<File> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(open_tree(folder, "", flags)?.into())
}

struct User {
    uid: u32,
    gid: u32,
}

impl User {
    /// The owner and the group of a folder, with `default` in place of root.
    fn of(folder: &File, default: u32) -> io::Result<Self> {
        if default == 0 {
            return Err(io::Error::other(
                "the server of a volume does not run as root",
            ));
        }
        let metadata = folder.metadata()?;
        let [uid, gid] =
            [metadata.uid(), metadata.gid()].map(|id| if id == 0 { default } else { id });
        Ok(Self { uid, gid })
    }

    /// Makes this user the owner of a folder that is new, or whose host folder has got another owner.
    fn take_over(&mut self, own: &File) -> io::Result<()> {
        if own.metadata()?.uid() != self.uid {
            fchmod(own, Mode::RWXU)?;
            walk(own, self)?;
            fchown(own, Some(self.uid), Some(self.gid))?;
            parent_of(own)?.sync_all()?;
        }
        Ok(())
    }
}

impl Visitor for User {
    fn file(&mut self, parent: &File, name: Name<'_>) -> io::Result<()> {
        let uid = Some(Uid::from_raw(self.uid));
        let gid = Some(Gid::from_raw(self.gid));
        beneath::if_present(chownat(
            parent,
            name.bytes(),
            uid,
            gid,
            AtFlags::SYMLINK_NOFOLLOW,
        ))
        .map(drop)
    }

    fn enter(&mut self, parent: &File, name: Name<'_>) -> io::Result<bool> {
        self.file(parent, name).map(|()| true)
    }
}
