//! The sandboxes of a key's owner, and how they are shown. Even an administrator's key sees no others here: programs
//! for E2B often delete all sandboxes that they can list.

use std::{
    collections::BTreeSet,
    time::{Duration, UNIX_EPOCH},
};

use domain::{Actor, Build, Labels, Millis, Owned as _, State, VmSpec, egress::Scope};
use prost_types::Timestamp;
use serde::{Deserialize, Serialize};
use tonic::Status;
use ulid::Ulid;

use super::{
    fields::NoOthers,
    outgoing::{self, PolicyView},
};
use crate::{
    body::{Request, authority, header},
    caller::Caller,
    sandbox::Sandbox,
    secret::{hex, sha256},
    token::{self, Purpose},
};

/// The version of E2B's guest agent whose features are offered. Clients choose their requests by it.
pub const GUEST_VERSION: &str = "0.6.4";
/// Default time-out of a sandbox in seconds.
const TIMEOUT: u32 = 300;

/// A caller of E2B's API.
pub struct Team {
    pub caller: Caller,
    /// The domain of web addresses, with the port at which the caller reaches the gateway.
    pub domain: String,
    /// The gateway's URL as the caller knows it.
    pub origin: String,
    /// The header with which the client can repeat this request. May be empty.
    pub idempotency_key: String,
}

impl Team {
    pub fn new(caller: Caller, domain: &str, has_tls: bool, request: &Request) -> Self {
        let port = authority(request).and_then(|authority| authority.port_u16());
        let domain = port.map_or_else(|| domain.to_owned(), |port| format!("{domain}:{port}"));

        let is_secure = has_tls || header(request.headers(), "x-forwarded-proto") == "https";
        let host = authority(request).map_or_else(|| domain.clone(), |host| host.to_string());
        Self {
            caller,
            domain,
            origin: format!("{}://{host}", if is_secure { "https" } else { "http" }),
            idempotency_key: header(request.headers(), "idempotency-key").to_owned(),
        }
    }

    /// True if the client can repeat this request, and must then get the same result.
    pub fn may_repeat(&self) -> bool {
        !self.idempotency_key.is_empty()
    }

    /// The request id for the client's idempotency key, or a new one.
    pub fn request_id(&self) -> String {
        hex(&match self.idempotency_key.as_str() {
            "" => sha256(&Ulid::generate().to_bytes()),
            key => sha256(key.as_bytes()),
        })
    }

    /// The builds of one of the owner's templates, oldest first.
    pub fn builds<'a>(&self, state: &'a State, template: &str) -> impl Iterator<Item = &'a Build> {
        let all = state.builds.values().map(|build| &**build);
        all.filter(move |build| {
            build.owner == self.caller.user.owner && build.spec.template == template
        })
    }

    /// The key's owner, without the rights of an administrator.
    pub fn owner(&self) -> Actor {
        Actor::user(&self.caller.user.owner)
    }

    pub fn owns(&self, sandbox: &Sandbox) -> bool {
        sandbox.vm.ownership.owner == self.caller.user.owner
    }

    pub async fn find(&self, id: &str) -> Result<Sandbox, Status> {
        self.find_in(&*self.caller.agent.latest().await?, id)
    }

    /// Like [`Team::find`], but lets a suspension or a capture end first.
    pub async fn find_settled(&self, id: &str) -> Result<Sandbox, Status> {
        let vm = self.find(id).await?.vm.id;
        self.find_in(&*self.caller.agent.settled(vm).await?, id)
    }

    /// Like [`Team::find`], but lets a time-out that has passed take effect first.
    pub async fn find_after_timeout(&self, id: &str) -> Result<Sandbox, Status> {
        let vm = self.find(id).await?.vm.id;
        self.caller.agent.await_timeout(vm).await;
        self.find_in(&self.caller.agent.state(), id)
    }

    fn find_in(&self, state: &State, id: &str) -> Result<Sandbox, Status> {
        let found = Sandbox::find(state, id).filter(|found| self.owns(found));
        found.ok_or_else(|| Status::not_found(format!("sandbox {id:?} was not found")))
    }

    pub fn describe(&self, sandbox: &Sandbox) -> SandboxView {
        let Sandbox { id, vm, settings } = sandbox;
        let policy = vm.spec.egress_policy();

        SandboxView {
            id: id.clone(),
            template_id: settings.template.clone(),
            alias: settings.template.clone(),
            client_id: vm.node.to_string(),
            domain: self.domain.clone(),
            envd_version: GUEST_VERSION,
            state: state_name(sandbox),
            started_at: time(vm.created_at),
            end_at: time(settings.paused_at.unwrap_or(settings.ends_at)),
            size: Size::of(&vm.spec),
            metadata: settings.metadata.clone(),
            volume_mounts: self.mounts(&vm.spec),
            allow_internet_access: policy.scope != Scope::None,
            network: NetworkView {
                outgoing: outgoing::describe(&policy),
                allow_public_traffic: settings.is_public,
                https_ports: settings.https_ports.clone(),
                mask_request_host: settings.host_mask.clone(),
            },
            lifecycle: Lifecycle {
                auto_resume: settings.resumes,
                on_timeout: if settings.pauses { "pause" } else { "kill" },
            },
            paused_retention_seconds: settings.retention.map(|retention| retention / 1000),
            expires_at: settings
                .paused_at
                .zip(settings.retention)
                .map(|(since, retention)| time(since + retention)),
        }
    }

    fn mounts(&self, spec: &VmSpec) -> Vec<Mount> {
        let state = self.caller.agent.state();
        let owner = self.owner();
        let mounts = spec.present_volumes().filter_map(|(path, mount)| {
            let volume = state.volumes.get(&mount.volume)?;
            volume.ownership.is_seen_by(&owner).then(|| Mount {
                name: volume.name_for(&owner),
                path: path.clone(),
                _others: NoOthers,
            })
        });
        mounts.collect()
    }

    /// Describes a sandbox with the tokens that give access to it.
    pub async fn hand_over(&self, sandbox: &Sandbox) -> Result<SandboxAccess, Status> {
        let vm = sandbox.vm.id.0;
        Ok(SandboxAccess {
            sandbox: self.describe(sandbox),
            envd_access_token: token::issue(&self.caller, vm, Purpose::Guest).await?,
            traffic_access_token: token::issue(&self.caller, vm, Purpose::Ports).await?,
        })
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SandboxView {
    #[serde(rename = "sandboxID")]
    id: String,
    #[serde(rename = "templateID")]
    template_id: String,
    alias: String,
    #[serde(rename = "clientID")]
    client_id: String,
    domain: String,
    envd_version: &'static str,
    state: &'static str,
    started_at: String,
    end_at: String,
    #[serde(flatten)]
    size: Size,
    metadata: Labels,
    volume_mounts: Vec<Mount>,
    allow_internet_access: bool,
    network: NetworkView,
    lifecycle: Lifecycle,
    paused_retention_seconds: Option<u64>,
    expires_at: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NetworkView {
    #[serde(flatten)]
    outgoing: PolicyView,
    allow_public_traffic: bool,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    https_ports: BTreeSet<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mask_request_host: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Lifecycle {
    auto_resume: bool,
    on_timeout: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SandboxAccess {
    #[serde(flatten)]
    sandbox: SandboxView,
    envd_access_token: String,
    traffic_access_token: String,
}

/// A volume in a sandbox.
#[derive(Deserialize, Serialize)]
pub struct Mount {
    pub name: String,
    pub path: String,
    #[serde(flatten, skip_serializing)]
    _others: NoOthers,
}

/// The size of a sandbox or of a template.
#[derive(Clone, Serialize)]
pub struct Size {
    #[serde(rename = "cpuCount")]
    pub cpus: u32,
    #[serde(rename = "memoryMB")]
    pub memory_mib: u64,
    #[serde(rename = "diskSizeMB")]
    pub disk_mib: u64,
}

impl Size {
    pub fn of(spec: &VmSpec) -> Self {
        Self {
            cpus: spec.cpus,
            memory_mib: spec.memory_bytes >> 20,
            disk_mib: spec.disk_bytes >> 20,
        }
    }
}

pub fn state_name(sandbox: &Sandbox) -> &'static str {
    if sandbox.is_paused() {
        "paused"
    } else {
        "running"
    }
}

/// A requested time-out in milliseconds. With 0, a sandbox ends as soon as possible.
pub fn timeout(seconds: Option<u32>) -> Millis {
    Millis::from(seconds.unwrap_or(TIMEOUT).max(1)) * 1000
}

/// A time as in RFC 3339.
pub fn time(at: Millis) -> String {
    Timestamp::from(UNIX_EPOCH + Duration::from_millis(at)).to_string()
}

/// The name of a template without the tag of its newest version.
pub fn untagged(name: &str) -> &str {
    name.trim_end_matches(":default")
        .trim_end_matches(":latest")
}
