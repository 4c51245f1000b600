//! A worktree with a `forkypig.toml`: its settings, and the name of its VM.

use std::{
    env, fs, io,
    num::NonZeroU16,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use builder::work::{about, refused};
use client::failure::Failure;
use proto::v1::Reason;
use serde::Deserialize;
use toml::Spanned;
use tree::{git, names};
use ulid::Ulid;

use crate::text;

pub const FILE: &str = "forkypig.toml";
pub const EXAMPLE: &str = r#"build = "Dockerfile"     # or a Compose file
dir = "/app"             # where the files go; by default, the WORKDIR
ports = [8000]
# keep = ["/var/lib/postgresql"]
# rebuild = ["requirements.txt"]
# refresh = "python manage.py migrate"
# options = ["--memory", "4G"]
"#;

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
    /// What a replacement carries over, besides volumes. `!` excepts a path or a volume, and the empty list all volumes.
    pub keep: Option<Vec<Spanned<String>>>,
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
    /// The state that all worktrees of the repository share.
    pub shared_state: PathBuf,
}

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

        let state = state_directory(&own.join("forkypig"), &prefix, root)?;
        let repository = [
            remembered(&common.join("forkypig/id"), Ulid::generate().to_string())?.as_bytes(),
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
        let id = short_hash(&Ulid::generate().to_bytes());
        let name = format!("{}-{id:.8}", name.trim_end_matches('-'));
        Ok(Self {
            root: root.to_owned(),
            vm: remembered(&state.join("vm"), name)?,
            repository: short_hash(&repository),
            state,
            shared_state: common.join("forkypig"),
        })
    }

    /// The files with ignore rules that apply to the whole worktree.
    pub fn rule_files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = vec![
            self.shared_state.with_file_name("info/exclude"),
            git::personal_ignore_file(&self.root)?,
        ];
        files.extend(
            self.root
                .ancestors()
                .map(|above| above.join(git::IGNORE_FILE)),
        );
        Ok(files)
    }
}

/// Returns the directory in `states` for the project at `root`. A copy of the repository gets another, and a move keeps it.
fn state_directory(states: &Path, prefix: &Path, root: &Path) -> io::Result<PathBuf> {
    let hash = |path: &Path| short_hash(path.as_os_str().as_bytes());
    let states = states.join(hash(prefix));
    let state = states.join(hash(root));
    if state.exists() {
        return Ok(state);
    }

    fs::create_dir_all(&states)?;
    let inode = |path: &Path| path.metadata().map(|found| found.ino().to_string());
    let own = inode(root)?;
    for other in fs::read_dir(&states)?.flatten().map(|entry| entry.path()) {
        // The snapshot of a file system has the same numbers, so the old place must have lost the directory.
        let has_moved_here = other
            .join("inode")
            .read_link()
            .is_ok_and(|number| number == Path::new(&own))
            && !inode(&other.join("root")).is_ok_and(|number| number == own);
        if has_moved_here && fs::rename(&other, &state).is_ok() {
            fs::remove_file(state.join("root"))?;
            break;
        }
    }
    remembered(&state.join("inode"), own)?;
    remembered(&state.join("root"), root)?;
    Ok(state)
}

/// Returns the text of the link at `path`, and creates it with `first` if it is missing. Commands that do so at once get the same.
fn remembered(path: &Path, first: impl AsRef<Path>) -> io::Result<String> {
    if !path.is_symlink() {
        fs::create_dir_all(path.with_file_name(""))?;
        let _another_was_first = std::os::unix::fs::symlink(first, path);
    }
    Ok(path.read_link()?.to_string_lossy().into_owned())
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
        for (path, entry) in project.kept() {
            let path = Path::new(path);
            let problem = if path.file_name().is_none() || path.iter().any(|part| part == "..") {
                "`keep` takes paths such as /var/lib/postgresql, or such as data below the project"
            } else if path.is_absolute() && project.is_compose() {
                "with Compose, `keep` takes paths below the project; put a service's own data into a named volume"
            } else {
                continue;
            };
            return Err(project.mistake(entry, problem));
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

    /// The paths that `keep` names, each with its entry.
    pub fn kept(&self) -> impl Iterator<Item = (&str, &Spanned<String>)> {
        let entries = self.settings.keep.iter().flatten();
        let kept = entries.filter(|entry| !entry.get_ref().starts_with('!'));
        kept.map(|entry| (entry.get_ref().trim_end_matches('/'), entry))
    }

    /// True if `keep` has `!` and this name.
    pub fn drops(&self, name: &str) -> bool {
        let mut entries = self.settings.keep.iter().flatten();
        entries.any(|entry| entry.get_ref().trim_end_matches('/').strip_prefix('!') == Some(name))
    }

    pub fn keeps_nothing(&self) -> bool {
        self.settings.keep.as_ref().is_some_and(Vec::is_empty)
    }

    pub fn is_compose(&self) -> bool {
        is_yaml(self.settings.build.get_ref().as_bytes())
    }

    /// True for a file that tells a build what to read on this computer.
    pub fn directs_build(&self, path: &str) -> bool {
        let name = names::split(path.as_bytes()).1;
        let real = |path: &str| self.root.join(path).canonicalize().ok();
        path == FILE
            || name.ends_with(b".dockerignore")
            || [FILE, self.settings.build.get_ref()].iter().any(|file| {
                Path::new(file).ends_with(path)
                    || real(file).is_some_and(|file| Some(file) == real(path))
            })
            || self.is_compose() && (is_yaml(name) || is_env_file(name))
    }
}

pub fn is_env_file(name: &[u8]) -> bool {
    name.starts_with(b".env") || name.ends_with(b".env")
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
            ("keep = ['.']", "`keep` takes paths"),
            ("service = 'web'", "only a Compose project"),
            ("refresh = \"make", "string"),
        ] {
            let project = parse(&format!("build = 'Cargo.toml'\n{second_line}\n"));
            let failure = project.err().unwrap();
            let message = failure.message();
            assert!(
                message.starts_with("forkypig.toml, line 2: ") && message.contains(words),
                "{message}"
            );
        }
    }
}
