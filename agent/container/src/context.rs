//! The folder from which a build copies files, without those that its `.dockerignore` names.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use glob::Pattern;

use crate::{
    archive::{about, invalid},
    ignore::{Ignore, MATCHING, pattern},
};

/// The folder of a build. All paths are relative to it.
#[derive(Debug)]
pub struct Context {
    root: PathBuf,
    ignore: Ignore,
}

impl Context {
    /// `ignore` is the text of `.dockerignore`.
    pub fn new(root: &Path, ignore: &str) -> io::Result<Self> {
        let ignore = Ignore::new(ignore.lines())
            .map_err(|error| io::Error::other(format!(".dockerignore: {error}")))?;
        Ok(Self {
            root: root.canonicalize()?,
            ignore,
        })
    }

    /// Returns the paths that match `source`. Only a source with wildcards may match nothing.
    pub fn find(&self, source: &str) -> io::Result<Vec<PathBuf>> {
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
            let problem =
                invalid("the folder of the build has no such file, or .dockerignore excludes it");
            return Err(about(source.as_ref(), &problem));
        }
        Ok(found)
    }

    /// Follows the links in a path. They must not lead to other files of the user.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        match self
            .root
            .join(path)
            .canonicalize()?
            .strip_prefix(&self.root)
        {
            Ok(real) if real == path || !self.ignore.ignores(real) => Ok(real.to_owned()),
            _ => Err(invalid(
                "the link leads out of the folder of the build, or to an excluded file",
            )),
        }
    }

    pub(crate) fn absolute(&self, path: &Path) -> PathBuf {
        self.root.join(path)
    }

    /// Lists all that is below `path`, sorted. Follows no links.
    pub(crate) fn below(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut all = Vec::new();
        let is_wanted = !self.ignore.ignores(path) || self.ignore.may_keep_below(path);
        if !is_wanted || !self.absolute(path).symlink_metadata()?.is_dir() {
            return Ok(all);
        }
        let entries = fs::read_dir(self.absolute(path)).map_err(|error| about(path, &error))?;
        let children = entries.map(|entry| Ok(path.join(entry?.file_name())));
        let mut children = children.collect::<io::Result<Vec<_>>>()?;
        children.sort();
        for child in children {
            let below = self.below(&child)?;
            if !below.is_empty() || !self.ignore.ignores(&child) {
                all.push(child);
                all.extend(below);
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        std::os::unix::fs::symlink("../private", root.join("link")).unwrap();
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
