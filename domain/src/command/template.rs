//! Commands for templates and their builds.

use crate::{
    ids::{BuildId, NodeId},
    layout::layouts,
    model::{BuildSpec, BuildState},
};

/// Moves tags of a template to a snapshot. Answered with `Response::Snapshot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagTemplate {
    pub snapshot: String,
    pub template: String,
    pub tags: Vec<String>,
}

/// Removes tags from a template of the proposing owner, or all of them if `tags` is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteTemplate {
    pub template: String,
    pub tags: Vec<String>,
}

/// Records a build, and creates its lease. Answered with `Response::Build`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateBuild {
    pub id: BuildId,
    pub spec: BuildSpec,
    pub node: NodeId,
}

/// Moves a build to a later state. Answered with `Response::Build`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdvanceBuild {
    pub build: String,
    pub to: BuildState,
}

layouts! {
    struct TagTemplate { snapshot, template, tags }
    struct DeleteTemplate { template, tags }
    struct CreateBuild { id, spec, node }
    struct AdvanceBuild { build, to }
}
