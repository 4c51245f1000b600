//! How the HTTP gateway serves a VM: public ports, sleep, and sandboxes.

use std::collections::{BTreeMap, BTreeSet};

use super::Millis;
use crate::layout::layouts;

/// How a VM is served. Forks do not inherit this, and resets do not change it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Serving {
    /// Idle time after which the VM is suspended.
    pub sleep_after: Option<Millis>,
    /// Ports whose web addresses need no key.
    pub exposed: BTreeSet<u16>,
    /// Set if the VM is a sandbox of E2B's clients.
    pub sandbox: Option<Sandbox>,
    /// Set if each use of the VM moves the end of its lifetime to this long afterwards.
    pub renewed_ttl: Option<Millis>,
}

impl Serving {
    /// See [`Sandbox::boots_on_resume`].
    pub fn boots_on_resume(&self) -> bool {
        self.sandbox.as_ref().is_some_and(|one| one.boots_on_resume)
    }

    /// True if a request resumes the VM while it is suspended.
    pub fn wakes(&self) -> bool {
        self.sleep_after.is_some() || self.sandbox.as_ref().is_some_and(|one| one.resumes)
    }
}

/// What E2B's clients know about a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// The image or snapshot, as the client named it.
    pub template: String,
    /// The client's own data.
    pub metadata: BTreeMap<String, String>,
    /// How long the sandbox runs after it was created or resumed.
    pub timeout: Millis,
    /// Whether the sandbox is suspended when it times out. Otherwise it is deleted.
    pub pauses: bool,
    /// Whether a request resumes the sandbox.
    pub resumes: bool,
    /// Time after which a paused sandbox is deleted.
    pub retention: Option<Millis>,
    /// Whether the sandbox's id is enough to reach its ports.
    pub is_public: bool,
    /// Random number that makes the sandbox's id hard to guess: the ids of sibling VMs are consecutive.
    pub salt: u128,
    /// When the sandbox times out.
    pub ends_at: Millis,
    /// Since when the VM has been paused, suspended or stopped.
    pub paused_at: Option<Millis>,
    /// Whether a sandbox that pauses at its time-out is stopped instead of suspended.
    pub drops_memory: bool,
    /// Replaces the header `Host` in requests to the sandbox's ports. `${PORT}` stands for the port.
    pub host_mask: Option<String>,
    /// Ports on which the guest speaks TLS.
    pub https_ports: BTreeSet<u16>,
    /// Whether the latest suspension stands for a pause without memory. Its resume boots the disk, and no request wakes it.
    pub boots_on_resume: bool,
}

layouts! {
    struct Serving { sleep_after, exposed, sandbox; 1: renewed_ttl in "release-0.8" }
    struct Sandbox {
        template, metadata, timeout, pauses, resumes, retention, is_public, salt, ends_at, paused_at;
        1: drops_memory in "sandbox-options", 2: host_mask in "sandbox-options", 3: https_ports in "https-ports",
        4: boots_on_resume in "boot-disk",
    }
}
