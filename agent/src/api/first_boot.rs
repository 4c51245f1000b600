//! The parts of `CreateVm` that are about the guest's first boot.

use guest::container::takes_settings;
use prost::Message as _;
use proto::v1::ContainerSettings;
use raft::state::{Actor, Phase, VmId, names};
use tokio::time::Instant;

use super::Api;
use crate::errors::ApiError;

/// Limit for [`ContainerSettings`], bytes. They must fit into the guest's first message.
const MOST_SETTINGS: usize = 32 << 10;

impl Api {
    /// Refuses settings that the guest of `image` could not apply.
    pub(super) async fn check_container_settings(
        &self,
        by: &Actor,
        image: &str,
        settings: &ContainerSettings,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let state = self.read(deadline).await?;
        let mut texts = settings.env.iter().chain(&settings.command);
        let is_assignment = |text: &String| text.find('=').is_some_and(|at| at > 0);
        let problem = if !takes_settings(&names::image(&state, by, image)?.cmdline) {
            "a command or an environment needs a container image; import it again if an earlier version imported it"
        } else if settings.encoded_len() > MOST_SETTINGS {
            "the command and the environment have more than 32 KiB"
        } else if !settings.env.iter().all(is_assignment) {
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

    /// Waits until the guest has applied the settings of its first boot, which includes all of cloud-init, or until the VM
    /// has ended. Returns false if the guest has no agent.
    pub(super) async fn wait_for_first_boot(
        &self,
        id: VmId,
        deadline: Instant,
    ) -> Result<bool, ApiError> {
        loop {
            let state = self.node.cluster.state();
            let has_ended = |phase| matches!(phase, Phase::Stopped | Phase::Failed);
            let Some(vm) = state.vms.get(&id).filter(|vm| !has_ended(vm.phase)) else {
                return Ok(true);
            };
            match self.turn_inside(id, &vm.name, 0, deadline).await {
                Ok(false) => {}
                // This node must know which steps have failed.
                Ok(true) => return self.read(deadline).await.map(|_| true),
                Err(ApiError::Guest { .. }) => return Ok(false),
                Err(other) => return Err(other),
            }
        }
    }
}
