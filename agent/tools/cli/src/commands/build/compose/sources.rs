//! Collects the files of this computer that a project needs, and decides where the guest gets them.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Component, Path, PathBuf},
};

use builder::work::{about, refused};
use client::failure::Failure;
use container::{bundle::Bundle, context::Context, dockerfile::absolute};
use proto::v1::ComposeSources;

use crate::text;

/// These paths, and all above and below them, describe the machine on which Docker runs. They are never copied.
const OF_GUEST: &str = "/bin /boot /dev /etc/docker /etc/forkypig /etc/hostname /etc/hosts /etc/machine-id \
    /etc/resolv.conf /lib /lib64 /proc /run /sbin /sys /tmp/.X11-unix /usr/bin /usr/lib/modules \
    /usr/lib/x86_64-linux-gnu /usr/libexec /usr/sbin /var/lib/docker /var/log/journal /var/run";
/// As in Linux.
const MAX_LINKS: usize = 40;

/// Takes paths that are absolute, or relative to `folder`.
#[derive(Default)]
pub struct Sources {
    folder: PathBuf,
    /// If set, a tree in `folder` brings only these paths along.
    only: Option<BTreeSet<PathBuf>>,
    entries: BTreeSet<PathBuf>,
    absent: Vec<String>,
    /// Whether a path would lead elsewhere if the folder moved. All files then keep their paths in the guest.
    is_in_place: bool,
}

impl Sources {
    pub fn new(folder: PathBuf, only: Option<BTreeSet<PathBuf>>) -> Self {
        Self {
            folder,
            only,
            ..Self::default()
        }
    }

    pub fn absolute(&self, path: &Path) -> PathBuf {
        clean(&self.folder.join(path))
    }

    /// Adds a file, and returns its text.
    pub fn read(&mut self, file: &Path) -> Result<String, Failure> {
        self.add(file, "")?;
        fs::read(self.absolute(file))
            .and_then(|bytes| text::check_lines(text::decode_lossy(&bytes)))
            .map_err(|error| about(file.display(), &refused(error)))
    }

    /// Like [`Self::read`], for a file that need not exist.
    pub fn read_optional(&mut self, file: &Path) -> Result<Option<String>, Failure> {
        let exists = self.absolute(file).is_file();
        exists.then(|| self.read(file)).transpose()
    }

    /// Adds a file or a tree, and the links that lead to it. `ignore` is the text of a `.dockerignore`.
    pub fn add(&mut self, path: &Path, ignore: &str) -> Result<(), Failure> {
        let added = self.add_tree(path, ignore);
        added.map_err(|error| about(self.absolute(path).display(), &refused(error)))
    }

    fn add_tree(&mut self, path: &Path, ignore: &str) -> io::Result<()> {
        let Some(real) = self.follow(path.to_owned())? else {
            eprintln!("warning: the project gets the VM's {path:?}, not yours");
            return Ok(());
        };
        if !self.absolute(path).try_exists()? {
            eprintln!("warning: {:?} does not exist", self.absolute(path));
            self.absent.push(path.to_string_lossy().into_owned());
            return Ok(());
        }

        if real.metadata()?.is_dir() {
            let below = Context::new(&real, ignore)?.below("".as_ref())?;
            let below = below.iter().map(|child| real.join(child));
            let is_wanted = |path: &PathBuf| match (&self.only, path.strip_prefix(&self.folder)) {
                (Some(only), Ok(inside)) => only.contains(inside),
                _ => true,
            };
            self.entries.extend(below.filter(is_wanted));
        } else if !real.is_file() {
            return Err(io::Error::other("only files and directories can be copied"));
        }
        if self.entries.insert(real.clone()) && !real.starts_with(&self.folder) {
            eprintln!("from outside the project's directory: {real:?}");
        }
        Ok(())
    }

    /// Adds the links in a path, and returns their end. `None` if that belongs to the guest.
    fn follow(&mut self, mut path: PathBuf) -> io::Result<Option<PathBuf>> {
        for _ in 0..MAX_LINKS {
            let full = self.absolute(&path);
            if self.is_of_guest(&full) {
                return Ok(None);
            }
            self.is_in_place |= leaves_folder(&path);
            if path.is_absolute() {
                self.add_passed_folders(&path);
            }

            let links = full.ancestors().filter(|part| self.is_link(part));
            let Some(link) = links.last() else {
                return Ok(Some(full));
            };
            self.entries.insert(link.to_owned());
            path = relative(&self.folder, link).with_file_name(link.read_link()?);
            path.push(relative(link, &full));
        }
        Err(rustix::io::Errno::LOOP.into())
    }

    /// Compose leaves `..` in an absolute path, so the guest needs the folders before it.
    fn add_passed_folders(&mut self, path: &Path) {
        let turns = path.ancestors().filter(|part| part.ends_with(".."));
        for folder in turns.filter_map(Path::parent).map(clean) {
            if folder.is_dir() && !self.is_of_guest(&folder) {
                self.entries.insert(folder);
            }
        }
    }

    /// Links that lead to the folder, and those such as `/home`, are folders in the guest.
    fn is_link(&self, path: &Path) -> bool {
        path.is_symlink() && !self.folder.starts_with(path) && path.iter().count() > 2
    }

    fn is_of_guest(&self, path: &Path) -> bool {
        let all = OF_GUEST.split(' ').map(Path::new);
        let mut others = all.filter(|own| !self.folder.starts_with(own));
        path != self.folder && others.any(|own| path.starts_with(own) || own.starts_with(path))
    }

    pub fn finish(self) -> Result<(Bundle, ComposeSources), Failure> {
        let mut sources = ComposeSources::default();
        let mut root = self.folder.as_path();
        if self.is_in_place {
            sources.folder = self.folder.to_string_lossy().into_owned();
            root = Path::new("/");
        }

        let mut bundle = Bundle::default();
        for path in &self.entries {
            let name = Path::new(".").join(relative(root, path));
            let added = bundle.add_with_owner(&name, path, self.is_link(path));
            added.map_err(|error| about(path.display(), &refused(error)))?;
        }
        sources.absent = self.absent;
        Ok((bundle, sources))
    }
}

/// Removes `.` and `..` from an absolute path. Like Compose, it does not look at links.
pub fn clean(path: &Path) -> PathBuf {
    absolute("/", &path.to_string_lossy()).into()
}

/// A path outside `folder` stays absolute.
pub fn relative<'a>(folder: &Path, path: &'a Path) -> &'a Path {
    path.strip_prefix(folder).unwrap_or(path)
}

fn leaves_folder(path: &Path) -> bool {
    let depth = path
        .components()
        .try_fold(0_usize, |depth, part| match part {
            Component::Normal(_) => Some(depth + 1),
            Component::CurDir => Some(depth),
            Component::ParentDir => depth.checked_sub(1),
            _ => None,
        });
    depth.is_none()
}
