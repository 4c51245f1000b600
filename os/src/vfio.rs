//! Gives an unprivileged QEMU access to a device of the host (Documentation/driver-api/vfio.rst).

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

/// The file that a process opens for each new container of IOMMU groups.
pub const CONTAINER: &str = "/dev/vfio/vfio";

/// A device that is bound to a VFIO driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Passed {
    /// The device's folder in `/sys`.
    pub folder: PathBuf,
    /// Its IOMMU group.
    pub group: u32,
}

/// Path of the file through which a process gets the devices of an IOMMU group.
pub fn group_file(group: u32) -> PathBuf {
    Path::new("/dev/vfio").join(group.to_string())
}

/// True if a process has the group open. The kernel allows only one, whatever the cluster's state says.
pub fn is_busy(group: u32) -> bool {
    File::open(group_file(group)).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
}
