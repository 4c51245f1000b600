//! The variables and settings of a stage, as its instructions change them.

use std::{collections::BTreeMap, path::Path};

use guest::container::{BUSYBOX, Config, PATH};
use serde_json::json;

use super::{
    Dockerfile, Instruction, InstructionKind, Mount, Problem, RunCommand, Stage, SyntaxError,
    Transfer, TransferSource, words::Words,
};
use crate::archive::clamped;

/// Names and values.
pub type Variables = BTreeMap<String, String>;

const PLATFORM: &str = "linux/amd64";
/// Runs `$1`, a script that names its interpreter.
const RUN_SCRIPT: &str = r#"file=$(mktemp -p /dev/shm); printf %s "$1" >"$file"; chmod 700 "$file"; "$file"; code=$?; rm "$file"; exit $code"#;

/// What an instruction asks of the VM.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Nothing: it has only changed the scope.
    Set,
    /// Nothing: it has no meaning for a VM.
    Ignored,
    /// Run a program.
    Run(Run),
    /// Create these folders, if they are missing.
    Folders(Vec<String>),
    /// Copy files to an absolute path.
    Copy(Transfer),
}

/// The work of `RUN`.
#[derive(Debug, Default, PartialEq, serde::Serialize)]
pub struct Run {
    /// The program and its arguments.
    pub words: Vec<String>,
    /// `--mount`, with absolute targets.
    pub mounts: Vec<Mount>,
    /// `--network=none`
    pub is_offline: bool,
}

/// The state of a stage.
#[derive(Debug, Clone)]
pub struct Scope {
    /// The settings of the result.
    pub config: Config,
    /// The program of the last `READY`.
    pub ready: Option<Vec<String>>,
    /// The values of `--build-arg`.
    build_args: Variables,
    /// The values for `ARG` without a default.
    globals: Variables,
    arguments: Variables,
    /// Whether this stage has a `CMD` of its own.
    has_cmd: bool,
    escape: char,
}

impl Scope {
    /// Returns the scope of the lines with `FROM`. `build_args` are the values of `--build-arg`.
    pub fn global(file: &Dockerfile, build_args: Variables) -> Result<Self, SyntaxError> {
        let platform = [
            ("PLATFORM", PLATFORM),
            ("OS", "linux"),
            ("ARCH", "amd64"),
            ("VARIANT", ""),
        ];
        let predefined = ["BUILD", "TARGET"].into_iter().flat_map(|side| {
            platform.map(|(name, value)| (format!("{side}{name}"), value.to_owned()))
        });
        let mut scope = Self {
            config: Config::default(),
            ready: None,
            build_args,
            globals: Variables::new(),
            arguments: predefined.collect(),
            has_cmd: false,
            escape: file.escape,
        };
        for one in &file.globals {
            scope
                .apply(one)
                .map_err(|problem| SyntaxError::Line(one.line, problem))?;
        }
        Ok(scope)
    }

    /// Returns the images that the stages of `file` start from, copy from or mount. Leaves out what has an error.
    pub fn images_of(&self, file: &Dockerfile) -> Vec<String> {
        let mut images = Vec::new();
        for (index, stage) in file.stages.iter().enumerate() {
            let mut names = Vec::from_iter(self.base_of(stage));
            for instruction in &stage.instructions {
                let sources = match &instruction.kind {
                    InstructionKind::Copy(copy) => Vec::from_iter(copy.from.clone()),
                    InstructionKind::Run { mounts, .. } => mounts
                        .iter()
                        .filter_map(|mount| Mount::origin(mount))
                        .collect(),
                    _ => continue,
                };
                names.extend(sources.iter().flat_map(|source| self.word(source)));
            }

            let is_stage =
                |name: &str| name.parse::<usize>().is_ok() || file.stage(name, index).is_some();
            images.extend(
                names
                    .into_iter()
                    .filter(|name| name != "scratch" && !is_stage(name)),
            );
        }
        images
    }

    /// Returns the name of the image or stage from which `stage` starts.
    pub fn base_of(&self, stage: &Stage) -> Result<String, Problem> {
        match self.optional(stage.platform.as_deref())? {
            Some(other) if !is_ours(&other) => {
                Err(Problem::Unsupported(format!("the platform {other}")))
            }
            _ => self.word(&stage.base),
        }
    }

    /// Returns the scope of a stage that starts from an image. `self` is the global scope.
    pub fn for_image(&self, mut config: Config) -> Self {
        if config.variables().all(|(name, _)| name != "PATH") {
            config.set_variable("PATH", PATH);
        }
        Self {
            config,
            globals: self.arguments.clone(),
            arguments: Variables::new(),
            ..self.clone()
        }
    }

    /// Returns the scope of a stage that starts from this one.
    pub fn inherited(&self) -> Self {
        Self {
            has_cmd: false,
            ..self.clone()
        }
    }

    /// The variables of `ARG` and `ENV`.
    pub fn variables(&self) -> Variables {
        let mut all = self.arguments.clone();
        all.extend(
            self.config
                .variables()
                .map(|(name, value)| (name.into(), value.into())),
        );
        all
    }

    /// The environment of programs. Like Docker, passes on the settings of proxies without `ARG`.
    pub fn environment(&self) -> Vec<String> {
        let mut all = self.build_args.clone();
        all.retain(|name, _| name.to_ascii_lowercase().ends_with("_proxy"));
        all.extend(self.variables());
        all.iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }

    /// Applies an instruction.
    pub fn apply(&mut self, instruction: &Instruction) -> Result<Action, Problem> {
        match &instruction.kind {
            InstructionKind::Ignored => return Ok(Action::Ignored),
            InstructionKind::Run {
                command,
                mounts,
                is_offline,
            } => {
                let mounts = mounts
                    .iter()
                    .filter_map(|text| self.mount(text).transpose());
                return Ok(Action::Run(Run {
                    words: self.program(command),
                    mounts: mounts.collect::<Result<_, _>>()?,
                    is_offline: *is_offline,
                }));
            }
            InstructionKind::OnBuild(trigger) => self.config.on_build.push(trigger.clone()),
            InstructionKind::Copy(transfer) => return self.transfer(transfer).map(Action::Copy),
            InstructionKind::Volume(paths) => {
                let paths = paths.iter().map(|path| self.path(path));
                let paths: Vec<_> = paths.collect::<Result<_, _>>()?;
                let volumes = paths.iter().map(|path| (path.clone(), json!({})));
                self.config.volumes.extend(volumes);
                return Ok(Action::Folders(paths));
            }
            InstructionKind::Workdir(path) => {
                self.config.working_dir = self.path(path)?;
                return Ok(Action::Folders(vec![self.config.working_dir.clone()]));
            }

            // The remaining instructions only change the scope.
            InstructionKind::Arg(text) => self.declare(text)?,
            InstructionKind::Env(text) => self.assign(text)?,
            InstructionKind::User(user) => self.config.user = self.word(user)?,
            InstructionKind::StopSignal(signal) => {
                self.config.stop_signal = self.word(signal)?;
                let known = self.config.stop_signal();
                known.ok_or(Problem::Expected("the name or number of a signal"))?;
            }
            InstructionKind::Shell(shell) => self.config.shell.clone_from(shell),
            InstructionKind::Ready(command) => self.ready = Some(self.program(command)),
            InstructionKind::Expose(ports) => self.expose(ports)?,
            InstructionKind::Cmd(command) => {
                self.config.cmd = self.program(command);
                self.has_cmd = true;
            }
            InstructionKind::Entrypoint(command) => {
                self.config.entrypoint = self.program(command);
                // An inherited command was meant for another entry point.
                if !self.has_cmd {
                    self.config.cmd.clear();
                }
            }
        }
        Ok(Action::Set)
    }

    fn expose(&mut self, ports: &[String]) -> Result<(), Problem> {
        for port in self.word(&ports.join(" "))?.split_whitespace() {
            let protocol = if port.contains('/') { "" } else { "/tcp" };
            self.config
                .exposed_ports
                .entry(format!("{port}{protocol}"))
                .or_default();
        }
        Ok(())
    }

    fn declare(&mut self, text: &str) -> Result<(), Problem> {
        for word in Words::new(text, &self.variables(), self.escape).split()? {
            let (name, default) = match word.split_once('=') {
                Some(("", _)) => return Err(Problem::Assignment(word)),
                Some((name, default)) => (name, Some(default)),
                None => (&*word, self.globals.get(&word).map(String::as_str)),
            };
            if let Some(value) = self.build_args.get(name).map(String::as_str).or(default) {
                self.arguments.insert(name.to_owned(), value.to_owned());
            }
        }
        Ok(())
    }

    fn assign(&mut self, text: &str) -> Result<(), Problem> {
        let words = match text.split_once(char::is_whitespace) {
            // The older form: `ENV NAME a value`.
            Some((name, value)) if !name.contains('=') => {
                vec![self.word(&format!("{name}={}", value.trim_start()))?]
            }
            _ => Words::new(text, &self.variables(), self.escape).split()?,
        };
        for word in words {
            match word.split_once('=') {
                Some(("", _)) | None => return Err(Problem::Assignment(word)),
                Some((name, value)) => self.config.set_variable(name, value),
            }
        }
        Ok(())
    }

    fn program(&self, command: &RunCommand) -> Vec<String> {
        match command {
            RunCommand::Exec(words) => words.clone(),
            RunCommand::Script(text) => [BUSYBOX, "sh", "-c", RUN_SCRIPT, "sh", text]
                .map(Into::into)
                .into(),
            RunCommand::Shell(text) if self.config.shell.is_empty() => {
                ["/bin/sh", "-c", text].map(Into::into).into()
            }
            RunCommand::Shell(text) => self.config.shell.iter().chain([text]).cloned().collect(),
        }
    }

    fn mount(&self, text: &str) -> Result<Option<Mount>, Problem> {
        let mut mount = Mount::parse(&self.word(text)?)?;
        if let Some(mount) = mount.as_mut().filter(|mount| !mount.target.is_empty()) {
            mount.target = self.absolute(&mount.target);
            if mount.target == "/" {
                return Err(Problem::Expected("a target other than /"));
            }
        }
        Ok(mount)
    }

    fn transfer(&self, written: &Transfer) -> Result<Transfer, Problem> {
        let excludes = written.excludes.iter().map(|text| self.word(text));
        let mut destination = self.path(&written.destination)?;
        if matches!(
            self.word(&written.destination)?.rsplit('/').next(),
            Some("" | "." | "..")
        ) {
            destination = format!("{}/", destination.trim_end_matches('/'));
        }

        Ok(Transfer {
            sources: written
                .sources
                .iter()
                .map(|source| self.expand_source(source))
                .collect::<Result<_, _>>()?,
            destination,
            from: self.optional(written.from.as_deref())?,
            owner: self.optional(written.owner.as_deref())?,
            mode: self.optional(written.mode.as_deref())?,
            checksum: self.optional(written.checksum.as_deref())?,
            excludes: excludes.collect::<Result<_, _>>()?,
            ..*written
        })
    }

    fn expand_source(&self, source: &TransferSource) -> Result<TransferSource, Problem> {
        let mut source = source.clone();
        match &mut source {
            TransferSource::Path(path) => *path = self.word(path)?,
            TransferSource::Text { expands: false, .. } => {}
            TransferSource::Text { content, .. } => {
                *content = Words::new(content, &self.variables(), self.escape).document()?;
            }
        }
        Ok(source)
    }

    fn path(&self, text: &str) -> Result<String, Problem> {
        Ok(self.absolute(&self.word(text)?))
    }

    fn absolute(&self, path: &str) -> String {
        absolute(self.config.folder(), path)
    }

    fn word(&self, text: &str) -> Result<String, Problem> {
        Words::new(text, &self.variables(), self.escape).whole()
    }

    fn optional(&self, text: Option<&str>) -> Result<Option<String>, Problem> {
        text.map(|text| self.word(text)).transpose()
    }
}

/// Returns `path` as seen from `folder`, without `.` and `..`.
pub fn absolute(folder: &str, path: &str) -> String {
    Path::new("/")
        .join(clamped(&Path::new(folder).join(path)))
        .display()
        .to_string()
}

/// Replaces the variables in a text. Quotes and backslashes stay.
pub fn expand(text: &str, config: &Config) -> Result<String, Problem> {
    let variables = config
        .variables()
        .map(|(name, value)| (name.into(), value.into()));
    Words::new(text, &variables.collect(), '\0').document()
}

/// Returns whether a platform is Linux on amd64, in any of the spellings that Docker knows.
fn is_ours(platform: &str) -> bool {
    let platform = platform.to_ascii_lowercase();
    let rest = platform.strip_prefix("linux/").unwrap_or(&platform);
    let architecture = rest.split('/').next().unwrap_or_default();
    ["", "linux", "amd64", "x86_64", "x86-64"].contains(&architecture)
}
