//! Selects the paths that an apply looks at.

use std::collections::{BTreeMap, BTreeSet};

use client::failure::Failure;
use tree::names;

use crate::source::Source;

/// Limits for the selected paths with their directories: their number, and their bytes.
const MAX_PATHS: usize = 100_000;
const MAX_PATH_BYTES: usize = 16 << 20;
/// A directory that is left out counts as large if more of its files have changed.
const FEW_FILES: usize = 200;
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
    Mount,
}

impl LeftOut {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Ignored => "Git ignores it",
            Self::Reserved => "nothing is written into .git, or to the names of staged files",
            Self::Hosts => "it contains each fork's own name",
            Self::Special => "it is a device, a socket or a pipe",
            Self::EscapingLink => "the link points out of the target",
            Self::Mount => "a mount hides it in the source or in the base",
        }
    }
}

#[derive(Default)]
pub struct Selection {
    /// The selected changes, each with whether it is a directory.
    changed: BTreeMap<Vec<u8>, bool>,
    /// The paths of earlier applies. The source may have taken back a change, and then no longer differs from the base there.
    pub recorded: BTreeSet<Vec<u8>>,
    /// The mount points below which files seem to have changed. They may only be hidden, so nothing there is selected.
    pub mounts: BTreeSet<Vec<u8>>,
    /// What is left out, without the entries of directories that are.
    pub left_out: BTreeMap<Vec<u8>, LeftOut>,
    /// All files and links that are left out.
    pub left_out_files: Vec<Vec<u8>>,
}

impl Selection {
    /// Selects the changes of `source`, and those of the `recorded` paths that the user has asked for.
    pub async fn of(
        source: &mut Source,
        recorded: impl Iterator<Item = &Vec<u8>>,
    ) -> Result<Self, Failure> {
        let mut selection = Self::default();
        let mount_of = |path| {
            names::with_ancestors(path)
                .filter(|part| source.mounts.contains(*part))
                .last()
        };

        for (path, &is_directory) in &source.changed {
            let absolute = [
                source.root.strip_suffix(b"/").unwrap_or(&source.root),
                b"/",
                path,
            ]
            .concat();
            if let Some(mount) = mount_of(path) {
                selection.leave_out_mount(mount, path);
                selection
                    .left_out_files
                    .extend((!is_directory).then(|| path.clone()));
            } else if let Some(reserved) = names::reserved_part(path) {
                selection.leave_out(reserved, LeftOut::Reserved);
                selection
                    .left_out_files
                    .extend((!is_directory).then(|| path.clone()));
            } else if absolute == HOSTS {
                selection.leave_out(path, LeftOut::Hosts);
            } else {
                selection.changed.insert(path.clone(), is_directory);
            }
        }

        let is_asked_for = |path: &[u8]| {
            source
                .only
                .as_ref()
                .is_none_or(|only| names::with_ancestors(path).last() == Some(only))
        };
        for path in
            recorded.filter(|path| is_asked_for(path) && !source.changed.contains_key(*path))
        {
            match mount_of(path) {
                Some(mount) => selection.leave_out_mount(mount, path),
                None => drop(selection.recorded.insert(path.clone())),
            }
        }

        if source.mounts.contains(b"".as_slice()) {
            let base_names = source
                .before
                .list(&[Vec::new()], |names| names.len())
                .await?;
            if base_names != [0] || !selection.recorded.is_empty() {
                let problem = format!(
                    "{} is on different mounts in the source and in the base",
                    names::show(&source.root)
                );
                return Err(Failure::refused(
                    problem,
                    "name a base with the same mounts, or copy the files with `fpagent cp`",
                ));
            }
        }
        Ok(selection)
    }

    fn leave_out_mount(&mut self, mount: &[u8], path: &[u8]) {
        self.leave_out(mount, LeftOut::Mount);
        self.mounts.extend((mount != path).then(|| mount.to_vec()));
    }

    /// Notes a path that is left out, unless a directory above it is.
    fn leave_out(&mut self, path: &[u8], why: LeftOut) {
        if !names::with_ancestors(path).any(|part| self.left_out.contains_key(part)) {
            self.left_out.insert(path.to_vec(), why);
        }
    }

    /// The paths about which Git must be asked. Those of directories end with `/`.
    pub fn questions(&self) -> Vec<Vec<u8>> {
        let all = self
            .changed
            .iter()
            .chain(self.mounts.iter().map(|mount| (mount, &true)));
        all.map(|(path, &is_directory)| {
            [path.as_slice(), if is_directory { b"/" } else { b"" }].concat()
        })
        .collect()
    }

    /// Leaves out what Git ignores. `answers` belong to [`Self::questions`].
    pub fn ignore(&mut self, answers: Vec<bool>) {
        let ignored = self
            .questions()
            .into_iter()
            .zip(answers)
            .filter(|(_, is_ignored)| *is_ignored);
        for (question, _) in ignored {
            let path = question.strip_suffix(b"/").unwrap_or(&question);
            self.leave_out(path, LeftOut::Ignored);
            self.mounts.remove(path);
            if self.changed.remove(path) == Some(false) {
                self.left_out_files.push(question);
            }
        }
    }

    /// The selected changes.
    pub fn changed(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.changed.keys()
    }

    /// The files that are left out, and may be edited versions of the `deleted` ones. In a large directory, such as that of a
    /// package manager, these are only the files with the same names.
    pub fn left_out_like<'a>(&self, deleted: impl Iterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
        let deleted_names = BTreeSet::from_iter(deleted.map(|path| names::split(path).1));
        let mut by_directory = BTreeMap::<_, Vec<_>>::new();
        for path in &self.left_out_files {
            let top = names::with_ancestors(path)
                .filter(|part| self.left_out.contains_key(*part))
                .last();
            by_directory.entry(top).or_default().push(path);
        }

        for paths in by_directory
            .values_mut()
            .filter(|paths| paths.len() > FEW_FILES)
        {
            paths.retain(|path| deleted_names.contains(names::split(path).1));
        }
        by_directory.into_values().flatten().cloned().collect()
    }
}

/// Returns `paths` and all their ancestors, in order.
pub fn with_directories<'a>(
    paths: impl Iterator<Item = &'a Vec<u8>>,
) -> Result<Vec<Vec<u8>>, Failure> {
    let mut all = BTreeSet::new();
    let mut bytes = 0;
    for path in paths {
        bytes += names::with_ancestors(path)
            .take_while(|part| all.insert(*part))
            .map(<[u8]>::len)
            .sum::<usize>();
        if all.len() > MAX_PATHS || bytes > MAX_PATH_BYTES {
            let problem =
                "the changes have more than 100,000 paths, or their names have more than 16 MiB";
            return Err(Failure::refused(problem, "name a smaller directory"));
        }
    }
    Ok(all.into_iter().map(<[u8]>::to_vec).collect())
}
