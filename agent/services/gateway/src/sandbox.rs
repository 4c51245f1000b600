//! Sandboxes: the VMs that E2B's clients have created.

use std::sync::Arc;

use domain::{self, Millis, Phase, Power, State, Vm, VmId};
use guest::sandbox::Pairs;
use hyper::{header::HeaderValue, http::uri::Authority};
use proto::v1;
use tonic::Status;

use crate::{
    body::invalid,
    secret::{hex, same, sha256},
};

/// A VM with its settings as a sandbox.
#[derive(Clone)]
pub struct Sandbox {
    /// The VM's id in lower case, and 16 digits that cannot be guessed: this id alone may give access to ports.
    pub id: String,
    pub vm: Arc<Vm>,
    pub settings: domain::Sandbox,
}

/// The VM that the id of a sandbox names. Does not check the rest of the id.
pub fn vm_of(id: &str) -> Option<VmId> {
    id.get(..ulid::ULID_LEN)?.parse().ok()
}

/// True if a name has the form of a sandbox's id.
pub fn is_id(name: &str) -> bool {
    let secret = name.get(ulid::ULID_LEN..).unwrap_or_default();
    vm_of(name).is_some()
        && secret.len() == 16
        && secret.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// The header `Host` that a sandbox's mask gives to the requests for a port.
pub fn masked_host(mask: &str, port: u16) -> Result<HeaderValue, Status> {
    let text = mask.replace("${PORT}", &port.to_string());
    let is_valid = text.parse::<Authority>().is_ok_and(|parsed| {
        !parsed.host().is_empty()
            && !text.contains('@')
            && (parsed.host() == text || parsed.port().is_some())
    });
    if !is_valid {
        return Err(invalid(
            "maskRequestHost must be HOST or HOST:PORT in ASCII, such as localhost:${PORT}",
        ));
    }
    text.parse().map_err(invalid)
}

/// The settings of a sandbox, as the API writes them.
pub fn sandbox_message(settings: &domain::Sandbox) -> v1::Sandbox {
    v1::Sandbox {
        template: settings.template.clone(),
        metadata: settings.metadata.clone(),
        timeout_ms: settings.timeout,
        pauses: settings.pauses,
        resumes: settings.resumes,
        retention_ms: settings.retention.unwrap_or(0),
        public: settings.is_public,
        drops_memory: settings.drops_memory,
        host_mask: settings.host_mask.clone().unwrap_or_default(),
        https_ports: settings
            .https_ports
            .iter()
            .copied()
            .map(u32::from)
            .collect(),
    }
}

impl Sandbox {
    pub fn of(state: &State, vm: VmId) -> Option<Self> {
        let settings = state.sandbox(vm)?.clone();
        let digits = hex(&sha256(&[settings.salt.to_be_bytes(), vm.0.to_be_bytes()].concat())[..8]);
        Some(Self {
            id: format!("{vm}{digits}").to_ascii_lowercase(),
            vm: Arc::clone(state.vms.get(&vm)?),
            settings,
        })
    }

    /// Finds a sandbox of any owner.
    pub fn find(state: &State, id: &str) -> Option<Self> {
        Self::of(state, vm_of(id)?).filter(|found| same(&found.id, id))
    }

    /// The variables that describe the sandbox to its commands.
    pub fn variables(&self) -> Pairs {
        let all = [
            ("E2B_SANDBOX", "true"),
            ("E2B_SANDBOX_ID", &self.id),
            ("E2B_TEMPLATE_ID", &self.settings.template),
        ];
        all.map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into()
    }

    /// E2B knows only running and paused sandboxes. A VM that has ended counts as paused, because its disk is kept.
    pub fn is_paused(&self) -> bool {
        self.vm.power != Power::Running || matches!(self.vm.phase, Phase::Stopped | Phase::Failed)
    }

    /// True if the sandbox runs past its time-out.
    pub fn is_overdue(&self, now: Millis) -> bool {
        !self.is_paused() && self.settings.ends_at <= now
    }

    /// True if the sandbox runs, or a request resumes it.
    pub fn answers(&self) -> bool {
        !self.is_paused()
            || (self.settings.resumes
                && !self.settings.boots_on_resume
                && self.vm.power == Power::Suspended)
    }
}
