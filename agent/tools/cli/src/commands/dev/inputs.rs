//! Decides which files and settings a build depends on. When one of them changes, the machine is replaced.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
};

use builder::work::{about, refused};
use clap::{Args as _, Command, FromArgMatches as _};
use client::failure::Failure;
use container::dockerfile::{Dockerfile, LocalSource, local_sources};
use toml::Spanned;
use tree::{Kind, Node, mirror::Listing, names};

use crate::{
    args::build::BuildArgs,
    commands::build::{self, arguments},
    project::{FILE, Project, Settings, is_env_file, short_hash},
    text,
};

/// A change of a file with one of these names rebuilds.
const DEPENDENCIES: &str = "build.gradle build.gradle.kts bun.lock Cargo.lock Cargo.toml composer.json composer.lock \
    environment.yml Gemfile Gemfile.lock go.mod go.sum gradle.lockfile mix.exs mix.lock package-lock.json package.json \
    packages.lock.json Pipfile Pipfile.lock pnpm-lock.yaml poetry.lock pom.xml pyproject.toml setup.cfg setup.py uv.lock yarn.lock";

/// Tools keep changing these by themselves, so the `COPY` of a directory leaves them out if Git ignores them.
const CACHES: &str = ".DS_Store .git .mypy_cache .pytest_cache .ruff_cache .venv __pycache__ node_modules .log .pyc .swp ~";

/// What a warm snapshot was built from: a short hash for each file, and for the settings.
pub type Inputs = BTreeMap<String, String>;

/// The files that the settings and the Dockerfile make inputs.
#[derive(Default)]
struct Selection {
    /// These are read from the disk, because Git may ignore them.
    named: Vec<String>,
    /// These select among the files that Git lists.
    patterns: Vec<glob::Pattern>,
}

/// Returns the present inputs of the project's build. `files` are those of the worktree.
pub(super) fn of(project: &Project, files: &Listing) -> Result<Inputs, Failure> {
    let mut selection = Selection::default();
    selection.add_build_files(project)?;
    selection.add_copied(project, files)?;
    selection.add_rebuild_setting(project, files)?;

    let mut inputs = Inputs::from([(FILE.to_owned(), settings_hash(&project.settings))]);
    for path in &selection.named {
        match fs::read(project.root.join(path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            bytes => {
                let bytes = bytes.map_err(|error| about(path, &refused(error)))?;
                inputs.insert(path.to_owned(), short_hash(&bytes));
            }
        }
    }

    let usual = Vec::from_iter(DEPENDENCIES.split(' ').map(str::as_bytes));
    let is_compose = project.is_compose();
    for (path, node) in files {
        let name = names::split(path).1;
        if usual.contains(&name)
            || is_python_requirements(path)
            || is_compose && (name.starts_with(b"Dockerfile") || name.ends_with(b".Dockerfile"))
            || selection
                .patterns
                .iter()
                .any(|pattern| matches(pattern, path))
        {
            inputs
                .entry(names::show(path))
                .or_insert_with(|| version_hash(project, path, node));
        }
    }
    Ok(inputs)
}

impl Selection {
    fn add_build_files(&mut self, project: &Project) -> Result<(), Failure> {
        let build = project.settings.build.get_ref();
        self.named.extend([
            build.clone(),
            ".dockerignore".to_owned(),
            format!("{build}.dockerignore"),
        ]);
        if project.is_compose() {
            let entries = fs::read_dir(&project.root).map_err(refused)?.flatten();
            let files = entries.filter(|entry| {
                is_env_file(entry.file_name().as_bytes()) && entry.path().is_file()
            });
            self.named
                .extend(files.flat_map(|entry| entry.file_name().into_string()));
        }
        Ok(())
    }

    fn add_copied(&mut self, project: &Project, files: &Listing) -> Result<(), Failure> {
        for (source, is_synced) in copied_sources(project)? {
            // With `rebuild`, the user says which files matter to a copy of the whole project.
            if source.is_empty() {
                if !is_synced && project.settings.rebuild.is_none() {
                    self.patterns.extend(glob::Pattern::new("*"));
                }
                continue;
            }

            self.named.extend(unlisted_files(project, &source, files)?);
            if !is_synced {
                self.patterns.extend(glob::Pattern::new(&source));

                // The source may be a link to a directory of the project.
                let real = project
                    .root
                    .join(&source)
                    .canonicalize()
                    .unwrap_or_default();
                let real = real.strip_prefix(&project.root).ok().and_then(Path::to_str);
                self.patterns
                    .extend(real.into_iter().flat_map(glob::Pattern::new));
            }
        }
        Ok(())
    }

    fn add_rebuild_setting(&mut self, project: &Project, files: &Listing) -> Result<(), Failure> {
        for entry in project.settings.rebuild.iter().flatten() {
            let path = entry
                .get_ref()
                .trim_start_matches("./")
                .trim_end_matches('/');
            let pattern =
                glob::Pattern::new(path).map_err(|error| project.mistake(entry, error.msg))?;
            if project.root.join(path).is_file() {
                self.named.push(path.to_owned());
            } else if files.keys().any(|file| matches(&pattern, file)) {
                self.patterns.push(pattern);
            } else {
                return Err(
                    project.mistake(entry, &format!("the worktree has no file like {path}"))
                );
            }
        }
        Ok(())
    }
}

/// Covers only the settings that affect a build.
fn settings_hash(settings: &Settings) -> String {
    let values = (
        settings.build.get_ref(),
        settings.dir.as_ref().map(Spanned::get_ref),
        settings.options.as_ref().map(Spanned::get_ref),
    );
    short_hash(format!("{values:?}").as_bytes())
}

/// Covers a file's content, whether it is executable, and the content that a link leads to.
fn version_hash(project: &Project, path: &[u8], node: &Node) -> String {
    let target =
        (node.kind == Kind::Link).then(|| fs::read(project.root.join(OsStr::from_bytes(path))));
    let target = target.and_then(Result::ok).unwrap_or_default();
    short_hash(&[&node.hash[..], &[u8::from(node.mode & 0o100 != 0)], &target].concat())
}

fn is_python_requirements(path: &[u8]) -> bool {
    let (directory, name) = names::split(path);
    name.ends_with(b".txt")
        && (name.starts_with(b"requirements") || names::split(directory).1 == b"requirements")
}

/// Returns what the Dockerfile reads of the worktree, each path with whether the sync keeps all its effects up to date.
fn copied_sources(project: &Project) -> Result<Vec<(String, bool)>, Failure> {
    // The build reports a file that cannot be read.
    let text = fs::read(project.root.join(project.settings.build.get_ref()))
        .and_then(|bytes| text::decode(&bytes));
    let Ok(Ok(file)) = text.map(|text| Dockerfile::parse(&text)) else {
        return Ok(Vec::new());
    };
    let args = build_args(project, false)?;
    let (sources, folder) =
        local_sources(&file, arguments(&args.arguments), args.target.as_deref())
            .unwrap_or_default();
    let dir = Path::new(
        project
            .settings
            .dir
            .as_ref()
            .map_or(&folder, Spanned::get_ref),
    );

    let is_synced = |source: &LocalSource| {
        let Some(destination) = source.destination.as_ref().map(Path::new) else {
            return false;
        };
        let place = dir.join(&source.path);
        let is_directory = expand(project, &source.path).any(|path| path.is_dir());
        // With `rebuild`, the user says which files of a directory matter to a `RUN`.
        if source.is_read && (!is_directory || project.settings.rebuild.is_none()) {
            false
        } else if source.keeps_parents {
            destination == dir
        } else {
            destination == place || !is_directory && Some(destination) == place.parent()
        }
    };
    Ok(sources
        .iter()
        .map(|source| (source.path.clone(), is_synced(source)))
        .collect())
}

/// The paths that a source with wildcards stands for.
fn expand(project: &Project, source: &str) -> impl Iterator<Item = std::path::PathBuf> + use<> {
    let root = glob::Pattern::escape(&project.root.to_string_lossy());
    let found = glob::glob(&format!("{root}/{source}"));
    found.into_iter().flatten().flatten()
}

/// Returns the files that `source` names although Git ignores them, also below a directory. A lone `*` names none in particular.
fn unlisted_files(
    project: &Project,
    source: &str,
    files: &Listing,
) -> Result<Vec<String>, Failure> {
    if source == "*" {
        return Ok(Vec::new());
    }
    let root = &project.root;
    let context = build::files(root, &root.join(project.settings.build.get_ref()))?;
    let found = expand(project, source);

    // A program in the machine may have made a link, which must not expose the ignored files of its target.
    let mut left = Vec::from_iter(found.filter(|path| {
        path.with_file_name("")
            .canonicalize()
            .is_ok_and(|real| path.parent() == Some(&real))
    }));
    let mut unlisted = Vec::new();
    while let Some(path) = left.pop() {
        let Some(name) = path.strip_prefix(root).ok().and_then(Path::to_str) else {
            continue;
        };
        if files.contains_key(name.as_bytes()) || context.excludes(name.as_ref()) {
            continue;
        }
        if path.is_file() {
            unlisted.push(name.to_owned());
        } else if path.is_dir() && !path.is_symlink() {
            let entries = fs::read_dir(&path).map_err(|error| about(name, &refused(error)))?;
            let is_cache = |name: &OsStr| {
                CACHES
                    .split(' ')
                    .any(|end| name.as_bytes().ends_with(end.as_bytes()))
            };
            left.extend(
                entries
                    .flatten()
                    .filter(|entry| !is_cache(&entry.file_name()))
                    .map(|entry| entry.path()),
            );
        }
    }
    Ok(unlisted)
}

/// A pattern also matches all below a directory.
fn matches(pattern: &glob::Pattern, path: &[u8]) -> bool {
    names::with_ancestors(path).any(|part| pattern.matches(&String::from_utf8_lossy(part)))
}

pub(super) fn build_args(project: &Project, pulls: bool) -> Result<BuildArgs, Failure> {
    let file = project.root.join(project.settings.build.get_ref());
    let option = if project.is_compose() {
        "--compose"
    } else {
        "--file"
    };
    let mut words = Vec::from([
        option.into(),
        file.into_os_string(),
        project.root.clone().into(),
    ]);
    words.extend(["--name", "dev"].map(OsString::from));
    let options = project.settings.options.as_ref();
    words.extend(
        options
            .into_iter()
            .flat_map(|options| options.get_ref())
            .map(OsString::from),
    );

    let parsed =
        BuildArgs::augment_args(Command::new("").no_binary_name(true)).try_get_matches_from(words);
    let args = parsed
        .and_then(|parsed| BuildArgs::from_arg_matches(&parsed))
        .map_err(|error| {
            let text = error.to_string();
            let problem = text
                .lines()
                .next()
                .unwrap_or_default()
                .trim_start_matches("error: ");
            let failure = options.map_or_else(
                || Failure::usage(problem, ""),
                |options| project.mistake(options, problem),
            );
            failure.and("`fpagent image build --help` lists the options")
        })?;
    Ok(BuildArgs {
        pull: args.pull || pulls,
        ..args
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the inputs other than the build's own files. Git ignores `.env`, `key` and all in `gen`.
    fn inputs(dockerfile: &str, settings: &str) -> Result<String, Failure> {
        let folder = tempfile::tempdir()?;
        let root = folder.path().canonicalize()?;
        let listed = [
            "app.py",
            "conf/dev",
            "conf/prod",
            "deps.in",
            "src/a",
            "web/a.tgz",
            "web/package.json",
        ];
        for path in listed
            .iter()
            .chain(&[".env", "key", "gen/a/b", "gen/a/b.pyc", "gen/private"])
            .map(|path| root.join(path))
        {
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(path, "")?;
        }
        std::os::unix::fs::symlink("src", root.join("link"))?;
        fs::write(
            root.join("Dockerfile"),
            format!("FROM a AS first\nWORKDIR /app\n{dockerfile}"),
        )?;
        fs::write(root.join(".dockerignore"), "gen/private")?;
        std::os::unix::fs::symlink("gen", root.join("to-gen"))?;
        fs::write(root.join(FILE), format!("build = 'Dockerfile'\n{settings}"))?;

        let files = Listing::from_iter(listed.map(|path| (path.into(), Node::default())));
        let mut paths = Vec::from_iter(of(&Project::read(&root)?, &files)?.into_keys());
        let is_always_there = |path: &String| {
            [".dockerignore", "Dockerfile", FILE, "web/package.json"].contains(&path.as_str())
        };
        assert_eq!(
            paths.extract_if(.., |path| is_always_there(path)).count(),
            4
        );
        Ok(paths.join(" "))
    }

    #[test]
    fn whatever_a_sync_cannot_update_rebuilds() {
        let all = "app.py conf/dev conf/prod deps.in src/a web/a.tgz";
        for (dockerfile, settings, expected) in [
            ("COPY . .\nRUN make", "", all),
            ("COPY . .\nRUN make", "rebuild = ['src']", "src/a"),
            ("COPY src src\nRUN make\nCOPY . .", "", "src/a"),
            ("COPY app.py .\nRUN make", "rebuild = []", "app.py"),
            ("COPY . .\nRUN mkdir log && chown -R app .", "", ""),
            ("COPY . .\nRUN echo $(cat app.py) >/made", "", all),
            ("COPY *.py ./\nCOPY src src", "", ""),
            ("COPY sr* ./", "", "src/a"),
            ("COPY gen/* /srv/", "", "gen/a/b"),
            ("ADD web/a.tgz web/\nADD app.py ./", "", "web/a.tgz"),
            ("COPY . .", "rebuild = ['./src/', '*.py']", "app.py src/a"),
            (
                "COPY conf/dev /etc/\nCOPY src .",
                "rebuild = []",
                "conf/dev src/a",
            ),
            ("COPY key .env* ./", "", ".env key"),
            ("COPY gen gen", "", "gen/a/b"),
            ("COPY to-gen gen", "", ""),
            ("COPY link /srv", "", "src/a"),
            ("COPY . /srv", "", all),
            ("COPY . /srv", "rebuild = ['src']", "src/a"),
            ("COPY deps.in .\nRUN install\nCOPY . .", "", "deps.in"),
            (
                "RUN --mount=type=bind,source=deps.in,target=/d install",
                "",
                "deps.in",
            ),
            (
                "ARG E=prod\nCOPY conf/$E /etc/c",
                "options = ['--build-arg', 'E=dev']",
                "conf/dev",
            ),
            (
                "COPY src src\nFROM a\nWORKDIR /app\nCOPY --from=first /app/src /srv",
                "",
                "src/a",
            ),
            (
                "COPY . .\nFROM a\nCOPY . /srv",
                "options = ['--target', 'first']",
                "",
            ),
            ("COPY . /srv\nFROM a\nWORKDIR /app\nCOPY . .", "", ""),
        ] {
            assert_eq!(
                inputs(dockerfile, settings).unwrap(),
                expected,
                "{dockerfile}"
            );
        }
    }

    #[test]
    fn a_pattern_without_files_names_its_line() {
        let failure = inputs("", "rebuild = ['requirments.txt']").unwrap_err();
        assert!(
            failure
                .message()
                .starts_with("forkypig.toml, line 2: the worktree has no file like")
        );
    }
}
