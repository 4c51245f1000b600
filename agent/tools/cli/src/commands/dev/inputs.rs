//! Finds the present versions of what a build has reported that it depends on. A machine is outdated when one of them differs.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::stdout,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use builder::{
    compose::ServiceBuild,
    work::{about, refused},
};
use client::failure::Failure;
use container::{dockerfile::LocalSource, ignore::Ignore};
use serde::{Deserialize, Serialize};
use toml::Spanned;
use tree::{
    Kind,
    mirror::{Listing, below},
    names,
};

use super::{
    copies::{Copies, is_git_directory, is_whole, path_of},
    files::Files,
    options,
};
use crate::{
    commands::build::{arguments, clean},
    output::printable,
    project::{FILE, Project, is_env_file, short_hash},
};

/// A short hash for each file and each value.
pub type Inputs = BTreeMap<String, String>;

/// What a build has used.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Dependencies {
    /// The files that it has read or looked for. Those in the project have relative paths.
    pub files: BTreeSet<PathBuf>,
    /// The variables of the shell that Compose has looked for.
    pub variables: BTreeSet<String>,
    pub builds: Vec<ServiceBuild>,
    /// True if the machine has the project at the same path as this computer.
    pub has_own_path: bool,
}

impl Dependencies {
    pub fn inputs(&self, project: &Project, files: Files<'_>) -> Result<Inputs, Failure> {
        let mut copied = named_inputs(project, files.listed)?;
        for build in self.relevant_builds(project) {
            let copies = Copies::new(files, build);
            for source in &build.sources.0 {
                copied.extend(copied_inputs(project, &copies, source)?);
            }
        }

        let mut inputs = self.values(project)?;
        let copied = copied.iter().map(|path| (path, false));
        for (path, follows_link) in copied.chain(self.files.iter().map(|path| (path, true))) {
            let name = names::show(path.as_os_str().as_bytes());
            let version = files.version(path, follows_link);
            let version = version.map_err(|error| about(&name, &refused(error)))?;
            inputs.extend(version.map(|version| (name, version)));
        }
        Ok(inputs)
    }

    /// Fails if only the user can know which files the build has needed.
    pub fn check_known(&self, project: &Project) -> Result<(), Failure> {
        let is_unknown = |source: &&LocalSource| {
            source.is_followed_by_run && (is_whole(source) || is_git_directory(source))
        };
        let mut sources = self
            .relevant_builds(project)
            .flat_map(|build| &build.sources.0);
        let Some(source) = sources
            .find(is_unknown)
            .filter(|_| project.settings.rebuild.is_none())
        else {
            return Ok(());
        };

        let what = if is_whole(source) {
            "all files of its context"
        } else {
            ".git"
        };
        Err(Failure::usage(
            format!(
                "a RUN of the build gets {what}, so nobody knows which changes need a new build"
            ),
            &format!(
                "list the files that it needs in {FILE}, as in rebuild = [\"package.json\"]; the list may be empty"
            ),
        ))
    }

    /// Leaves out the services that each refresh builds again.
    fn relevant_builds(&self, project: &Project) -> impl Iterator<Item = &ServiceBuild> {
        let has_own_refresh = project.settings.refresh.is_some();
        let all = self.builds.iter();
        all.filter(move |build| has_own_refresh || !build.is_refreshed)
    }

    fn values(&self, project: &Project) -> Result<Inputs, Failure> {
        let settings = &project.settings;
        let of_build = (
            settings.build.get_ref(),
            settings.dir.as_ref().map(Spanned::get_ref),
            settings.options.as_ref().map(Spanned::get_ref),
            self.has_own_path.then_some(&project.root),
        );
        let mut inputs = Inputs::from([(
            FILE.to_owned(),
            short_hash(format!("{of_build:?}").as_bytes()),
        )]);

        let names = self
            .variables
            .iter()
            .filter(|name| *name != options::DIRECTORY);
        let mut values = BTreeMap::from_iter(
            names.filter_map(|name| Some((name.clone(), env::var(name).ok()?))),
        );
        values.extend(arguments(
            &options::parse(project, &project.root)?.arguments,
        ));
        inputs.extend(
            values
                .iter()
                .map(|(name, value)| (format!("${name}"), short_hash(value.as_bytes()))),
        );
        Ok(inputs)
    }
}

/// Returns the files of `source` whose effects a sync cannot update.
fn copied_inputs(
    project: &Project,
    copies: &Copies<'_>,
    source: &LocalSource,
) -> Result<Vec<PathBuf>, Failure> {
    // With `rebuild`, the user says which files of a directory matter to a `RUN`.
    let has_list = project.settings.rebuild.is_some();
    if is_git_directory(source) || is_whole(source) && has_list && source.is_followed_by_run {
        return Ok(Vec::new());
    }

    let excludes = Ignore::new(source.excludes.iter().map(String::as_str)).map_err(refused)?;
    let mut inputs = Vec::new();
    for found in copies.find(&source.path)? {
        let is_needed = source.is_followed_by_run && !(found.is_directory && has_list);
        let is_input = |file: &PathBuf| is_needed || !copies.is_synced(source, &found, file);
        let mut files = Vec::new();
        if is_input(&found.real) {
            files.extend(copies.listed(&found)?.into_iter().filter(is_input));
        }
        if !project.is_compose() {
            files.extend(copies.ignored(&found)?);
        }

        inputs.extend(
            files
                .into_iter()
                .filter(|file| !excludes.ignores(found.inside(file))),
        );
        inputs.extend((found.path != found.real).then_some(found.path));
    }
    Ok(inputs)
}

/// Returns the files that count whatever the build reports: those of `rebuild`, and the `.env` files that Compose gets.
pub(super) fn named_inputs(
    project: &Project,
    listed: &Listing,
) -> Result<BTreeSet<PathBuf>, Failure> {
    let mut named = BTreeSet::new();
    if project.is_compose() {
        let entries = fs::read_dir(&project.root).map_err(refused)?.flatten();
        let files = entries
            .filter(|entry| is_env_file(entry.file_name().as_bytes()) && entry.path().is_file());
        named.extend(files.map(|entry| entry.file_name().into()));
    }

    let entries = Vec::from_iter(project.settings.rebuild.iter().flatten());
    let path_in = |entry: &Spanned<String>| {
        entry
            .get_ref()
            .trim_start_matches("./")
            .trim_end_matches('/')
            .to_owned()
    };
    let real = |path: &Path| project.root.join(path).canonicalize().ok();
    for entry in &entries {
        let matched = matching(project, listed, &path_in(entry))
            .map_err(|problem| project.mistake(entry, &problem))?;
        for path in matched {
            let is_plain = listed
                .get(path.as_os_str().as_bytes())
                .is_some_and(|node| node.kind == Kind::File);
            let top = if is_plain { None } else { real("".as_ref()) };
            let target = top
                .zip(real(&path))
                .filter(|(top, target)| *target != clean(&top.join(&path)));

            if let Some((top, target)) = target {
                // A link may be from the machine, so it must not give the build an ignored file.
                let inside = target.strip_prefix(top).unwrap_or(&target);
                let files = listed_at(listed, inside);
                let is_named = |other: &&Spanned<String>| {
                    let other = project.root.join(path_in(other));
                    !other.is_symlink()
                        && other != project.root.join(&path)
                        && real(&other).as_ref() == Some(&target)
                };
                if files.is_empty() && !entries.iter().any(is_named) {
                    let problem = format!(
                        "{} leads to {}, which Git does not list; name that too",
                        path.display(),
                        inside.display()
                    );
                    return Err(project.mistake(entry, &printable(&problem)));
                }
                named.extend(files);
            }
            named.insert(path);
        }
    }
    Ok(named)
}

/// Returns the files that an entry of `rebuild` names. Only its exact path can name an ignored one.
fn matching(project: &Project, listed: &Listing, entry: &str) -> Result<Vec<PathBuf>, String> {
    if project.root.join(entry).is_file() {
        return Ok(vec![entry.into()]);
    }

    let pattern = glob::Pattern::new(entry).map_err(|error| error.msg)?;
    let matches = |file: &&Vec<u8>| {
        names::with_ancestors(file).any(|part| pattern.matches(&String::from_utf8_lossy(part)))
    };
    let files = Vec::from_iter(
        listed
            .keys()
            .filter(matches)
            .map(|file| path_of(file).to_owned()),
    );
    if files.is_empty() {
        return Err(format!("the worktree has no file like {entry}"));
    }
    Ok(files)
}

/// The listed files at `path` or below it.
fn listed_at(listed: &Listing, path: &Path) -> Vec<PathBuf> {
    let path = path.as_os_str().as_bytes();
    let all = listed
        .get_key_value(path)
        .into_iter()
        .chain(below(listed, path));
    all.map(|(file, _)| path_of(file).to_owned()).collect()
}

/// Returns the names whose versions differ. Those that both have come first, because a changed build file can add many others.
pub(super) fn changed<'i>(old: &'i Inputs, new: &'i Inputs) -> Vec<&'i String> {
    let all = BTreeSet::from_iter(old.keys().chain(new.keys()));
    let mut changed = Vec::from_iter(
        all.into_iter()
            .filter(|name| old.get(*name) != new.get(*name)),
    );
    changed.sort_by_key(|name| !old.contains_key(*name) || !new.contains_key(*name));
    changed
}

/// True if the shell has emptied this input for our output, as in `fpagent dev -- pip freeze >requirements.txt`.
pub(super) fn is_our_output(project: &Project, name: &str) -> bool {
    let (Ok(output), Ok(file)) = (
        rustix::fs::fstat(stdout()),
        rustix::fs::stat(project.root.join(name)),
    ) else {
        return false;
    };
    file.st_size == 0 && (file.st_dev, file.st_ino) == (output.st_dev, output.st_ino)
}

#[cfg(test)]
mod tests;
