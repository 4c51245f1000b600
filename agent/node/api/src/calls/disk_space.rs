//! Refuses new work when the disk is nearly full.

use common::host::Host;

use crate::errors::ApiError;

/// Returns an error if the disk has less free space than is reserved for the Raft log.
pub(crate) fn has_room(host: &Host) -> Result<(), ApiError> {
    let free = host
        .free_bytes()
        .map_err(|error| ApiError::Internal(error.to_string()))?;
    if free < host.reserves.disk {
        return Err(ApiError::DiskFull(format!(
            "node {} has {} MiB left on its disk, but {} MiB are reserved for its log",
            host.name,
            free >> 20,
            host.reserves.disk >> 20
        )));
    }
    Ok(())
}
