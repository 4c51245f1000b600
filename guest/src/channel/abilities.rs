//! What a guest's agent can do. Snapshots and images keep the agent that they were made with, so the host meets the
//! agents of all releases. Each of them can apply an identity, run programs and copy files.

use super::{message::Welcome, mux::HOST_STREAMS};

/// Something that the agents in old snapshots and images cannot do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ability {
    Volumes,
    /// [`HOST_STREAMS`] open streams instead of 256.
    ManyStreams,
    ResumableStreams,
    /// Reports when the command of a step has ended.
    FollowingSteps,
    /// Fetches a secret when a program asks for it. An older agent takes secrets only with its identity.
    FetchingSecrets,
    MaskedFrames,
}

/// The guest's agent lacks an ability, or has refused a request as unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the guest's fpguest is too old for {0}: build or import its image or template again")]
pub struct TooOld(pub &'static str);

impl Welcome {
    pub fn has(&self, ability: Ability) -> bool {
        self.require(ability).is_ok()
    }

    pub fn require(&self, ability: Ability) -> Result<(), TooOld> {
        let (is_present, name) = match ability {
            Ability::Volumes => (self.mounts_volumes, "volumes"),
            Ability::ManyStreams => (self.max_streams as usize >= HOST_STREAMS, "more streams"),
            Ability::ResumableStreams => (self.resumes_streams, "resumable streams"),
            Ability::FollowingSteps => (self.follows_steps, "following steps"),
            Ability::FetchingSecrets => (self.fetches_secrets, "fetching secrets"),
            Ability::MaskedFrames => (self.takes_masks, "masked frames"),
        };
        is_present.then_some(()).ok_or(TooOld(name))
    }
}
