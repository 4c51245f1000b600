//! Reads Dockerfiles. A [`Scope`] turns their instructions into actions. Pure.

mod lines;
mod mount;
mod parse;
mod scope;
mod sources;
mod words;

pub use self::{
    mount::{Mount, MountKind},
    scope::{Action, Run, Scope, Variables, absolute, expand},
    sources::{LocalSource, LocalSources},
};

/// A Dockerfile. Its variables are not replaced yet.
#[derive(Debug, PartialEq)]
pub struct Dockerfile {
    /// The instructions before the first `FROM`. All are `ARG`.
    pub globals: Vec<Instruction>,
    /// The stages; at least one.
    pub stages: Vec<Stage>,
    escape: char,
}

/// A `FROM` and the instructions after it.
#[derive(Debug, PartialEq)]
pub struct Stage {
    /// The line of `FROM`.
    pub line: usize,
    /// The name after `AS`.
    pub name: Option<String>,
    pub instructions: Vec<Instruction>,
    base: String,
    platform: Option<String>,
}

/// An instruction other than `FROM`.
#[derive(Debug, PartialEq)]
pub struct Instruction {
    /// The number of its first line.
    pub line: usize,
    /// Its first line.
    pub text: String,
    kind: InstructionKind,
}

#[derive(Debug, PartialEq)]
enum InstructionKind {
    Arg(String),
    Env(String),
    Workdir(String),
    User(String),
    StopSignal(String),
    Expose(Vec<String>),
    Volume(Vec<String>),
    Shell(Vec<String>),
    Run {
        command: RunCommand,
        mounts: Vec<String>,
        is_offline: bool,
    },
    Cmd(RunCommand),
    Entrypoint(RunCommand),
    Ready(RunCommand),
    Copy(Transfer),
    OnBuild(String),
    /// Means nothing for a VM, such as `LABEL`.
    Ignored,
}

#[derive(Debug, PartialEq)]
enum RunCommand {
    Exec(Vec<String>),
    Shell(String),
    /// A here-document that begins with `#!`.
    Script(String),
}

/// `COPY` or `ADD`.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize)]
pub struct Transfer {
    /// True for `ADD`, which also downloads files and unpacks archives.
    pub is_add: bool,
    /// What is copied.
    pub sources: Vec<TransferSource>,
    /// Where it is copied to. Ends with `/` if it must be a folder.
    pub destination: String,
    /// `--from`: a stage or an image.
    pub from: Option<String>,
    /// `--chown`
    pub owner: Option<String>,
    /// `--chmod`
    pub mode: Option<String>,
    /// `--checksum`
    pub checksum: Option<String>,
    /// `--exclude`
    pub excludes: Vec<String>,
    /// `--parents`
    pub keeps_parents: bool,
    /// `--unpack`. By default, `ADD` unpacks local archives and not downloads.
    pub unpacks: Option<bool>,
    /// `--keep-git-dir`
    pub keeps_git_folder: bool,
}

/// A source of a [`Transfer`].
#[derive(Debug, Clone, PartialEq, serde::Serialize)]
pub enum TransferSource {
    /// A path with wildcards, or a URL.
    Path(String),
    /// A here-document.
    Text {
        /// The name of the file in a folder.
        name: String,
        /// The content of the file.
        content: String,
        /// Whether the content has variables.
        expands: bool,
    },
}

/// Why a Dockerfile cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error("line {0}: {1}")]
    Line(usize, Problem),
}

/// What is wrong with an instruction.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Problem {
    /// Docker has this feature, and we do not.
    #[error("{0} is not supported")]
    Unsupported(String),
    /// The first word is no instruction.
    #[error("unknown instruction {0:?}")]
    UnknownInstruction(String),
    /// Something else must stand here.
    #[error("expected {0}")]
    Expected(&'static str),
    /// The file ends inside a here-document.
    #[error("the here-document does not end with a line {0:?}")]
    UnendedDocument(String),
    /// A quote or a brace is not closed.
    #[error("a closing {0} is missing")]
    Unclosed(char),
    /// A word of `ENV` or `ARG` is no assignment.
    #[error("{0:?} is not NAME=VALUE")]
    Assignment(String),
    /// `${NAME:?MESSAGE}` found no value.
    #[error("{0} has no value: {1}")]
    Unset(String, String),
}

impl Dockerfile {
    /// Returns patterns for all that the instructions may read of the build's folder. In case of doubt, one of them is empty,
    /// which means the whole folder.
    pub fn context_patterns(&self) -> Vec<String> {
        const NOT_OF_FOLDER: [&str; 5] = [
            "from=",
            "type=cache",
            "type=secret",
            "type=ssh",
            "type=tmpfs",
        ];
        let is_of_folder = |mount: &String| !NOT_OF_FOLDER.iter().any(|word| mount.contains(word));
        let pattern = |source: &TransferSource| match source {
            TransferSource::Path(path) if !path.contains("://") => {
                let is_plain =
                    !path.contains(['$', '"', '\'', '\\', self.escape]) && !path.contains("**");
                Some(if is_plain {
                    absolute("/", path)[1..].to_owned()
                } else {
                    String::new()
                })
            }
            _ => None,
        };

        let mut patterns = Vec::new();
        for instruction in self.stages.iter().flat_map(|stage| &stage.instructions) {
            match &instruction.kind {
                InstructionKind::Run { mounts, .. } if mounts.iter().any(is_of_folder) => {
                    patterns.push(String::new())
                }
                InstructionKind::OnBuild(_) => patterns.push(String::new()),
                InstructionKind::Copy(copy) if copy.from.is_none() => {
                    patterns.extend(copy.sources.iter().filter_map(pattern))
                }
                _ => {}
            }
        }
        patterns
    }

    /// Finds the stage that `--from` names, by name or number, among the first `before`.
    pub fn earlier_stage(&self, name: &str, before: usize) -> Option<usize> {
        let by_number = name.parse().ok().filter(|number| *number < before);
        self.stage(name, before).or(by_number)
    }

    /// Finds a stage by name, among the first `before`.
    pub fn stage(&self, name: &str, before: usize) -> Option<usize> {
        self.stages.iter().take(before).position(|stage| {
            stage
                .name
                .as_ref()
                .is_some_and(|stage_name| stage_name.eq_ignore_ascii_case(name))
        })
    }
}

#[cfg(test)]
mod tests;
