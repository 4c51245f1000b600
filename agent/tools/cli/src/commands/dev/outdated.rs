//! Finds out whether a machine differs from what a build would make now.

use client::failure::Failure;
use tree::mirror::Listing;

use super::{files::Files, inputs, notes::Notes};
use crate::{
    output::printable,
    project::{FILE, Project},
};

const KEEP_EXAMPLE: &str = r#"keep = ["/var/lib/postgresql"]"#;

/// Why a machine differs from what a build would make now.
pub(super) struct Outdated {
    pub reason: String,
    /// True if the next build may declare volumes that the last one has not.
    pub has_new_build_file: bool,
}

pub(super) fn find_outdated(
    project: &Project,
    notes: &Notes,
    files: &Listing,
) -> Result<Option<Outdated>, Failure> {
    let Some(dependencies) = &notes.dependencies else {
        return Err(Failure::refused(
            "an earlier release has built the machine",
            &format!(
                "name the directories with its data in {FILE}, as in {KEEP_EXAMPLE}, and run `fpagent dev --rebuild`"
            ),
        ));
    };

    let present = dependencies.inputs(project, Files::of(project, files))?;
    let mut changed = inputs::changed(&notes.inputs, &present);
    changed.retain(|name| !inputs::is_our_output(project, name));
    Ok(changed.first().map(|name| Outdated {
        reason: format!(
            "{} has changed, and the build depends on it",
            printable(name)
        ),
        has_new_build_file: changed.iter().any(|name| project.directs_build(name)),
    }))
}

impl Outdated {
    pub fn refusal(&self) -> Failure {
        Failure::refused(
            format!(
                "{}, but a new machine would have none of this one's data",
                self.reason
            ),
            &format!(
                "name the directories to carry over in {FILE}, as in {KEEP_EXAMPLE}, or replace it without them: \
                 `fpagent dev --fresh`, or --rebuild for newer base images"
            ),
        )
    }
}
