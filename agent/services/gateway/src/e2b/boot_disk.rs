//! How E2B's clients ask to boot a snapshot's disk, and how errors offer that to them.

use std::collections::BTreeMap;

use domain::BOOT_DISK_OFFER;
use tonic::Status;

use crate::body::invalid;

/// The key in a new sandbox's metadata. E2B's API has an option only for resumes.
const KEY: &str = "forkypig.bootDisk";

/// True if the metadata of a new sandbox asks to boot the template's disk.
pub fn is_requested(metadata: &BTreeMap<String, String>) -> Result<bool, Status> {
    let value = metadata.get(KEY).map_or(Ok(false), |value| value.parse());
    value.map_err(|_| {
        invalid(format_args!(
            "the metadata {KEY} must be \"true\" or \"false\""
        ))
    })
}

/// Rewords the offer in an error of `create`.
pub fn offer_for_create(status: Status) -> Status {
    let offer = format!("build the template again, or boot its disk with the metadata {KEY}=true");
    reword(status, &offer)
}

/// Rewords the offer in an error of `connect`.
pub fn offer_for_connect(status: Status) -> Status {
    let offer = "connect with on_resume='reboot' (JavaScript: onResume) to boot its disk, which loses its processes \
                 and unwritten data";
    reword(status, offer)
}

fn reword(status: Status, offer: &str) -> Status {
    let message = status.message().replace(BOOT_DISK_OFFER, offer);
    Status::with_details(status.code(), message, status.details().to_vec().into())
}
