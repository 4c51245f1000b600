//! Tells whether a layer interferes with an installation of packages. If it does not, the packages can be installed
//! below the layer, with the same result as above it.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    ops::Bound,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::LazyLock,
};

/// The programs whose presence decides what a template installs, and with which package manager.
pub const PROGRAMS: &str = "apt-get apk zypper pacman dnf microdnf yum dpkg rpm sh \
    bash sudo curl git ss pgrep jq less ping ssh sshd socat fusermount3 iptables nft";
const PROGRAM_FOLDERS: &str = "bin sbin usr/local/bin usr/local/sbin";

/// The files and folders that package managers and the scripts of packages read.
const SETTINGS: &str = "\
    etc/apt etc/dpkg var/lib/apt var/lib/dpkg var/lib/ucf var/cache/debconf usr/share/keyrings sbin/policy-rc.d \
    etc/apk lib/apk etc/pacman.conf etc/pacman.d var/lib/pacman \
    etc/rpm var/lib/rpm lib/sysimage etc/dnf etc/yum etc/yum.conf etc/yum.repos.d etc/zypp \
    etc/passwd etc/group etc/shadow etc/gshadow etc/login.defs etc/adduser.conf etc/nsswitch.conf etc/pam.d \
    etc/ld.so.cache etc/ld.so.conf etc/ld.so.conf.d etc/ld.so.preload etc/alternatives etc/os-release lib/os-release \
    etc/ssl etc/pki etc/ca-certificates etc/ca-certificates.conf usr/share/ca-certificates \
    usr/local/share/ca-certificates";

/// The folders in which `ldconfig` finds libraries.
const LIBRARY_FOLDERS: [&str; 6] = [
    "lib",
    "lib64",
    "lib/x86_64-linux-gnu",
    "usr/local/lib",
    "usr/local/lib64",
    "usr/local/lib/x86_64-linux-gnu",
];

/// Folders that are links to each other in many images, and the name that stands for both.
const ALIASES: [(&str, &str); 5] = [
    ("usr/bin", "bin"),
    ("usr/sbin", "sbin"),
    ("usr/lib", "lib"),
    ("usr/lib64", "lib64"),
    ("var/run", "run"),
];

static SYSTEM: LazyLock<Footprint> = LazyLock::new(|| {
    let programs = PROGRAM_FOLDERS.split(' ').flat_map(|folder| {
        PROGRAMS
            .split(' ')
            .map(move |program| Path::new(folder).join(program))
    });
    let paths = SETTINGS.split(' ').map(PathBuf::from).chain(programs);
    Footprint(paths.map(|path| (path, Claim::Content)).collect())
});

/// Returns whether an entry of a layer changes something that an installation depends on.
pub fn is_changed_by(path: &Path, is_folder: bool) -> bool {
    !is_folder && (SYSTEM.collides_with(path, false) || is_library(&subject(path)))
}

fn is_library(path: &Path) -> bool {
    let folder = path.parent().unwrap_or(path);
    LIBRARY_FOLDERS
        .iter()
        .any(|known| folder.as_os_str() == *known)
        && path.to_string_lossy().contains(".so")
}

#[derive(Debug, PartialEq)]
enum Claim {
    /// The path must stay a folder.
    Folder,
    /// Nothing at or below the path may change.
    Content,
}

/// The paths that a layer has written or deleted.
#[derive(Debug, Default)]
pub struct Footprint(BTreeMap<PathBuf, Claim>);

impl Footprint {
    /// Adds an entry of the layer.
    pub fn add(&mut self, path: &Path, is_folder: bool) {
        let claim = if is_folder {
            Claim::Folder
        } else {
            Claim::Content
        };
        self.0.insert(subject(path), claim);
    }

    /// Returns whether an entry of another layer would replace or delete one of the paths.
    pub fn collides_with(&self, path: &Path, is_folder: bool) -> bool {
        let path = subject(path);
        if path
            .ancestors()
            .any(|above| self.0.get(above) == Some(&Claim::Content))
        {
            return true;
        }

        let mut following = self
            .0
            .range::<Path, _>((Bound::Included(&*path), Bound::Unbounded));
        !is_folder
            && following
                .next()
                .is_some_and(|(below, _)| below.starts_with(&path))
    }
}

/// Returns the path that an entry writes or deletes.
fn subject(entry: &Path) -> PathBuf {
    let name = entry.file_name().unwrap_or_default().as_bytes();
    let path = match name.strip_prefix(b".wh.") {
        Some(b".wh..opq") => entry.with_file_name(""),
        Some(hidden) => entry.with_file_name(OsStr::from_bytes(hidden)),
        None => entry.to_owned(),
    };

    ALIASES
        .iter()
        .find_map(|(alias, folder)| Some(Path::new(folder).join(path.strip_prefix(alias).ok()?)))
        .unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_some_files_change_the_system() {
        let changes = "var/lib/dpkg/status etc/passwd usr/bin/.wh.git usr/local/bin/jq etc/.wh..wh..opq var/.wh.lib \
            .wh..wh..opq usr/lib/x86_64-linux-gnu/libz.so.1 usr/lib/apk/db/installed etc";
        for path in changes.split(' ') {
            assert!(is_changed_by(path.as_ref(), false), "{path}");
        }

        let others = "testbed/etc/passwd testbed/.wh..wh..opq usr/local/bin/pytest etc/aptitude usr/bin/python \
            usr/local/lib/python3.12/site-packages/fast.so root/.bashrc";
        for path in others.split(' ') {
            assert!(!is_changed_by(path.as_ref(), false), "{path}");
        }
        assert!(!is_changed_by("etc/apt".as_ref(), true));
    }

    #[test]
    fn layers_may_share_folders_but_no_files() {
        let mut tools = Footprint::default();
        tools.add("etc/sudoers.d".as_ref(), true);
        tools.add("usr/lib/git-core/git".as_ref(), false);
        tools.add("opt/.wh.old".as_ref(), false);

        for (path, is_folder, collides) in [
            ("etc/sudoers.d", true, false),
            ("etc/sudoers.d/own", false, false),
            ("etc/sudoers.d", false, true),
            ("lib/git-core/git", false, true),
            ("usr/lib/git-core/git", true, true),
            ("usr/lib/.wh.git-core", false, true),
            ("usr/lib/git", false, false),
            ("opt/old/file", false, true),
        ] {
            assert_eq!(
                tools.collides_with(path.as_ref(), is_folder),
                collides,
                "{path}"
            );
        }
    }
}
