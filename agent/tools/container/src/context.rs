//! The folder from which a build copies files, without those that its `.dockerignore` names.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use glob::{MatchOptions, Pattern};
use tar::EntryType;

use crate::{
    archive::{self, about, clamped, inside, invalid},
    ignore::Ignore,
    scratch::Scratch,
};

const MATCHING: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// Puts the files for a source of an instruction into the folder, just before the build looks for them.
pub type Supplier = Box<dyn Fn(&str) -> io::Result<()> + Send + Sync>;

/// The folder of a build. All paths are relative to it.
pub struct Context {
    root: PathBuf,
    /// `root` without links. A node's worker cannot use this path, because it may not enter the folders above its own.
    real_root: PathBuf,
    ignore: Ignore,
    supplier: Option<Supplier>,
}

impl Context {
    /// `ignore` is the text of `.dockerignore`.
    pub fn new(root: &Path, ignore: &str) -> io::Result<Self> {
        Self::at(&root.canonicalize()?, ignore)
    }

    fn at(root: &Path, ignore: &str) -> io::Result<Self> {
        let ignore = Ignore::new(ignore.lines())
            .map_err(|error| io::Error::other(format!(".dockerignore: {error}")))?;
        Ok(Self {
            root: root.to_owned(),
            real_root: real_path(root)?,
            ignore,
            supplier: None,
        })
    }

    /// Lets `supplier` fill the folder during the build.
    pub fn supplied_by(self, supplier: Supplier) -> Self {
        Self {
            supplier: Some(supplier),
            ..self
        }
    }

    /// True if `.dockerignore` leaves out `path`, and all that may be below it.
    pub fn excludes(&self, path: &Path) -> bool {
        self.ignore.ignores(path)
            && !(self.ignore.may_keep_below(path) && self.absolute(path).is_dir())
    }

    /// Returns the paths that match `source`. Only a source with wildcards may match nothing.
    pub fn find(&self, source: &str) -> io::Result<Vec<PathBuf>> {
        if let Some(supply) = &self.supplier {
            supply(source)?;
        }

        let root = Pattern::escape(&self.root.to_string_lossy());
        let paths = glob::glob_with(&format!("{root}/{}", pattern(source)?), MATCHING);
        let mut found = Vec::new();
        for path in paths.map_err(io::Error::other)? {
            let path = path.map_err(io::Error::other)?;
            // The library lets `.*` match these two.
            if [&b"/."[..], b"/.."]
                .iter()
                .any(|end| path.as_os_str().as_encoded_bytes().ends_with(end))
            {
                continue;
            }
            let path = path.strip_prefix(&self.root).map_err(io::Error::other)?;
            if !self.ignore.ignores(path) || !self.below(path)?.is_empty() {
                found.push(path.to_owned());
            }
        }
        if found.is_empty() && !source.contains(['*', '?', '[']) {
            let problem = invalid(
                "the directory of the build has no such file, or .dockerignore excludes it",
            );
            let problem = io::Error::new(io::ErrorKind::NotFound, problem);
            return Err(about(source.as_ref(), &problem));
        }
        Ok(found)
    }

    /// Unpacks a tar archive that nobody trusts into a new folder of `scratch`. Applies its `.dockerignore`.
    pub fn from_archive(archive: &Path, scratch: &Scratch) -> io::Result<Self> {
        let root = scratch.create()?.1.with_extension("folder");
        unpack(archive, &root, scratch)?;

        let all = Self::at(&root, "")?;
        match all.resolve(".dockerignore".as_ref()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(all),
            path => {
                let text = fs::read_to_string(all.absolute(&path?));
                let text = text.map_err(|error| about(".dockerignore".as_ref(), &error))?;
                Self::at(&root, text.trim_start_matches('\u{feff}'))
            }
        }
    }

    /// Follows the links in a path. They must not lead to other files of the user.
    pub fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        match real_path(&self.root.join(path))?.strip_prefix(&self.real_root) {
            Ok(real) if real == path || !self.ignore.ignores(real) => Ok(real.to_owned()),
            _ => Err(invalid(
                "the link leads out of the directory of the build, or to an excluded file",
            )),
        }
    }

    /// Returns where `path` is on this computer.
    pub fn absolute(&self, path: &Path) -> PathBuf {
        self.root.join(path)
    }

    /// Lists all that is below `path`, sorted. Follows no links.
    pub fn below(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.below_except(path, &|_| false)
    }

    /// Like [`Self::below`], without the excluded paths and all below them.
    pub fn below_except(
        &self,
        path: &Path,
        is_excluded: &dyn Fn(&Path) -> bool,
    ) -> io::Result<Vec<PathBuf>> {
        let mut all = Vec::new();
        let is_wanted = !self.ignore.ignores(path) || self.ignore.may_keep_below(path);
        if !is_wanted || !self.absolute(path).symlink_metadata()?.is_dir() {
            return Ok(all);
        }
        let entries = fs::read_dir(self.absolute(path)).map_err(|error| about(path, &error))?;
        let children = entries.map(|entry| Ok(path.join(entry?.file_name())));
        let mut children = children.collect::<io::Result<Vec<_>>>()?;
        children.retain(|child| !is_excluded(child));
        children.sort();
        for child in children {
            let below = self.below_except(&child, is_excluded)?;
            if !below.is_empty() || !self.ignore.ignores(&child) {
                all.push(child);
                all.extend(below);
            }
        }
        Ok(all)
    }
}

/// Creates the files, folders and links of a tar archive in the new folder `root`.
fn unpack(file: &Path, root: &Path, scratch: &Scratch) -> io::Result<()> {
    let mut links = Vec::new();
    fs::create_dir(root)?;
    archive::for_each(
        &mut archive::decompress(File::open(file)?)?,
        |name, entry| {
            let path = root.join(name);
            fs::create_dir_all(path.parent().unwrap_or(root))?;

            let mode = entry.header.mode & 0o7777;
            match entry.header.kind {
                // The build must be able to read all, and to delete it.
                EntryType::Directory => {
                    fs::create_dir_all(&path)?;
                    fs::set_permissions(path, Permissions::from_mode(mode | 0o700))
                }
                EntryType::Regular => {
                    fs::rename(scratch.store(entry)?.0, &path)?;
                    fs::set_permissions(path, Permissions::from_mode(mode | 0o400))
                }
                EntryType::Link => fs::hard_link(root.join(inside(&entry.header.target)?), path),
                EntryType::Symlink => {
                    links.push((entry.header.target.clone(), path));
                    Ok(())
                }
                _ => Ok(()),
            }
        },
    )?;

    // Last, so that nothing is written through them. All their folders exist by now.
    links
        .into_iter()
        .try_for_each(|(target, path)| symlink(target, path))
}

/// Like `canonicalize`. With `/proc`, it needs no rights for the folders above, which a build worker lacks.
fn real_path(path: &Path) -> io::Result<PathBuf> {
    #[cfg(target_os = "linux")]
    {
        use std::os::fd::AsRawFd as _;

        use rustix::fs::{Mode, OFlags};

        let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        match fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }
    }
    path.canonicalize()
}

/// Converts a source of `COPY`.
fn pattern(text: &str) -> io::Result<Pattern> {
    let text = clamped(text.as_ref()).to_string_lossy().replace("[^", "[!");
    // The library accepts `**` only as a whole name.
    let names: Vec<_> = text
        .split('/')
        .map(|name| match name.strip_prefix("**") {
            Some("") => name.to_owned(),
            Some(rest) => format!("**/*{}", rest.replace("**", "*")),
            None => name.replace("**", "*"),
        })
        .collect();
    Pattern::new(&names.join("/")).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_writes_nothing_through_its_links() {
        let outside = tempfile::tempdir().unwrap();
        let scratch = Scratch::new().unwrap();
        let (file, path) = scratch.create().unwrap();

        let mut archive = tar::Builder::new(file);
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        header.set_entry_type(EntryType::Symlink);
        archive
            .append_link(&mut header, "a", outside.path())
            .unwrap();
        archive.append_link(&mut header, "a/link", "/").unwrap();
        header.set_entry_type(EntryType::Regular);
        archive
            .append_data(&mut header, "a/file", io::empty())
            .unwrap();
        archive.finish().unwrap();

        let error = Context::from_archive(&path, &scratch).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn ignored_files_and_files_outside_are_not_found() {
        let outer = tempfile::tempdir().unwrap();
        let root = outer.path().join("[root]");
        for file in [
            "../private",
            ".env",
            "a.md",
            "src/b.md",
            "src/c.log",
            "out/d",
            "out/keep",
        ] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), "").unwrap();
        }
        symlink("../private", root.join("link")).unwrap();
        let context = Context::new(
            &root,
            "# comment\n\n*.md \n**.log\n/out/\n!out/keep\n../.env",
        )
        .unwrap();

        let kept = [".env", "link", "out", "out/keep", "src", "src/b.md"];
        assert_eq!(context.below("".as_ref()).unwrap(), kept.map(Path::new));
        for (source, found) in [
            (".", ""),
            ("./src/*", "src/b.md"),
            (".*", ".env"),
            ("out/", "out"),
            ("../.env", ".env"),
        ] {
            assert_eq!(
                context.find(source).unwrap(),
                [Path::new(found)],
                "{source}"
            );
        }
        for refused in ["a.md", "missing", "../private"] {
            assert!(context.find(refused).is_err(), "{refused}");
        }
        assert!(context.resolve("link".as_ref()).is_err());
    }
}
