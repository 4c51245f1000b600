//! What a machine knows of its build, and the programs that `dev` runs in it with that knowledge.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    path::{Path, PathBuf},
};

use apply::mirror::{Link, Mirror};
use builder::{
    machine::{RunningVm, check, show, tool},
    work::{about, refused},
};
use client::failure::Failure;
use guest::{
    container::{BUSYBOX, PROGRAM},
    steps::LABEL,
};
use proto::v1::ExecStart;
use serde::{Deserialize, Serialize};
use tree::names;

use super::{
    inputs::{Dependencies, Inputs},
    session::Dev,
};
use crate::{args::work::ExecArgs, commands::exec, project::Project};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Notes {
    /// `None` if 0.8.0 has built the machine.
    pub dependencies: Option<Dependencies>,
    pub inputs: Inputs,
    pub directory: PathBuf,
    pub user: String,
    pub has_entry_point: bool,
    /// See [`guest::container::Config::is_supervised`].
    pub is_supervised: bool,
    /// The command of `READY`, and its variables.
    pub ready: Option<(Vec<String>, Vec<String>)>,
    /// The program that makes the services of a Compose project see changed files. Empty for a Dockerfile.
    pub refresh: Vec<String>,
    /// As `keep` names them. For a Dockerfile, these are the paths of `VOLUME` that do not contain the project.
    pub volumes: Vec<String>,
}

impl Notes {
    pub fn is_compose(&self) -> bool {
        !self.refresh.is_empty()
    }

    pub fn of(mirror: &Mirror<'_>) -> Result<Self, Failure> {
        Self::parse(&mirror.status.notes)
    }

    pub fn parse(notes: &[u8]) -> Result<Self, Failure> {
        serde_json::from_slice(notes).map_err(|error| about("the machine's notes", &refused(error)))
    }

    /// Describes a command that runs in the guest's copy of `subdirectory`.
    pub fn program(
        &self,
        project: &Project,
        vm: &str,
        subdirectory: &Path,
        command: Vec<OsString>,
    ) -> ExecArgs {
        let service = project
            .settings
            .service
            .as_ref()
            .map(|name| name.get_ref().clone());
        let top = match (&service, &project.settings.dir) {
            (None, _) => Some(self.directory.clone()),
            (Some(_), dir) => dir.as_ref().map(|dir| dir.get_ref().into()),
        };
        ExecArgs {
            vm: vm.to_owned(),
            cwd: top.map(|top| top.join(subdirectory)),
            user: Some(self.user.clone()).filter(|user| !user.is_empty()),
            service,
            command,
            ..ExecArgs::default()
        }
    }

    /// Lets `owner` change these files of the project. Files that are sent later get the owner of their directory.
    pub async fn give_files<'p>(
        &self,
        machine: &RunningVm<'_>,
        owner: &str,
        files: impl Iterator<Item = &'p Vec<u8>>,
    ) -> Result<(), Failure> {
        let paths = BTreeSet::from_iter(files.flat_map(|path| names::with_ancestors(path)));
        chown(
            machine,
            &self.directory,
            owner,
            paths.into_iter().chain([&b"."[..]]),
        )
        .await
    }

    /// The sync creates only directories that have files.
    pub async fn create_directory(&self, link: &Link, subdirectory: &Path) -> Result<(), Failure> {
        let mut start = tool(&[BUSYBOX, "mkdir", "-p"]);
        let path = self.directory.join(subdirectory).into_os_string();
        start.argv.push(path.into_encoded_bytes().into());
        start.user = self.user.clone();
        start.env.push(format!("{LABEL}=").into());
        RunningVm::new(&link.reach, link.vm.clone())
            .run(start)
            .await
    }

    /// Runs the `refresh` of the settings, or else that of a Compose project. It belongs to the step of the next command.
    pub async fn refresh(&self, dev: &Dev<'_>, link: &Link) -> Result<(), Failure> {
        let project = dev.project()?;
        let mut start = match &project.settings.refresh {
            Some(script) => {
                let words = ["sh", "-c", script].map(OsString::from).into();
                let program = self.program(&project, &link.vm, "".as_ref(), words);
                exec::start_of(dev.context, &link.reach, program).await?
            }
            None if self.refresh.is_empty() => return Ok(()),
            None => ExecStart {
                cwd: Default::default(),
                ..tool(&Vec::from_iter(self.refresh.iter().map(String::as_str)))
            },
        };
        start.env.insert(0, format!("{LABEL}=").into());
        let ran = RunningVm::new(&link.reach, link.vm.clone())
            .run(start)
            .await;
        ran.map_err(|failure| about("refresh", &failure))
    }
}

/// Changes the owner of `paths` below `directory`, without following links.
pub(super) async fn chown<'p>(
    machine: &RunningVm<'_>,
    directory: &Path,
    owner: &str,
    paths: impl Iterator<Item = &'p [u8]>,
) -> Result<(), Failure> {
    const SCRIPT: &str = r#"cd "$0" && xargs -0 chown -h -- "$1""#;

    let list = Vec::from_iter(paths).join(&0);
    let start = tool(&[
        BUSYBOX,
        "sh",
        "-c",
        SCRIPT,
        &directory.to_string_lossy(),
        owner,
    ]);
    check(
        machine
            .exec_with(start, Some(&list[..]), &mut show, &mut show)
            .await?,
    )
}

/// Starts the mirror's server, unless it runs. Only its first start needs the directory.
pub(super) async fn start_mirror(link: &Link, directory: Option<&Path>) -> Result<(), Failure> {
    let mut start = tool(&[PROGRAM, "mirror"]);
    start
        .argv
        .extend(directory.map(|path| path.as_os_str().as_encoded_bytes().to_vec().into()));
    start.env.push(format!("{LABEL}=").into());
    RunningVm::new(&link.reach, link.vm.clone())
        .run(start)
        .await
}
