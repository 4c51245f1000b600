//! Names of the files and directories in the data directory.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! names {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub String);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    )*};
}

names! {
    /// Name of a VM's directory: the VM's id.
    VmName,
    /// Name of a disk layer: the id of the VM it was created for, or of the snapshot after which it was created.
    DiskLayerName,
    /// Name of a base or a memory layer: the name of the stream of the capture that created it.
    BaseName,
    /// Name of a stream: the id of its snapshot.
    StreamName,
}
