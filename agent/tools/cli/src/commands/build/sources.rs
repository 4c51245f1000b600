//! Collects the files of this computer that a project needs, and decides where the guest gets them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Write as _},
    mem,
    path::{Component, Path, PathBuf},
};

use builder::work::{about, refused};
use client::failure::Failure;
use container::{
    bundle::Bundle,
    context::Context,
    dockerfile::{Dockerfile, Scope, Variables, absolute},
    scratch::Scratch,
};

use super::exclusions::Exclusions;
use crate::text;

/// These paths, and all above and below them, describe the machine on which Docker runs. They are never copied.
const OF_GUEST: &str = "/bin /boot /dev /etc/docker /etc/forkypig /etc/hostname /etc/hosts /etc/machine-id \
    /etc/resolv.conf /lib /lib64 /proc /run /sbin /sys /tmp/.X11-unix /usr/bin /usr/lib/modules \
    /usr/lib/x86_64-linux-gnu /usr/libexec /usr/sbin /var/lib/docker /var/log/journal /var/run";
/// As in Linux.
const MAX_LINKS: usize = 40;

/// What the reading of a project has depended on. Paths in its folder are relative.
#[derive(Clone, Default)]
pub struct Consulted {
    /// The files that were read or looked for, so they need not exist.
    pub files: BTreeSet<PathBuf>,
    /// The names of the shell's variables, whether or not they are set.
    pub variables: BTreeSet<String>,
    /// All files that the guest gets.
    pub sent: BTreeSet<PathBuf>,
}

/// Takes paths that are absolute, or relative to `folder`.
#[derive(Default)]
pub struct Sources {
    folder: PathBuf,
    exclusions: Exclusions,
    /// Absolute paths that mean directories of the guest, in addition to [`OF_GUEST`].
    pub guest_paths: Vec<PathBuf>,
    /// The files, directories and links that the guest gets.
    entries: BTreeSet<PathBuf>,
    /// Files that exist only in the guest, with their texts.
    texts: BTreeMap<PathBuf, String>,
    /// Directories whose other files the guest also gets, each with its `.dockerignore`. See [`Self::complete`].
    rests: BTreeSet<(PathBuf, String)>,
    pub absent: Vec<String>,
    pub consulted: Consulted,
    /// What the project takes from outside its folder.
    pub outside: BTreeSet<PathBuf>,
    pub images: BTreeSet<String>,
    /// Images that come from their registries even if the user's Docker has them.
    pub pulled_images: BTreeSet<String>,
    /// Whether a path would lead elsewhere if the folder moved. All files then keep their paths in the guest.
    is_in_place: bool,
}

impl Sources {
    pub fn new(folder: PathBuf, exclusions: Exclusions) -> Self {
        Self {
            folder,
            exclusions,
            ..Self::default()
        }
    }

    pub fn absolute(&self, path: &Path) -> PathBuf {
        clean(&self.folder.join(path))
    }

    pub fn consulted(&self) -> Consulted {
        let own = |path: &Path| relative(&self.folder, &self.absolute(path)).to_owned();
        let absent = self.absent.iter().map(Path::new);
        let files = self.consulted.files.iter().map(PathBuf::as_path);
        let sent = self.entries.iter().filter(|path| !path.is_dir());
        Consulted {
            files: files.chain(absent).map(own).collect(),
            variables: self.consulted.variables.clone(),
            sent: sent.map(|path| own(path)).collect(),
        }
    }

    pub fn is_file(&mut self, path: &Path) -> bool {
        self.consulted.files.insert(path.to_owned());
        let path = self.absolute(path);
        self.texts.contains_key(&path) || path.is_file()
    }

    /// Gives the guest a file that this computer need not have.
    pub fn add_text(&mut self, path: &Path, text: String) {
        self.texts.insert(self.absolute(path), text);
    }

    /// Adds a file, and returns its text.
    pub fn read(&mut self, file: &Path) -> Result<String, Failure> {
        if let Some(text) = self.texts.get(&self.absolute(file)) {
            return Ok(text.clone());
        }
        self.consulted.files.insert(file.to_owned());
        self.add_entry(file)?;
        fs::read(self.absolute(file))
            .and_then(|bytes| text::check_lines(text::decode_lossy(&bytes)))
            .map_err(|error| about(file.display(), &refused(error)))
    }

    /// Like [`Self::read`], for a file that need not exist.
    pub fn read_optional(&mut self, file: &Path) -> Result<Option<String>, Failure> {
        self.is_file(file).then(|| self.read(file)).transpose()
    }

    /// Adds a file or a tree. `ignore` is the text of a `.dockerignore`.
    pub fn add(&mut self, path: &Path, ignore: &str) -> Result<(), Failure> {
        match self.add_entry(path)? {
            Some(real) if real.is_dir() => self.add_matches(&real, ignore, &[String::new()]),
            _ => Ok(()),
        }
    }

    /// Adds a directory, and leaves its content to [`Self::complete`].
    pub fn add_rest(&mut self, path: &Path, ignore: &str) -> Result<Option<PathBuf>, Failure> {
        let real = self.add_entry(path)?.filter(|real| real.is_dir());
        self.rests
            .extend(real.clone().map(|real| (real, ignore.to_owned())));
        Ok(real)
    }

    /// Adds what a Dockerfile reads of its context. The rest follows too, because an image's `ONBUILD` may read it.
    pub fn add_context(
        &mut self,
        path: &Path,
        ignore: &str,
        dockerfile: &str,
    ) -> Result<(), Failure> {
        let Some(real) = self.add_rest(path, ignore)? else {
            return Ok(());
        };
        let file = Dockerfile::parse_for_docker(dockerfile);
        let patterns = file.map_or_else(|_| vec![String::new()], |file| file.context_patterns());
        self.add_matches(&real, ignore, &patterns)
    }

    /// Notes the images that a Dockerfile starts from or copies from.
    pub fn add_images(&mut self, dockerfile: &str, arguments: Variables, is_pulled: bool) {
        let images = Dockerfile::parse_for_docker(dockerfile)
            .and_then(|file| Ok(Scope::global(&file, arguments)?.images_of(&file)));
        match images {
            Ok(images) if is_pulled => self.pulled_images.extend(images),
            Ok(images) => self.images.extend(images),
            Err(error) => eprintln!("warning: cannot tell which images a Dockerfile uses: {error}"),
        }
    }

    /// Adds the files that the project is not known to need, except for the patterns of `clutter`.
    pub fn complete(&mut self, clutter: &str) -> Result<(), Failure> {
        for (folder, ignore) in mem::take(&mut self.rests) {
            self.add_matches(&folder, &format!("{ignore}\n{clutter}"), &[String::new()])?;
        }
        Ok(())
    }

    /// Adds the paths in `folder` that match a pattern, with all below them. The empty pattern matches `folder`.
    fn add_matches(
        &mut self,
        folder: &Path,
        ignore: &str,
        patterns: &[String],
    ) -> Result<(), Failure> {
        let in_folder = |error| about(folder.display(), &refused(error));
        let context = Context::new(folder, ignore).map_err(in_folder)?;
        let is_excluded = |path: &Path| {
            self.exclusions
                .is_left_out(&self.folder, &folder.join(path))
        };

        // The build itself reports a pattern that matches nothing.
        let mut matches = Vec::new();
        for pattern in patterns.iter().filter(|pattern| !pattern.is_empty()) {
            matches.extend(context.find(pattern).unwrap_or_default());
        }
        let passes_link = |path: &PathBuf| {
            let mut parts = path.ancestors().filter(|part| part.file_name().is_some());
            parts.any(|part| folder.join(part).is_symlink())
        };
        if patterns.iter().any(String::is_empty) || matches.iter().any(passes_link) {
            matches = vec![PathBuf::new()];
        }
        matches.retain(|path| path.file_name().is_none() || !path.ancestors().any(is_excluded));

        let mut found = Vec::new();
        for path in &matches {
            found.extend(
                context
                    .below_except(path, &is_excluded)
                    .map_err(in_folder)?,
            );
            found.extend(path.ancestors().map(Path::to_owned));
        }
        self.entries
            .extend(found.iter().map(|path| folder.join(path)));
        Ok(())
    }

    /// Adds a file, or a directory without its content, and the links that lead to it. Returns their end.
    pub fn add_entry(&mut self, path: &Path) -> Result<Option<PathBuf>, Failure> {
        let real = self.locate(path);
        let real = real.map_err(|error| about(self.absolute(path).display(), &refused(error)))?;
        self.entries.extend(real.clone());
        self.outside
            .extend(real.clone().filter(|real| !real.starts_with(&self.folder)));
        Ok(real)
    }

    /// Returns `None` if the guest gets nothing for `path`.
    fn locate(&mut self, path: &Path) -> io::Result<Option<PathBuf>> {
        if !self.guest_paths.iter().any(|own| path.starts_with(own)) {
            let Some(real) = self.follow(path.to_owned())? else {
                eprintln!("warning: the project gets the VM's {path:?}, not yours");
                return Ok(None);
            };
            if !self.absolute(path).try_exists()? {
                eprintln!("warning: {:?} does not exist", self.absolute(path));
            } else if !real.metadata()?.is_dir() && !real.is_file() {
                return Err(io::Error::other("only files and directories can be copied"));
            } else if !real
                .ancestors()
                .any(|part| self.exclusions.is_forbidden(&self.folder, part))
            {
                return Ok(Some(real));
            }
        }
        self.absent.push(path.to_string_lossy().into_owned());
        Ok(None)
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

    /// The folder's path if the guest must use the same, or else empty.
    pub fn folder_in_place(&self) -> String {
        let folder = self.is_in_place.then(|| self.folder.to_string_lossy());
        folder.unwrap_or_default().into_owned()
    }

    pub fn bundle(&self, scratch: &Scratch) -> io::Result<Bundle> {
        let root = if self.is_in_place {
            Path::new("/")
        } else {
            &self.folder
        };
        let name = |path| Path::new(".").join(relative(root, path));

        let mut bundle = Bundle::default();
        for path in self
            .entries
            .iter()
            .filter(|path| !self.texts.contains_key(*path))
        {
            let added = bundle.add_with_owner(&name(path), path, self.is_link(path));
            added.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
        }
        for (path, text) in &self.texts {
            let (mut file, source) = scratch.create()?;
            file.write_all(text.as_bytes())?;
            bundle.add_file(&name(path), source, Some(0o644))?;
        }
        Ok(bundle)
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
