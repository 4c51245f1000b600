//! Creates sandboxes: forks a snapshot or a sandbox, or boots an image.

use domain::{ImageId, Millis, Snapshot};
use guest::sandbox::{Pairs, What};
use hyper::StatusCode;
use proto::v1::{
    self, CreateVmRequest, ForkRequest, ForkResponse, ForkedVm, set_serving_request::Change,
    vm_service_client::VmServiceClient,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tonic::Status;

use super::templates::on_demand;
use super::{
    boot_disk,
    fields::NoOthers,
    guest::{Call, GUEST_PORT},
    life,
    outgoing::Outgoing,
    size,
    team::{Mount, SandboxAccess, Team, timeout, untagged},
    templates::lookup::{Template, template},
    unclaimed::Unclaimed,
    volumes,
};
use crate::{
    answer::{self, Answer, Problem},
    body::{self, Request, invalid, unsupported},
    caller::change,
    limits::QUEUE_MS,
    sandbox::{Sandbox, masked_host, sandbox_message, vm_of},
};

/// Time for a boot in milliseconds. A sandbox's own time-out begins after it.
const BOOT: Millis = 60_000;
/// Default memory of a sandbox that boots, in MiB, as with E2B.
const MEMORY: u32 = 512;
/// The key in the metadata that overrides the template's setting for checkpoints.
const CHECKPOINTS: &str = "forkypig.checkpoints";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct New {
    #[serde(rename = "templateID")]
    template: String,
    timeout: Option<u32>,
    cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory: Option<u32>,
    auto_pause: bool,
    auto_pause_memory: Option<bool>,
    auto_resume: Value,
    paused_retention_seconds: Option<u32>,
    #[serde(rename = "allow_internet_access")]
    internet: Option<bool>,
    network: Option<NetworkOptions>,
    /// What the two fields before say.
    #[serde(skip)]
    egress: Option<v1::EgressPolicy>,
    metadata: Pairs,
    /// What the metadata says.
    #[serde(skip)]
    checkpoints: Option<v1::CheckpointPolicy>,
    env_vars: Pairs,
    iam: Option<Value>,
    volume_mounts: Vec<Mount>,
    #[serde(flatten)]
    _others: NoOthers,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NetworkOptions {
    allow_public_traffic: Option<bool>,
    mask_request_host: Option<String>,
    expose_localhost_ports: Option<bool>,
    https_ports: Option<Vec<u32>>,
    #[serde(flatten)]
    outgoing: Outgoing,
}

impl New {
    /// Refuses options that would have no effect, and reads the network's options.
    pub fn settings(&mut self) -> Result<v1::Sandbox, Status> {
        if self.iam.is_some() {
            return Err(unsupported("workload identities"));
        }
        let NetworkOptions {
            allow_public_traffic,
            mask_request_host,
            expose_localhost_ports,
            https_ports,
            mut outgoing,
        } = self.network.take().unwrap_or_default();
        if expose_localhost_ports == Some(false) {
            return Err(unsupported("turning off exposeLocalhostPorts"));
        }
        let https_ports = https_ports.unwrap_or_default();
        if https_ports.contains(&GUEST_PORT.into()) {
            return Err(invalid(format_args!(
                "httpsPorts cannot have the port {GUEST_PORT}"
            )));
        }

        outgoing.internet = self.internet;
        self.egress = Some(outgoing.policy()?).filter(|policy| *policy != Default::default());
        self.checkpoints = self
            .metadata
            .get(CHECKPOINTS)
            .map(|value| checkpoints(value))
            .transpose()?;
        let host_mask = mask_request_host.unwrap_or_default();
        if !host_mask.is_empty() {
            masked_host(&host_mask, u16::MAX)?;
        }

        let public = allow_public_traffic.unwrap_or(true);
        Ok(v1::Sandbox {
            template: untagged(&self.template).to_owned(),
            metadata: self.metadata.clone(),
            timeout_ms: timeout(self.timeout),
            pauses: self.auto_pause,
            resumes: self.auto_resume["enabled"] == true,
            retention_ms: Millis::from(self.paused_retention_seconds.unwrap_or(0)) * 1000,
            public,
            drops_memory: self.auto_pause_memory == Some(false),
            host_mask,
            https_ports,
        })
    }
}

fn checkpoints(value: &str) -> Result<v1::CheckpointPolicy, Status> {
    let (enabled, keep) = match (value.parse(), value.parse()) {
        (Ok(enabled), _) => (enabled, 0),
        (_, Ok(keep)) => (keep > 0, keep),
        _ => {
            return Err(invalid(format_args!(
                "the metadata {CHECKPOINTS} must be \"true\", \"false\", or how many to keep"
            )));
        }
    };
    Ok(v1::CheckpointPolicy {
        enabled,
        keep,
        max_bytes: 0,
    })
}

pub async fn create(team: &Team, request: Request) -> Result<Answer, Status> {
    let request_id = team.request_id();
    let mut new: New = body::json(request).await?;
    let mut settings = new.settings()?;
    if let Some(image) = on_demand::requested_image(&new.template, &new.metadata) {
        new.template = on_demand::template_of(team, image, &new.metadata).await?;
        settings.template.clone_from(&new.template);
    }

    let template = template(
        &*team.caller.agent.latest().await?,
        &team.caller.actor(),
        &new.template,
    )?;

    let mut unclaimed = Unclaimed::new(&team.caller, name(&request_id));
    if team.may_repeat() {
        unclaimed.claim();
    }
    let sandbox = match template {
        Template::Snapshot(snapshot) => restore(team, &snapshot, &new, settings, request_id)
            .await
            .map_err(boot_disk::offer_for_create)?,
        Template::Image(image) => boot(team, image, &new, settings, request_id).await?,
    };

    if !new.env_vars.is_empty()
        && let Err(status) = Call::once(
            &team.caller,
            sandbox.vm.id,
            What::SetEnvironment(new.env_vars),
        )
        .await
    {
        life::kill(team, sandbox.vm.id).await?;
        return Err(status);
    }

    let access = team.hand_over(&sandbox).await?;
    unclaimed.claim();
    Ok(answer::json(StatusCode::CREATED, &access))
}

async fn restore(
    team: &Team,
    snapshot: &Snapshot,
    new: &New,
    settings: v1::Sandbox,
    request_id: String,
) -> Result<Sandbox, Status> {
    let size = size::difference(&snapshot.spec, new.cpu_count, new.memory);
    let boot_disk = boot_disk::is_requested(&new.metadata)?;
    let timeout = settings.timeout_ms;
    let timeout_ms = if boot_disk { timeout + BOOT } else { timeout };

    let request = ForkRequest {
        source: format!("@{}", snapshot.id),
        count: 1,
        name: name(&request_id),
        spread: snapshot.replicas > 1 || snapshot.is_in_bucket && snapshot.template.follows_nodes(),
        egress: new
            .egress
            .clone()
            .map(|policy| super::outgoing::within(policy, &snapshot.spec.egress_policy())),
        sandbox: Some(v1::Sandbox {
            timeout_ms,
            ..settings
        }),
        cpus: size.cpus,
        memory_bytes: size.memory_bytes,
        volumes: volumes::resolve(team, &new.volume_mounts)?,
        checkpoints: new.checkpoints,
        // Programs for E2B do not expect a snapshot to pass on access to volumes.
        no_volumes: snapshot.spec.has_volumes(),
        boot_disk,
        request_id,
        queue_ms: QUEUE_MS,
        ..ForkRequest::default()
    };
    let mut forked = change!(team.caller, VmServiceClient::fork, request).await?;
    log_problems(&forked);
    let sandbox = child(team, forked.children.pop().unwrap_or_default(), boot_disk).await?;

    if boot_disk {
        life::set(team, &sandbox, Change::TimeoutMs(timeout)).await?;
    }
    Ok(sandbox)
}

async fn boot(
    team: &Team,
    image: ImageId,
    new: &New,
    settings: v1::Sandbox,
    request_id: String,
) -> Result<Sandbox, Status> {
    let timeout = settings.timeout_ms;
    let request = CreateVmRequest {
        name: name(&request_id),
        image: image.to_string(),
        cpus: new.cpu_count.unwrap_or(0),
        memory_bytes: u64::from(new.memory.unwrap_or(MEMORY)) << 20,
        network: Some(v1::Network {
            egress: new.egress.clone(),
            ..v1::Network::default()
        }),
        sandbox: Some(v1::Sandbox {
            timeout_ms: timeout + BOOT,
            ..settings
        }),
        volumes: volumes::resolve(team, &new.volume_mounts)?,
        checkpoints: new.checkpoints,
        wait: true,
        request_id,
        queue_ms: QUEUE_MS,
        ..CreateVmRequest::default()
    };
    let vm = change!(team.caller, VmServiceClient::create_vm, request).await?;

    let sandbox = created(team, &vm.id)?;
    life::set(team, &sandbox, Change::TimeoutMs(timeout)).await?;
    Ok(sandbox)
}

#[derive(Deserialize)]
pub struct Fork {
    timeout: Option<u32>,
    count: Option<u32>,
    #[serde(flatten)]
    _others: NoOthers,
}

/// The outcome for one child of a fork.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum ForkResult {
    Sandbox(Box<SandboxAccess>),
    Error(Problem),
}

pub async fn fork(team: &Team, id: &str, options: Fork) -> Result<Answer, Status> {
    let Sandbox { vm, settings, .. } = team.find(id).await?;
    let request_id = team.request_id();
    let request = ForkRequest {
        source: vm.id.to_string(),
        count: options.count.unwrap_or(1),
        name: name(&request_id),
        request_id,
        sandbox: Some(v1::Sandbox {
            timeout_ms: timeout(options.timeout),
            ..sandbox_message(&settings)
        }),
        queue_ms: QUEUE_MS,
        ..ForkRequest::default()
    };

    let mut unclaimed = Unclaimed::new(&team.caller, request.name.clone());
    if team.may_repeat() {
        unclaimed.claim();
    }

    let response = change!(team.caller, VmServiceClient::fork, request).await?;
    log_problems(&response);
    let mut results = Vec::new();
    for forked in response.children {
        results.push(match child(team, forked, false).await {
            Ok(sandbox) => ForkResult::Sandbox(Box::new(team.hand_over(&sandbox).await?)),
            Err(status) => ForkResult::Error(Problem::new(
                answer::meaning(status.code()).1,
                status.message(),
            )),
        });
    }

    unclaimed.claim();
    Ok(answer::json(StatusCode::CREATED, &results))
}

/// Returns the sandbox of a fork. A failed one is deleted, because its client never learns its id.
async fn child(team: &Team, forked: ForkedVm, has_booted: bool) -> Result<Sandbox, Status> {
    let sandbox = created(team, &forked.id);
    if forked.error.is_empty() {
        let sandbox = sandbox?;
        // A guest that boots shares no memory with its source, and its agent may start late.
        if !has_booted && let Err(status) = check_identity(team, &sandbox, &forked).await {
            life::kill(team, sandbox.vm.id).await?;
            return Err(status);
        }
        return Ok(sandbox);
    }
    if let Ok(failed) = sandbox {
        life::kill(team, failed.vm.id).await?;
    }

    // Another attempt may get another node. It would not change what the guest or the hosts lack.
    Err(match forked.error_reason() {
        v1::Reason::HostUnfit | v1::Reason::GuestUnfit => Status::failed_precondition(forked.error),
        _ => Status::unavailable(forked.error),
    })
}

/// Fails if a fork still has its source's random numbers or machine id, because E2B's API cannot carry a warning.
async fn check_identity(team: &Team, sandbox: &Sandbox, forked: &ForkedVm) -> Result<(), Status> {
    for step in &forked.failed_steps {
        let problem = format!("the sandbox did not get its own identity: {step}");
        match step.split_once(": ") {
            Some(("entropy" | "machine-id", _)) => {
                return Err(Status::failed_precondition(problem));
            }
            // On a busy host, the guest's agent may only be late. It accepts no call before it has applied the identity.
            Some(("agent", _)) => {
                let call = Call::connect(&team.caller, sandbox.vm.id, "", String::new()).await;
                call.map_err(|_| Status::unavailable(problem))?;
            }
            // Other steps also fail in usable guests, such as `hostname` on a read-only root.
            _ => {}
        }
    }
    Ok(())
}

fn log_problems(forked: &ForkResponse) {
    let steps = forked.children.iter().flat_map(|child| &child.failed_steps);
    for problem in forked.warnings.iter().chain(steps) {
        tracing::warn!(
            operation = forked.operation,
            problem,
            "a new sandbox has a problem"
        );
    }
}

fn created(team: &Team, vm: &str) -> Result<Sandbox, Status> {
    let found = vm_of(vm).and_then(|vm| Sandbox::of(&team.caller.agent.state(), vm));
    found.ok_or_else(|| Status::aborted("the sandbox has ended already"))
}

fn name(request_id: &str) -> String {
    format!("sandbox-{request_id:.12}")
}
