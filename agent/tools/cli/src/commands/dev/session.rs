//! What all parts of `fpagent dev` work with.

use std::{fs, io, path::Path, process, rc::Rc};

use apply::mirror::{Link, Mirror, Role, Worktree};
use builder::machine::RunningVm;
use client::failure::Failure;

use crate::{
    context::Context,
    project::{Identity, Project},
};

/// A file in the worktree's state, with the path of a build file that has come from the machine.
pub(super) const UNREVIEWED: &str = "unreviewed";

/// How often a sync, a build or a replacement begins again because a file or the policy has changed under it.
pub(super) const ATTEMPTS: usize = 4;

/// When the machine is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    /// `dev` only watches.
    Never,
    IfOutdated,
    /// With a machine that has none of its data.
    Fresh,
    /// After a build without the cache.
    Rebuild,
}

impl Renewal {
    /// A request applies only to the first machine.
    pub fn after_creation(self) -> Self {
        if self == Self::Never {
            self
        } else {
            Self::IfOutdated
        }
    }
}

pub(super) struct Dev<'a> {
    pub context: &'a Context,
    pub identity: Identity,
    pub worktree: Worktree,
}

impl Dev<'_> {
    /// The settings are read anew for each sync, because a sync may bring them back, and a change of branch may replace them.
    pub fn project(&self) -> Result<Project, Failure> {
        Project::read(&self.identity.root)
    }

    pub fn link(&self, vm: &str) -> Result<Link, Failure> {
        Ok(Link {
            reach: Rc::new(self.context.reach()?),
            vm: vm.to_owned(),
        })
    }

    /// Looks at a guest that is not the worktree's machine.
    pub async fn look_at(&self, machine: &RunningVm<'_>) -> Result<Mirror<'_>, Failure> {
        Mirror::look(self.link(&machine.id)?, &self.worktree, Role::Shared, None).await
    }
}

/// For the result of a send to a guest that becomes a snapshot.
pub(super) fn check_sent(is_sent: bool) -> Result<(), Failure> {
    let problem = "a program of the build keeps changing files of the worktree";
    is_sent
        .then_some(())
        .ok_or_else(|| Failure::refused(problem, "let Git ignore them"))
}

/// Several worktrees may write the same file at once.
pub(super) fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension(process::id().to_string());
    fs::write(&new, bytes)?;
    fs::rename(new, path)
}
