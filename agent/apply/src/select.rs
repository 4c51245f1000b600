//! Selects the paths that an apply looks at.

use std::collections::{BTreeMap, BTreeSet};

use client::failure::Failure;
use tree::names;

use crate::{handle::Handle, source::Source};

/// Limits for the selected paths with their directories: their number, and their bytes.
const MAX_PATHS: usize = 100_000;
const MAX_PATH_BYTES: usize = 16 << 20;
/// Each temporary fork has its own name in this file, so its versions cannot be compared.
const HOSTS: &[u8] = b"/etc/hosts";

/// Why a change of the source is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeftOut {
    Ignored,
    Reserved,
    Hosts,
    Special,
    EscapingLink,
}

impl LeftOut {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Ignored => "Git ignores it",
            Self::Reserved => "nothing is written into .git, or to the names of staged files",
            Self::Hosts => "it contains each fork's own name",
            Self::Special => "it is a device, a socket or a pipe",
            Self::EscapingLink => "the link points out of the target",
        }
    }
}

#[derive(Default)]
pub struct Selection {
    /// With each path, all its ancestors.
    paths: BTreeSet<Vec<u8>>,
    bytes: usize,
    pub left_out: BTreeMap<Vec<u8>, LeftOut>,
}

impl Selection {
    /// Selects the changes of `source`, without what Git ignores in `ignoring`.
    pub async fn of(source: &Source, ignoring: Option<&mut Handle>) -> Result<Self, Failure> {
        let mut selection = Self::default();
        let mut candidates = Vec::new();
        for (path, &is_directory) in &source.changed {
            let absolute = [
                source.root.strip_suffix(b"/").unwrap_or(&source.root),
                b"/",
                path,
            ]
            .concat();
            if let Some(reserved) = names::reserved_part(path) {
                selection.leave_out(reserved, LeftOut::Reserved);
            } else if absolute == HOSTS {
                selection.leave_out(path, LeftOut::Hosts);
            } else {
                candidates.push((path, is_directory));
            }
        }

        let ignored = match ignoring {
            Some(target) if !candidates.is_empty() => {
                let with_slash = |&(path, is_directory): &(&Vec<u8>, bool)| {
                    [path.as_slice(), if is_directory { b"/" } else { b"" }].concat()
                };
                target
                    .ignored(candidates.iter().map(with_slash).collect())
                    .await?
            }
            _ => vec![false; candidates.len()],
        };

        for ((path, _), is_ignored) in candidates.into_iter().zip(ignored) {
            if is_ignored {
                selection.leave_out(path, LeftOut::Ignored);
            } else {
                selection.add(path)?;
            }
        }
        Ok(selection)
    }

    /// Notes a path that is left out, unless a directory above it is.
    fn leave_out(&mut self, path: &[u8], why: LeftOut) {
        if !names::with_ancestors(path).any(|part| self.left_out.contains_key(part)) {
            self.left_out.insert(path.to_vec(), why);
        }
    }

    fn add(&mut self, path: &[u8]) -> Result<(), Failure> {
        for part in names::with_ancestors(path) {
            if !self.paths.insert(part.to_vec()) {
                break;
            }
            self.bytes += part.len();
        }

        if self.paths.len() > MAX_PATHS || self.bytes > MAX_PATH_BYTES {
            let problem =
                "the changes have more than 100,000 paths, or their names have more than 16 MiB";
            return Err(Failure::refused(problem, "name a smaller directory"));
        }
        Ok(())
    }

    /// Selects the paths of earlier applies too. The source may have taken back a change that was applied, and then no longer
    /// differs from the base there.
    pub fn add_recorded<'a>(
        &mut self,
        source: &Source,
        paths: impl Iterator<Item = &'a Vec<u8>>,
    ) -> Result<(), Failure> {
        let is_asked_for = |path: &[u8]| {
            source
                .only
                .as_ref()
                .is_none_or(|only| names::with_ancestors(path).last() == Some(only))
        };
        for path in paths.filter(|path| is_asked_for(path) && !source.changed.contains_key(*path)) {
            self.add(path)?;
        }
        Ok(())
    }

    /// The selected paths, in order.
    pub fn paths(&self) -> Vec<Vec<u8>> {
        self.paths.iter().cloned().collect()
    }
}
