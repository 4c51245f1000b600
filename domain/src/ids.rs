//! Identifiers. Nodes have numbers; all other objects have ULIDs, with a separate type for each kind.

use std::{fmt, str::FromStr};

use crate::layout::{LayoutError, Reader, Stored, Writer};

/// Number of ids reserved for each operation, for its snapshot and children. Operation ids are multiples of this.
pub const DERIVED_IDS: u128 = 1 << 16;

/// A node's number in the cluster; also its openraft node id. Never reused.
pub type NodeId = u64;

/// The text is not a ULID: 26 characters of Crockford's base32 alphabet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a ULID")]
pub struct NotAUlid(pub String);

macro_rules! ulid_types {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&ulid::Ulid(self.0).to_string())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self)
            }
        }

        impl Stored for $name {
            fn write(&self, writer: &mut Writer) {
                self.0.write(writer);
            }

            fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
                reader.read().map(Self)
            }
        }

        impl FromStr for $name {
            type Err = NotAUlid;
            fn from_str(text: &str) -> Result<Self, NotAUlid> {
                ulid::Ulid::from_string(text).map(|id| Self(id.0)).map_err(|_| NotAUlid(text.to_owned()))
            }
        }
    )*};
}

ulid_types! {
    ClusterId,
    ImageId,
    /// A virtual machine.
    VmId,
    /// A snapshot. Also names the snapshot's files, and the disk overlay that its VM writes to after the capture.
    SnapshotId,
    /// An operation. Always a multiple of [`DERIVED_IDS`].
    OperationId,
    /// A step of a VM, while it runs.
    StepId,
    /// A join token.
    TokenId,
    /// A client's lease.
    LeaseId,
    /// A map that the cluster runs.
    MapId,
    /// The build of a template.
    BuildId,
    /// One attempt to upload a file to the bucket. It names the objects there.
    UploadId,
    /// A backup of the state in the bucket.
    BackupId,
    /// A user's certificate. Also its serial number.
    CertificateId,
    VolumeId,
}

impl BuildId {
    /// The same 128 bits in the form of a UUID, which E2B's clients need.
    pub fn to_uuid(self) -> String {
        let digits = format!("{:032x}", self.0);
        [0..8, 8..12, 12..16, 16..20, 20..32]
            .map(|part| &digits[part])
            .join("-")
    }

    pub fn from_uuid(text: &str) -> Option<Self> {
        let id = Self(u128::from_str_radix(&text.replace('-', ""), 16).ok()?);
        id.to_uuid().eq_ignore_ascii_case(text).then_some(id)
    }
}

impl OperationId {
    /// Turns any ULID into an operation id by clearing the bits that derived ids use.
    pub fn from_ulid(ulid: u128) -> Self {
        Self(ulid & !(DERIVED_IDS - 1))
    }

    pub fn snapshot(self) -> SnapshotId {
        SnapshotId(self.0 + 1)
    }

    /// Id of the operation that forks member number `index` of a group (in list order, from 0), where `self` is the
    /// operation for the first member.
    pub fn part(self, index: u32) -> Self {
        Self(self.0.saturating_add(DERIVED_IDS * u128::from(index)))
    }

    /// Id of child number `index`, counted from 0.
    pub fn child(self, index: u32) -> VmId {
        VmId(self.0 + 2 + u128::from(index))
    }

    /// The inverse of [`Self::child`].
    pub fn of_child(child: VmId, index: u32) -> Self {
        Self(child.0.wrapping_sub(2 + u128::from(index)))
    }
}
