//! A worktree with a `forkypig.toml`: its settings, and the name of its VM.

use std::{
    collections::BTreeMap,
    env, fs, io,
    num::NonZeroU16,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use builder::work::{about, refused};
use client::failure::Failure;
use proto::v1::Reason;
use serde::Deserialize;
use toml::Spanned;
use tree::{git, mirror::Listing, names};
use ulid::Ulid;

use crate::text;

pub const FILE: &str = "forkypig.toml";
pub const EXAMPLE: &str = r#"build = "Dockerfile"     # or a Compose file
dir = "/app"             # where the files go; by default, the WORKDIR
ports = [8000]
# rebuild = ["requirements.txt"]
# refresh = "python manage.py migrate"
# options = ["--memory", "4G"]
"#;

/// Unless `rebuild` is set, a change of a file with one of these names rebuilds.
const DEPENDENCIES: &str = "bun.lock Cargo.lock composer.lock Gemfile.lock go.sum gradle.lockfile mix.lock package-lock.json \
    package.json packages.lock.json Pipfile.lock pnpm-lock.yaml poetry.lock pom.xml pyproject.toml uv.lock yarn.lock";

/// The content of `forkypig.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// A Dockerfile or a Compose file.
    pub build: Spanned<String>,
    pub dir: Option<Spanned<String>>,
    /// The service of a Compose project in which commands run.
    pub service: Option<Spanned<String>>,
    #[serde(default)]
    pub ports: Vec<NonZeroU16>,
    pub rebuild: Option<Vec<Spanned<String>>>,
    pub refresh: Option<String>,
    /// Options of `image build`.
    pub options: Option<Spanned<Vec<String>>>,
}

pub struct Project {
    /// The directory of `forkypig.toml`.
    pub root: PathBuf,
    pub settings: Settings,
    /// The text of `forkypig.toml`.
    text: String,
}

/// What tells a worktree from others. Its state is in Git's directory, and so is deleted with the worktree.
pub struct Identity {
    pub root: PathBuf,
    pub vm: String,
    /// The same for all worktrees of a repository.
    pub repository: String,
    pub state: PathBuf,
}

/// What a warm snapshot was built from: a short hash for each file, and for the settings.
pub type Inputs = BTreeMap<String, String>;

impl Identity {
    /// Finds the worktree of the current directory.
    pub fn find() -> Result<Self, Failure> {
        let here = env::current_dir()?;
        let Some(root) = here
            .ancestors()
            .find(|directory| directory.join(FILE).exists())
        else {
            let problem = format!("neither this directory nor one above it has a {FILE}");
            let failure = Failure::usage(problem, "write one at the top of the repository");
            return Err(failure.with_reason(Reason::NotFound));
        };
        let git::Directories {
            own,
            common,
            prefix,
        } = git::directories(root).map_err(|error| {
            Failure::usage(
                error,
                "`fpagent dev` needs a Git repository, which `git init` creates",
            )
        })?;

        // A copy of the repository has the same random ids, but another path.
        let state = own
            .join("forkypig")
            .join(short_hash(root.as_os_str().as_bytes()));
        let worktree = [&random_id(&state)?, root.as_os_str().as_bytes()].concat();
        let repository = [
            &random_id(&common.join("forkypig"))?,
            prefix.as_os_str().as_bytes(),
        ]
        .concat();

        let name = root
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase();
        let words = name.split(|letter: char| !letter.is_ascii_alphanumeric());
        let mut name = Vec::from_iter(
            ["dev"]
                .into_iter()
                .chain(words)
                .filter(|word| !word.is_empty()),
        )
        .join("-");
        name.truncate(30);
        Ok(Self {
            root: root.to_owned(),
            vm: format!(
                "{}-{:.8}",
                name.trim_end_matches('-'),
                short_hash(&worktree)
            ),
            repository: short_hash(&repository),
            state,
        })
    }
}

/// Reads the id in `directory`, or creates it. Commands that do so at once get the same.
fn random_id(directory: &Path) -> io::Result<Vec<u8>> {
    let link = directory.join("id");
    if !link.is_symlink() {
        fs::create_dir_all(directory)?;
        let _another_was_first = std::os::unix::fs::symlink(Ulid::new().to_string(), &link);
    }
    Ok(link.read_link()?.into_os_string().into_encoded_bytes())
}

pub fn short_hash(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..16].to_owned()
}

/// Reads the name of a VM on the command line. `.` is the VM of this worktree, also in `.~2` and `.@SNAPSHOT`.
pub fn vm_name(text: &str) -> Result<String, String> {
    match text.strip_prefix('.') {
        Some(rest) if rest.is_empty() || rest.starts_with(['~', '@']) => {
            let identity = Identity::find().map_err(|failure| failure.message().to_owned())?;
            Ok(identity.vm + rest)
        }
        _ => Ok(text.to_owned()),
    }
}

impl Project {
    pub fn read(root: &Path) -> Result<Self, Failure> {
        let text = fs::read(root.join(FILE)).and_then(|bytes| text::decode(&bytes));
        let text = text.map_err(|error| about(FILE, &refused(error)))?;
        Self::parse(root, text)
    }

    fn parse(root: &Path, text: String) -> Result<Self, Failure> {
        let settings = toml::from_str(&text).map_err(|error| {
            mistake(
                &text,
                error.span().map_or(0, |span| span.start),
                error.message(),
            )
        })?;
        let project = Self {
            root: root.to_owned(),
            settings,
            text,
        };

        let Settings {
            build,
            dir,
            service,
            ..
        } = &project.settings;
        if !root.join(build.get_ref()).is_file() {
            return Err(project.mistake(build, &format!("there is no file {}", build.get_ref())));
        }
        if let Some(dir) = dir
            .as_ref()
            .filter(|dir| !dir.get_ref().starts_with('/') || dir.get_ref() == "/")
        {
            return Err(project.mistake(dir, "`dir` must be an absolute path, such as /app"));
        }
        match (dir, service) {
            (_, Some(service)) if !project.is_compose() => {
                Err(project.mistake(service, "only a Compose project has services"))
            }
            (Some(dir), None) if project.is_compose() => Err(project.mistake(
                dir,
                "with Compose, `dir` is the project's path in a `service`, so name that too",
            )),
            _ => Ok(project),
        }
    }

    pub fn mistake<T>(&self, value: &Spanned<T>, problem: &str) -> Failure {
        mistake(&self.text, value.span().start, problem)
    }

    pub fn is_compose(&self) -> bool {
        is_yaml(self.settings.build.get_ref().as_bytes())
    }

    /// True for a file that tells a build what to read on this computer.
    pub fn directs_build(&self, path: &str) -> bool {
        let name = names::split(path.as_bytes()).1;
        path == FILE
            || Path::new(self.settings.build.get_ref()).ends_with(path)
            || self.is_compose() && (is_yaml(name) || name.starts_with(b".env"))
    }

    /// `files` are those of the worktree.
    pub fn inputs(&self, files: &Listing) -> Result<Inputs, Failure> {
        let Settings {
            build,
            dir,
            rebuild,
            options,
            ..
        } = &self.settings;
        let settings = (
            build.get_ref(),
            dir.as_ref().map(Spanned::get_ref),
            options.as_ref().map(Spanned::get_ref),
        );
        let mut inputs = Inputs::from([(
            FILE.to_owned(),
            short_hash(format!("{settings:?}").as_bytes()),
        )]);

        // Git may ignore these.
        let mut named = vec![build.get_ref().as_str(), ".dockerignore"];
        named.extend(self.is_compose().then_some(".env"));
        let mut patterns = Vec::new();
        for entry in rebuild.iter().flatten() {
            let path = entry
                .get_ref()
                .trim_start_matches("./")
                .trim_end_matches('/');
            let pattern =
                glob::Pattern::new(path).map_err(|error| self.mistake(entry, error.msg))?;
            let is_file = self.root.join(path).is_file();
            if is_file {
                named.push(path);
            } else if !files.keys().any(|file| matches(&pattern, file)) {
                return Err(self.mistake(entry, &format!("the worktree has no file like {path}")));
            }
            patterns.extend((!is_file).then_some(pattern));
        }
        for path in named {
            match fs::read(self.root.join(path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                bytes => {
                    let bytes = bytes.map_err(|error| about(path, &refused(error)))?;
                    inputs.insert(path.to_owned(), short_hash(&bytes));
                }
            }
        }

        let usual = Vec::from_iter(DEPENDENCIES.split(' ').map(str::as_bytes));
        let is_compose = self.is_compose();
        for (path, node) in files {
            let name = names::split(path).1;
            let is_usual = || {
                usual.contains(&name)
                    || name.starts_with(b"requirements") && name.ends_with(b".txt")
            };
            if rebuild.is_none() && is_usual()
                || is_compose && (name.starts_with(b"Dockerfile") || name.ends_with(b".Dockerfile"))
                || patterns.iter().any(|pattern| matches(pattern, path))
            {
                inputs.insert(names::show(path), short_hash(&node.hash));
            }
        }
        Ok(inputs)
    }
}

/// A pattern also matches all below a directory.
fn matches(pattern: &glob::Pattern, path: &[u8]) -> bool {
    names::with_ancestors(path).any(|part| pattern.matches(&String::from_utf8_lossy(part)))
}

fn is_yaml(name: &[u8]) -> bool {
    name.ends_with(b".yaml") || name.ends_with(b".yml")
}

fn mistake(text: &str, offset: usize, problem: &str) -> Failure {
    let line = text
        .bytes()
        .take(offset)
        .filter(|byte| *byte == b'\n')
        .count()
        + 1;
    Failure::usage(format!("{FILE}, line {line}: {problem}"), "")
}

#[cfg(test)]
mod tests {
    use tree::Node;

    use super::*;

    fn parse(text: &str) -> Result<Project, Failure> {
        Project::parse(env!("CARGO_MANIFEST_DIR").as_ref(), text.to_owned())
    }

    #[test]
    fn a_mistake_names_its_line() {
        for (second_line, words) in [
            ("port = [80]", "unknown field `port`"),
            ("ports = [0]", "nonzero"),
            ("ports = 80", "sequence"),
            ("dir = 'app'", "absolute"),
            ("service = 'web'", "only a Compose project"),
            ("rebuild = ['requirments.txt']", "no file like"),
            ("refresh = \"make", "string"),
        ] {
            let project = parse(&format!("build = 'Cargo.toml'\n{second_line}\n"));
            let failure = project
                .and_then(|project| project.inputs(&Listing::new()))
                .unwrap_err();
            let message = failure.message();
            assert!(
                message.starts_with("forkypig.toml, line 2: ") && message.contains(words),
                "{message}"
            );
        }
    }

    #[test]
    fn the_usual_dependencies_rebuild_unless_others_are_named() {
        let paths = [
            "web/package.json",
            "requirements-dev.txt",
            "db/migrations/1.sql",
            "app.py",
        ];
        let files = Listing::from_iter(paths.map(|path| (path.into(), Node::default())));
        let inputs = |more: &str| {
            let project = parse(&format!("build = 'Cargo.toml'\n{more}")).unwrap();
            Vec::from_iter(project.inputs(&files).unwrap().into_keys()).join(" ")
        };
        assert_eq!(
            inputs(""),
            "Cargo.toml forkypig.toml requirements-dev.txt web/package.json"
        );
        assert_eq!(
            inputs("rebuild = ['./db/']"),
            "Cargo.toml db/migrations/1.sql forkypig.toml"
        );
        assert_eq!(
            inputs("rebuild = ['*.py']"),
            "Cargo.toml app.py forkypig.toml"
        );
    }
}
