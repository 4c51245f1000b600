//! Finds out what the image of a service has got of the project. Docker does not report that, so this follows the instructions
//! with Compose's own arguments and the settings of the real base images.

use std::{collections::BTreeMap, path::PathBuf};

use container::dockerfile::{
    Action, Dockerfile, Instruction, LocalSources, MountKind, Problem, Scope,
};
use serde::{Deserialize, Serialize};

use super::images::Images;

/// What a build has read of a project, and where its result shows the project's present files. Paths of the project are relative.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ServiceBuild {
    pub context: PathBuf,
    pub dockerfile: PathBuf,
    pub sources: LocalSources,
    /// For each place in the result, the path of the project that is there.
    pub mounts: BTreeMap<PathBuf, PathBuf>,
    /// True if [`super::Cold::refresh`] builds the image again.
    pub is_refreshed: bool,
}

/// Follows the stages of one Dockerfile.
pub(super) struct Stages<'a> {
    pub file: &'a Dockerfile,
    pub global: Scope,
    pub images: &'a Images,
}

impl Stages<'_> {
    /// Returns the settings and the sources at the end of a stage.
    pub fn follow(&self, index: usize) -> Result<(Scope, LocalSources), Problem> {
        let stage = &self.file.stages[index];
        let base = self.global.base_of(stage)?;
        let (mut scope, mut sources) = match self.file.stage(&base, index) {
            Some(earlier) => self.follow(earlier)?,
            None => (
                self.global.for_image(self.images.config(&base)),
                LocalSources::default(),
            ),
        };

        let triggers = std::mem::take(&mut scope.config.on_build);
        let triggers = triggers.iter().map(|text| Instruction::trigger(text));
        let triggers: Vec<_> = triggers.collect::<Result<_, _>>()?;
        for instruction in triggers.iter().chain(&stage.instructions) {
            let action = scope.apply(instruction)?;
            for donor in donors(&action).flat_map(|name| self.file.earlier_stage(name, index)) {
                sources.add_stage(&self.follow(donor)?.1);
            }
            sources.note(&action);
        }
        Ok((scope, sources))
    }
}

/// The stages and images from which `action` takes files.
fn donors(action: &Action) -> impl Iterator<Item = &String> {
    let (copied, mounts) = match action {
        Action::Copy(transfer) => (transfer.from.as_ref(), &[][..]),
        Action::Run(run) => (None, &run.mounts[..]),
        _ => (None, &[][..]),
    };
    let mounted = mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Bind { from, .. } => from.as_ref(),
        _ => None,
    });
    copied.into_iter().chain(mounted)
}
