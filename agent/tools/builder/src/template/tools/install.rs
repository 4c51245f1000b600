//! Runs the image's package manager, to install the programs that every template has at E2B.

use std::path::PathBuf;

use client::failure::Failure;
use guest::container::PROGRAM;
use proto::v1::exec_end::How;
use serde_json::json;

use crate::{
    cluster::Cluster,
    machine::{RunningVm, show, tool},
    steps::{Steps, VmOptions, free_machine_id},
    template::script::{SCRIPT, script, script_words},
    work::Work,
};

pub const WARNING: &str =
    "warning: the template lacks packages that cannot be installed; the next build tries again";

/// The exit code of an `fpguest` that lacks the command `record`.
const UNKNOWN_COMMAND: i32 = 2;
/// The exit code of the script's `install_set` if only the essentials were installed.
const ONLY_ESSENTIALS: i32 = 3;
const EMPTY_ARCHIVE: [u8; 1024] = [0; 1024];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ToolSet {
    /// The programs that E2B's clients run.
    Essentials,
    All,
}

impl ToolSet {
    pub fn name(self) -> &'static str {
        match self {
            Self::Essentials => "essentials",
            Self::All => "all",
        }
    }
}

pub enum Recording {
    /// An archive with all changes. It has no entries if there was nothing to install.
    Layer(PathBuf),
    /// The installation failed after [`ToolSet::Essentials`].
    Incomplete,
    Failed,
    /// The initrd is too old.
    Unsupported,
}

/// Installs tools in a temporary VM of `image`.
///
/// The VM has no header rules, so its guest does not add the egress proxy's authority to the recorded certificates.
pub async fn record(
    cluster: Cluster<'_>,
    vm: &VmOptions,
    image: &str,
    set: ToolSet,
    work: &Work,
) -> Result<Recording, Failure> {
    let machine = cluster.boot(vm.request(image)).await?;
    let (file, archive) = work.scratch().create()?;
    let mut store = |bytes: &[u8]| work.scratch().append(&file, bytes);

    let ending = if lacks(&machine, set).await? {
        free_machine_id(&machine).await?;
        let words = script_words(&["install_set", set.name()]);
        let recorder = tool(&[&[PROGRAM, "record"], &words[..]].concat());
        machine.exec(recorder, None, &mut store).await?
    } else {
        store(&EMPTY_ARCHIVE)?;
        How::Code(0)
    };
    cluster.remove(machine).await?;

    Ok(match ending {
        How::Code(0) => Recording::Layer(archive),
        How::Code(ONLY_ESSENTIALS) => Recording::Incomplete,
        How::Code(UNKNOWN_COMMAND) => Recording::Unsupported,
        _ => Recording::Failed,
    })
}

/// Returns whether the tools that `image` lacks can be installed. Keeps nothing.
pub async fn can_complete(
    cluster: Cluster<'_>,
    vm: &VmOptions,
    image: &str,
) -> Result<bool, Failure> {
    let machine = cluster.boot(vm.request(image)).await?;
    free_machine_id(&machine).await?;
    let ending = machine
        .exec(
            script(&["install_set", ToolSet::All.name()]),
            None,
            &mut show,
        )
        .await?;

    cluster.remove(machine).await?;
    Ok(ending == How::Code(0))
}

/// Installs the tools as steps of one build, where they cannot be a layer.
pub async fn install_as_steps(steps: &mut Steps<'_>) -> Result<(), Failure> {
    for set in [ToolSet::Essentials, ToolSet::All] {
        let words = ["install_set", set.name()];
        if !steps
            .optional_step(json!([words, SCRIPT]), script(&words))
            .await?
        {
            eprintln!("{WARNING}");
            break;
        }
    }
    Ok(())
}

/// Returns whether the guest has a package manager, and something to install.
pub async fn lacks(machine: &RunningVm<'_>, set: ToolSet) -> Result<bool, Failure> {
    let packages = machine.ask(script(&["installable", set.name()])).await?;
    Ok(!packages.is_empty())
}

#[cfg(test)]
mod tests {
    use container::root::system::PROGRAMS;

    use super::*;

    #[test]
    fn the_programs_that_the_script_looks_for_belong_to_the_system() {
        for variable in ["managers='", "essentials='", "others='"] {
            let rest = SCRIPT.split_once(variable).unwrap().1;
            for word in rest.split_once('\'').unwrap().0.split_whitespace() {
                let program = word.split(':').next().unwrap();
                assert!(PROGRAMS.split(' ').any(|known| known == program), "{word}");
            }
        }
    }
}
