//! Decides which files of a project stay on this computer, apart from those of `.dockerignore`.

use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};

use builder::work::{about, refused};
use client::failure::Failure;
use glob::{MatchOptions, Pattern};

/// The files that stay on this computer.
#[derive(Default)]
pub enum Exclusions {
    #[default]
    None,
    /// A tree in the project's folder brings only these paths along.
    AllBut(BTreeSet<PathBuf>),
    Patterns(Vec<Pattern>),
}

impl Exclusions {
    /// As in Python's `Path.match`, a relative pattern matches the end of a path, and `**` means `*`.
    pub fn patterns(texts: &[String]) -> Result<Self, Failure> {
        let patterns = texts.iter().map(|text| {
            let parts = Path::new(text)
                .components()
                .filter(|part| *part != Component::CurDir);
            let plain = PathBuf::from_iter(parts)
                .to_string_lossy()
                .replace("**", "*");
            let pattern = Pattern::new(&Path::new("**").join(plain).to_string_lossy());
            pattern.map_err(|error| about(text, &refused(error)))
        });
        patterns.collect::<Result<_, _>>().map(Self::Patterns)
    }

    /// True if a tree leaves out `path`. Both paths are absolute, and `folder` is that of the project.
    pub fn is_left_out(&self, folder: &Path, path: &Path) -> bool {
        match (self, path.strip_prefix(folder)) {
            (Self::AllBut(only), Ok(inside)) => {
                inside.file_name().is_some() && !only.contains(inside)
            }
            _ => self.is_forbidden(folder, path),
        }
    }

    /// True if `path` stays even if the project names it. That never applies to `folder` and the directories above it.
    pub fn is_forbidden(&self, folder: &Path, path: &Path) -> bool {
        let Self::Patterns(patterns) = self else {
            return false;
        };
        let options = MatchOptions {
            require_literal_separator: true,
            ..MatchOptions::new()
        };
        let relative = path.strip_prefix(folder).unwrap_or(path);
        let matches = |pattern: &Pattern| {
            let is_absolute = pattern.as_str().starts_with('/');
            pattern.matches_path_with(if is_absolute { path } else { relative }, options)
        };
        !folder.starts_with(path) && patterns.iter().any(matches)
    }
}
