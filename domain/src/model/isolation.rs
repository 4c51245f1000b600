//! What weakens the isolation of guests, and who may have it: nested virtualization with a PMU, and emulation.

use crate::layout::layouts;

/// Whether a VM's processor has nested virtualization and a PMU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Nested {
    /// As the CPU model has them. In a request: as the owner's limit and the node say.
    #[default]
    Unstated,
    /// They are hidden, whatever the CPU model says.
    Off,
    /// As the CPU model has them, and the VM needs a node that supports them.
    On,
}

/// Which new VMs of a node get nested virtualization.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NestedOffer {
    #[default]
    OnRequest,
    /// All VMs whose owners may have it.
    Always,
    /// None under KVM: the host's kernel has turned it off.
    Unavailable,
}

/// When an owner's new VMs get something that weakens their isolation. Ordered from wide to strict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allowance {
    /// Also without a request.
    Always,
    OnRequest,
    Never,
}

/// What an administrator has stated for one owner, or for [`crate::EVERYONE`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IsolationLimit {
    /// For nested virtualization and a PMU.
    pub nested: Option<Allowance>,
    /// For software emulation.
    pub emulation: Option<Allowance>,
}

impl IsolationLimit {
    /// The limit of [`crate::EVERYONE`] in a new cluster. An upgraded cluster has none until an administrator sets it.
    pub const OF_NEW_CLUSTER: Self = Self {
        nested: Some(Allowance::OnRequest),
        emulation: Some(Allowance::OnRequest),
    };

    /// Completes this limit with the parts of `other`.
    pub fn or(self, other: Self) -> Self {
        Self {
            nested: self.nested.or(other.nested),
            emulation: self.emulation.or(other.emulation),
        }
    }
}

layouts! {
    enum Nested { 0: Unstated, 1: Off, 2: On }
    enum NestedOffer { 0: OnRequest, 1: Always, 2: Unavailable }
    enum Allowance { 0: Always, 1: OnRequest, 2: Never }
    struct IsolationLimit { nested, emulation }
}
