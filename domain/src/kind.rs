//! The kinds of objects that refusals name.

use std::fmt;

use crate::layout::layouts;

/// The kind of object that a message is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectKind {
    Node,
    /// A join token.
    Token,
    Image,
    Vm,
    Snapshot,
    Operation,
    Certificate,
    /// An owner's quota.
    Quota,
    /// The certificate authority or its replacement.
    Authority,
    /// A client's lease.
    Lease,
    /// A group of VMs.
    Group,
    /// A map that the cluster runs.
    Map,
    /// An application layer.
    Layer,
    /// A device of a host.
    Device,
    /// A secret for header rules.
    Secret,
    /// An owner's egress limit.
    EgressLimit,
    Template,
    /// The build of a template.
    Build,
    /// The lock of a lease.
    Lock,
    Bucket,
    Volume,
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Node => "node",
            Self::Token => "join token",
            Self::Image => "image",
            Self::Vm => "VM",
            Self::Snapshot => "snapshot",
            Self::Operation => "operation",
            Self::Certificate => "certificate",
            Self::Quota => "quota of owner",
            Self::Authority => "authority",
            Self::Lease => "lease",
            Self::Group => "group",
            Self::Map => "map",
            Self::Layer => "layer",
            Self::Device => "device",
            Self::Secret => "secret",
            Self::Template => "template",
            Self::Build => "build",
            Self::Lock => "lock",
            Self::Bucket => "store",
            Self::Volume => "volume",
            Self::EgressLimit => "egress limit of owner",
        })
    }
}

layouts! {
    enum ObjectKind {
        0: Node, 1: Token, 2: Image, 3: Vm, 4: Snapshot, 5: Operation, 6: Certificate, 7: Quota, 8: Authority, 9: Lease,
        10: Group, 11: Map, 12: Layer, 13: Device, 14: Secret, 15: EgressLimit, 16: Template, 17: Build, 18: Lock, 19: Bucket,
        20: Volume,
    }
}
