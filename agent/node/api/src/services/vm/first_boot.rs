//! The parts of `CreateVm` that are about the guest's first boot.

use domain::{Actor, names};
use guest::container::takes_settings;
use prost::Message as _;
use proto::v1::ContainerSettings;
use tokio::time::Instant;

use crate::{calls::cluster_access::ClusterAccess, errors::ApiError};

/// Limit for [`ContainerSettings`], bytes. They must fit into the guest's first message.
const MAX_SETTINGS: usize = 32 << 10;

/// Refuses settings that the guest of `image` could not apply.
pub(crate) async fn check_container_settings(
    cluster: &ClusterAccess,
    by: &Actor,
    image: &str,
    settings: &ContainerSettings,
    deadline: Instant,
) -> Result<(), ApiError> {
    let state = cluster.read(deadline).await?;
    let mut texts = settings.env.iter().chain(&settings.command);
    let problem = if !takes_settings(&names::image(&state, by, image)?.cmdline) {
        "a command or an environment needs a container image; import it again if an earlier version imported it"
    } else if settings.encoded_len() > MAX_SETTINGS {
        "the command and the environment have more than 32 KiB"
    } else if !settings.env.iter().all(|text| is_assignment(text)) {
        "each variable must have the form NAME=VALUE"
    } else if texts.any(|text| text.contains('\0')) {
        "the command and the environment must not contain NUL"
    } else {
        return Ok(());
    };
    Err(ApiError::InvalidField {
        field: "firstBoot.container",
        problem: problem.to_owned(),
    })
}

fn is_assignment(text: &str) -> bool {
    text.find('=').is_some_and(|at| at > 0)
}
