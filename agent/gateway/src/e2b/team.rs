//! The sandboxes of a key's owner, and how they are shown. Even an administrator's key sees no others here: programs
//! for E2B often delete all sandboxes that they can list.

use std::time::{Duration, UNIX_EPOCH};

use domain::{Build, Millis, State, egress::Scope};
use prost_types::Timestamp;
use serde_json::{Value, json};
use tonic::Status;
use ulid::Ulid;

use super::outgoing;
use crate::{
    caller::Caller,
    sandbox::Sandbox,
    secret::{Purpose, hex, sha256, token},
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
    /// True if the client can repeat this request, and must then get the same result.
    pub fn may_repeat(&self) -> bool {
        !self.idempotency_key.is_empty()
    }

    /// The request id for the client's idempotency key, or a new one.
    pub fn request_id(&self) -> String {
        hex(&match self.idempotency_key.as_str() {
            "" => sha256(&Ulid::new().to_bytes()),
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

    pub fn describe(&self, sandbox: &Sandbox) -> Value {
        let Sandbox { id, vm, settings } = sandbox;
        let policy = vm.spec.egress_policy();
        let mut network = outgoing::describe(&policy);
        network.insert("allowPublicTraffic".to_owned(), settings.is_public.into());
        if !settings.https_ports.is_empty() {
            network.insert("httpsPorts".to_owned(), json!(settings.https_ports));
        }
        if let Some(mask) = &settings.host_mask {
            network.insert("maskRequestHost".to_owned(), mask.as_str().into());
        }
        json!({
            "sandboxID": id,
            "templateID": settings.template,
            "alias": settings.template,
            "clientID": vm.node.to_string(),
            "domain": self.domain,
            "envdVersion": GUEST_VERSION,
            "state": state_name(sandbox),
            "startedAt": time(vm.created_at),
            "endAt": time(settings.paused_at.unwrap_or(settings.ends_at)),
            "cpuCount": vm.spec.cpus,
            "memoryMB": vm.spec.memory_bytes >> 20,
            "diskSizeMB": vm.spec.disk_bytes >> 20,
            "metadata": settings.metadata,
            "allowInternetAccess": policy.scope != Scope::None,
            "network": network,
            "lifecycle": {"autoResume": settings.resumes, "onTimeout": if settings.pauses { "pause" } else { "kill" }},
            "pausedRetentionSeconds": settings.retention.map(|kept| kept / 1000),
            "expiresAt": settings.paused_at.zip(settings.retention).map(|(since, kept)| time(since + kept)),
        })
    }

    /// Describes a sandbox with the tokens that give access to it.
    pub fn hand_over(&self, sandbox: &Sandbox) -> Value {
        let state = self.caller.agent.state();
        let token = |purpose| token(&state, self.caller.user.certificate, sandbox.vm.id, purpose);
        let mut shown = self.describe(sandbox);
        shown["envdAccessToken"] = token(Purpose::Guest).into();
        shown["trafficAccessToken"] = token(Purpose::Ports).into();
        shown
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
