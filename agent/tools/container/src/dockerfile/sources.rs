//! Records what the instructions of a Dockerfile take from the build's folder.

use serde::{Deserialize, Serialize};

use super::{
    Transfer, TransferSource,
    mount::MountKind,
    scope::{Action, absolute},
};
use crate::git;

/// A path with wildcards that an instruction has read.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LocalSource {
    /// Relative to the build's folder. Empty for that folder itself.
    pub path: String,
    /// Where the result has its copy. `None` if only another stage or a mount has got it.
    pub destination: Option<String>,
    /// `--exclude`
    pub excludes: Vec<String>,
    /// `--parents`
    pub keeps_parents: bool,
    /// True if an archive would be unpacked.
    pub unpacks: bool,
    /// True if a `RUN` has had these files. Nobody knows which of them it has needed.
    pub is_followed_by_run: bool,
}

/// The sources of a stage, with those of the stages that it continues or takes files from.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LocalSources(pub Vec<LocalSource>);

impl LocalSources {
    /// Must be called for each instruction, in their order.
    pub fn note(&mut self, action: &Action) {
        match action {
            Action::Copy(transfer) if transfer.from.is_none() => self.add_copy(transfer),
            Action::Run(run) => {
                for mount in &run.mounts {
                    if let MountKind::Bind { from: None, source } = &mount.kind {
                        self.0.push(LocalSource {
                            path: relative(source),
                            ..LocalSource::default()
                        });
                    }
                }
                for source in &mut self.0 {
                    source.is_followed_by_run = true;
                }
            }
            _ => {}
        }
    }

    fn add_copy(&mut self, transfer: &Transfer) {
        for source in &transfer.sources {
            if let TransferSource::Path(path) = source
                && !(transfer.is_add && git::is_remote(path))
            {
                self.0.push(LocalSource {
                    path: relative(path),
                    // `/./` makes `--parents` drop a part of the path.
                    destination: (!path.contains("/./")).then(|| transfer.destination.clone()),
                    excludes: transfer.excludes.clone(),
                    keeps_parents: transfer.keeps_parents,
                    unpacks: transfer.unpacks.unwrap_or(transfer.is_add),
                    is_followed_by_run: false,
                });
            }
        }
    }

    /// Must be called when this stage takes files from another one.
    pub fn add_stage(&mut self, other: &Self) {
        for source in &other.0 {
            let source = LocalSource {
                destination: None,
                ..source.clone()
            };
            if !self.0.contains(&source) {
                self.0.push(source);
            }
        }
    }
}

fn relative(path: &str) -> String {
    absolute("/", path)[1..].to_owned()
}
