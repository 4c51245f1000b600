//! What all parts of `fpagent dev` work with.

use apply::mirror::Worktree;
use client::failure::Failure;

use crate::{
    context::Context,
    project::{Identity, Project},
};

/// A file in the worktree's state, with the path of a build file that has come from the machine.
pub(super) const UNREVIEWED: &str = "unreviewed";

/// When the machine is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    IfStale,
    Fresh,
    Rebuild,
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
}
