//! The host's users for processes other than VMs.

use common::options::RunOptions;
use storage::lineages;

/// Their ids follow those of the VMs, in this order.
#[derive(Clone, Copy)]
pub(super) enum User {
    Helper = 1,
    Switch,
    EgressProxy,
    FirstBuild,
    Volumes = 500,
}

impl User {
    pub fn id(self, options: &RunOptions) -> u32 {
        options.vm_uid_base + lineages::USERS + self as u32
    }

    /// The user's id, and the group that may enter the data directory.
    pub fn with_shared_group(self, options: &RunOptions) -> (u32, u32) {
        (self.id(options), options.vm_uid_base)
    }
}
