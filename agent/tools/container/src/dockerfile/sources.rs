//! Finds out without a build what a Dockerfile takes from the build's folder. Assumes that base images set nothing, and skips
//! what only a build could evaluate.

use std::collections::BTreeSet;

use super::{
    Dockerfile, TransferSource,
    mount::MountKind,
    scope::{Action, Scope, Variables, absolute},
};

/// Commands whose results do not depend on the contents of the project's files.
const SETUP_COMMANDS: &str = "addgroup adduser apk apt apt-get chgrp chmod chown echo groupadd \
    mkdir printf rm set touch true useradd usermod";

/// A path with wildcards that an instruction reads.
#[derive(Debug, Clone)]
pub struct LocalSource {
    /// Relative to the build's folder. Empty for that folder itself.
    pub path: String,
    /// Where the result has its copy. `None` if only another stage or a mount gets it, or if it is unpacked.
    pub destination: Option<String>,
    /// `--parents`
    pub keeps_parents: bool,
    /// True if a later `RUN` may have read the copy.
    pub is_read: bool,
}

/// What a stage has done, together with those that it continues.
#[derive(Clone)]
struct Survey {
    scope: Scope,
    sources: Vec<LocalSource>,
    /// The stages that it takes files from.
    donors: BTreeSet<usize>,
}

/// Returns the sources that the stage `target` depends on, and its last working directory. The default is the last stage.
pub fn local_sources(
    file: &Dockerfile,
    arguments: Variables,
    target: Option<&str>,
) -> Option<(Vec<LocalSource>, String)> {
    let global = Scope::global(file, arguments).ok()?;
    let last = target.map_or(Some(file.stages.len() - 1), |name| {
        file.stage(name, usize::MAX)
    })?;

    let mut surveys: Vec<Survey> = Vec::new();
    for (index, stage) in file.stages[..=last].iter().enumerate() {
        let find = |name: &str| {
            let number = name.parse().ok().filter(|number| *number < index);
            file.stage(name, index).or(number)
        };
        let mut survey = match global
            .base_of(stage)
            .ok()
            .and_then(|name| file.stage(&name, index))
        {
            Some(base) => Survey {
                scope: surveys[base].scope.inherited(),
                ..surveys[base].clone()
            },
            None => Survey {
                scope: global.for_image(Default::default()),
                sources: Vec::new(),
                donors: BTreeSet::new(),
            },
        };
        for instruction in &stage.instructions {
            let Ok(action) = survey.scope.apply(instruction) else {
                continue;
            };
            for donor in survey.note(action).iter().filter_map(|name| find(name)) {
                survey.donors.insert(donor);
                survey.donors.extend(&surveys[donor].donors);
            }
        }
        surveys.push(survey);
    }

    let mut result = surveys.pop()?;
    for source in result
        .donors
        .iter()
        .flat_map(|donor| &surveys[*donor].sources)
    {
        result.sources.push(LocalSource {
            destination: None,
            ..source.clone()
        });
    }
    Some((result.sources, result.scope.config.folder().to_owned()))
}

impl Survey {
    /// Returns the stages and images that `action` takes files from.
    fn note(&mut self, action: Action) -> Vec<String> {
        let mut donors = Vec::new();
        match action {
            Action::Copy(transfer) if transfer.from.is_some() => donors.extend(transfer.from),
            Action::Copy(transfer) => {
                for source in &transfer.sources {
                    if let TransferSource::Path(path) = source {
                        let is_unpacked = transfer.is_add && is_archive(path);
                        let destination = (!is_unpacked).then(|| transfer.destination.clone());
                        self.add(path, destination, transfer.keeps_parents);
                    }
                }
            }
            Action::Run(run) => {
                if may_read_files(&run.words) {
                    self.sources
                        .iter_mut()
                        .for_each(|source| source.is_read = true);
                }
                for mount in run.mounts {
                    match mount.kind {
                        MountKind::Bind { from: None, source } => self.add(&source, None, false),
                        MountKind::Bind { from, .. } => donors.extend(from),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
        donors
    }

    fn add(&mut self, path: &str, destination: Option<String>, keeps_parents: bool) {
        self.sources.push(LocalSource {
            path: absolute("/", path)[1..].to_owned(),
            destination,
            keeps_parents,
            is_read: false,
        });
    }
}

fn is_archive(path: &str) -> bool {
    let mut extensions = path.split('.').skip(1);
    extensions.any(|one| ["tar", "tbz", "tbz2", "tgz", "txz", "tzst"].contains(&one))
}

/// False only for a shell command that consists of [`SETUP_COMMANDS`].
fn may_read_files(words: &[String]) -> bool {
    let [_, option, script] = words else {
        return true;
    };
    let is_setup = |command: &str| {
        let name = command.split_whitespace().next().unwrap_or("true");
        let lists_files = ["echo", "printf"].contains(&name) && command.contains('*');
        SETUP_COMMANDS.split(' ').any(|known| known == name) && !lists_files
    };
    let names_input = ["<", ".apk", ".deb"]
        .iter()
        .any(|sign| script.contains(sign));
    option != "-c"
        || names_input
        || !script
            .split(['&', '|', ';', '(', ')', '`', '\n'])
            .all(is_setup)
}
