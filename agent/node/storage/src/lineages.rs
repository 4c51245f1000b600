//! Lineages as the owners of files. A lineage is a VM that was booted, with everything forked from it. Its files
//! belong to a group of their own on each host.

use std::{fmt::Debug, io, path::PathBuf, sync::Arc};

use async_trait::async_trait;
use domain::VmId;

use super::files::FileSet;

/// Number of user ids for QEMU processes on a node, and of group ids for lineages.
pub const USERS: u32 = 65_000;

/// The VMs that use the files of a node.
#[async_trait]
pub trait FileUsers: Debug + Send + Sync {
    /// Reserves the group id for a lineage whose files come from another node. Takes the id of files or VMs that the
    /// lineage already has here, or a free one. The id stays reserved while the result is held. After that, the
    /// lineage's files keep it in use.
    fn reserve_lineage(
        &self,
        lineage: VmId,
        files: &mut dyn Iterator<Item = PathBuf>,
        vms: &mut dyn Iterator<Item = VmId>,
    ) -> Result<Reserved, NoUser>;

    /// Kills the VMs that need any of these files, which are lost for the reason `problem`.
    async fn end_those_that_need(&self, files: &FileSet, problem: &str);
}

/// The reserved group id of a lineage whose files are being fetched.
#[derive(Debug, Clone)]
pub struct Reserved {
    /// The id stays reserved while a clone of this value exists.
    pub group: Option<Arc<u32>>,
}

impl Reserved {
    /// The group id; `None` if the agent does not change users.
    pub fn group(&self) -> Option<u32> {
        self.group.as_deref().copied()
    }
}

/// Reasons why a VM's process cannot get a user id.
#[derive(Debug, thiserror::Error)]
pub enum NoUser {
    /// All ids of the node are in use.
    #[error("this node has no free user for another VM: {USERS} are in use")]
    AllTaken,
    /// The files of existing lineages cannot be inspected.
    #[error("cannot read the group of a lineage from its files")]
    Unseen(#[source] io::Error),
    /// The file of a base or layer has a group id outside the node's range.
    #[error(
        "the {0} is in a group that belongs to no lineage; was the data directory copied, or --vm-uid-base changed?"
    )]
    Foreign(String),
}
