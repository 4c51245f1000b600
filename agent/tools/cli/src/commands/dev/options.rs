//! Turns the settings of a project into the arguments of `image build`.

use std::{ffi::OsString, path::Path};

use clap::{Args as _, Command, FromArgMatches as _};
use client::failure::Failure;

use crate::{args::build::BuildArgs, project::Project};

/// The variable that Compose gets with the project's directory, wherever the user's shell is.
pub(super) const DIRECTORY: &str = "PWD";

/// `root` is the project's directory, or a copy of it.
pub(super) fn parse(project: &Project, root: &Path) -> Result<BuildArgs, Failure> {
    let file = root.join(project.settings.build.get_ref());
    let option = if project.is_compose() {
        "--compose"
    } else {
        "--file"
    };
    let mut words = Vec::from([option.into(), file.into_os_string(), root.into()]);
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
    parsed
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
        })
}
