//! Templates and their builds. A template is no record of its own: it is the snapshots that have a tag `NAME:TAG` with
//! its name.

use std::collections::BTreeSet;

use super::{Millis, Requester, Size};
use crate::{
    ids::{BuildId, LeaseId, NodeId, SnapshotId},
    layout::layouts,
};

/// The tag that a name without one stands for. The name of a snapshot counts as this tag.
pub const DEFAULT_TAG: &str = "default";

/// Splits `NAME[:TAG]`.
pub fn split_tag(text: &str) -> (&str, &str) {
    text.split_once(':').unwrap_or((text, DEFAULT_TAG))
}

/// What makes a snapshot a version of a template.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TemplateVersion {
    /// Each is `NAME:TAG`, and unique among the owner's snapshots. A tag keeps the snapshot, as a name does.
    pub tags: BTreeSet<String>,
    /// The build that made the snapshot. Its record may be gone.
    pub build: Option<BuildId>,
    /// Whether the number of replicas follows the number of nodes.
    pub is_everywhere: bool,
    /// If not 0, the number of replicas follows the number of nodes up to this limit.
    pub max_copies: u32,
    /// True for a [resized snapshot](crate::resized) of the template that is its parent.
    pub is_resized: bool,
}

impl TemplateVersion {
    /// True if the cluster sets the number of replicas, and no user.
    pub fn follows_nodes(&self) -> bool {
        self.is_everywhere || self.max_copies > 0
    }
}

/// The build of a template. Its steps, files, credentials and log are only on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    pub id: BuildId,
    pub owner: String,
    pub spec: BuildSpec,
    /// The node that runs the build. Its VMs may be on others.
    pub node: NodeId,
    pub state: BuildState,
    pub created_at: Millis,
    pub ended_at: Option<Millis>,
}

/// What a build is to make, and for whom.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildSpec {
    pub template: String,
    /// The tags that the result gets, without the template's name.
    pub tags: Vec<String>,
    pub cpus: u32,
    pub memory_bytes: u64,
    /// The maxima that the user has stated. The others are those of [`Size::default_maxima`].
    pub maxima: Size,
    /// Free space on the disk after the base image.
    pub free_bytes: u64,
    /// Free space on the disk after the steps.
    pub min_free_bytes: u64,
    /// Whether the result is copied to all nodes, whatever the template's previous version had.
    pub is_everywhere: bool,
    /// Whether the build asks for nested virtualization and a PMU.
    pub is_nested: bool,
    /// The user in whose name the build calls the API. `None` for the Unix socket.
    pub requester: Option<Requester>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildState {
    /// The client is uploading files, and has not sent the steps yet.
    Waiting,
    Running,
    Ready(SnapshotId),
    /// `step` is empty if no step is to blame.
    Failed {
        step: String,
        message: String,
    },
    Cancelled,
    /// The lease has ended before the build.
    Expired {
        has_started: bool,
    },
}

impl Build {
    /// The lease that keeps the build's VMs. It exists exactly as long as the build has not ended.
    pub fn lease(&self) -> LeaseId {
        LeaseId(self.id.0)
    }

    pub fn awaits_uploads_for(&self, template: &str) -> bool {
        self.state == BuildState::Waiting && self.spec.template == template
    }

    pub fn has_ended(&self) -> bool {
        self.ended_at.is_some()
    }
}

layouts! {
    struct TemplateVersion { tags, build, is_everywhere; 1: max_copies in "disk-layers", 2: is_resized in "sizes" }
    struct Build { id, owner, spec, node, state, created_at, ended_at }
    struct BuildSpec {
        template, tags, cpus, memory_bytes, free_bytes, requester;
        1: min_free_bytes in "free-disk", 2: is_everywhere in "disk-layers", 3: maxima in "sizes",
        4: is_nested in "isolation",
    }
    enum BuildState {
        0: Waiting, 1: Running, 2: Ready(snapshot), 3: Failed { step, message }, 4: Cancelled,
        5: Expired { has_started },
    }
}
