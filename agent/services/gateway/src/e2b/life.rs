//! Changes, pauses, resumes and ends sandboxes.

use domain::{Power, State, Vm, VmGap, VmId, VmSource};
use guest::sandbox::What;
use hyper::StatusCode;
use proto::v1::{
    DeleteVmRequest, EgressScope, PowerAction, SetEgressRequest, SetServingRequest,
    SetVmPowerRequest, SuspendVmRequest, egress_service_client::EgressServiceClient,
    gateway_service_client::GatewayServiceClient, set_serving_request::Change,
    vm_service_client::VmServiceClient,
};
use serde::Deserialize;
use tonic::Status;

use super::{
    boot_disk,
    fields::NoOthers,
    guest::Call,
    outgoing::{Outgoing, within},
    size,
    team::{Team, timeout},
    templates::lookup::{Template, template},
};
use crate::{
    answer::{self, Answer},
    body::unsupported,
    caller::change,
    limits::QUEUE_MS,
    sandbox::Sandbox,
};

/// Default time of a refresh in seconds.
const REFRESH: u32 = 15;

/// The options of the calls in this file.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LifeOptions {
    timeout: Option<u32>,
    /// False keeps only the disk.
    memory: Option<bool>,
    require_healthy_guest: Option<bool>,
    auto_pause: Option<bool>,
    cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory_size: Option<u32>,
    paused_retention_seconds: Option<u32>,
    #[serde(flatten)]
    _others: NoOthers,
}

pub async fn kill(team: &Team, vm: VmId) -> Result<Answer, Status> {
    let request = DeleteVmRequest {
        vm: vm.to_string(),
        force: true,
        ..Default::default()
    };
    change!(team.caller, VmServiceClient::delete_vm, request).await?;
    Ok(answer::nothing())
}

pub async fn pause(team: &Team, id: &str, options: LifeOptions) -> Result<Answer, Status> {
    let sandbox = team.find_settled(id).await?;
    if sandbox.is_paused() {
        return Err(Status::already_exists("the sandbox is paused already"));
    }

    let keeps_memory = options.memory != Some(false);
    if !keeps_memory || options.require_healthy_guest == Some(true) {
        Call::once(&team.caller, sandbox.vm.id, What::Sync).await?;
    }

    let paused = if keeps_memory {
        suspend(team, &sandbox, false).await
    } else {
        pause_without_memory(team, &sandbox).await
    };
    match paused {
        // To the clients, the HTTP status of this code means that the sandbox was paused already.
        Err(status) if status.code() == tonic::Code::Aborted => {
            Err(Status::internal(status.message()))
        }
        paused => paused.map(|()| answer::nothing()),
    }
}

/// A stop needs no space and no quota, so it remains possible where a suspension is not.
async fn pause_without_memory(team: &Team, sandbox: &Sandbox) -> Result<(), Status> {
    if team.caller.agent.state().suspends_for_disk(&sandbox.vm) {
        let Err(status) = suspend(team, sandbox, true).await else {
            return Ok(());
        };
        if team.find_settled(&sandbox.id).await?.is_paused() {
            return Ok(());
        }
        tracing::warn!(
            vm = sandbox.vm.name,
            problem = status.message(),
            "cannot suspend a sandbox; stopping it, so its disk gets no copy"
        );
    }
    power(team, sandbox, PowerAction::Stop).await
}

/// Resumes a paused sandbox at the requested size. A running one keeps its size, and its time-out is only ever extended.
pub async fn connect(team: &Team, id: &str, options: LifeOptions) -> Result<Answer, Status> {
    let sandbox = team.find_settled(id).await?;
    if options.auto_pause == Some(true) && !sandbox.settings.pauses {
        return Err(unsupported(
            "autoPause when a sandbox is resumed: set it when the sandbox is created",
        ));
    }

    check_gap(
        &team.caller.agent.state(),
        &sandbox.vm,
        options.memory == Some(false),
    )?;

    // The size comes first where possible: a refusal then changes nothing, and the resume finds a node with room.
    let size = size::difference(&sandbox.vm.spec, options.cpu_count, options.memory_size);
    if sandbox.is_paused() && !size::needs_resume(&sandbox.vm, size) {
        size::apply(team, sandbox.vm.id, size).await?;
    }

    let timeout = timeout(options.timeout);
    if sandbox.is_paused() || team.caller.agent.now() + timeout > sandbox.settings.ends_at {
        set(team, &sandbox, Change::TimeoutMs(timeout)).await?;
    }

    let status = if sandbox.is_paused() {
        resume(team, &sandbox, options.memory == Some(false)).await?;
        size::apply(team, sandbox.vm.id, size).await?;
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let access = team.hand_over(&team.find(id).await?).await?;
    Ok(answer::json(status, &access))
}

/// Refuses to give up the state that a sandbox has reached after a restored backup. A client may give up only the memory.
fn check_gap(state: &State, vm: &Vm, drops_memory: bool) -> Result<(), Status> {
    match state.blocking_gap(vm) {
        None => Ok(()),
        Some(VmGap::SuspendedSince) if drops_memory => Ok(()),
        Some(_) => Err(Status::failed_precondition(
            "the cluster was restored from a backup that lacks this sandbox's latest state: `fpagent status` says how to settle that",
        )),
    }
}

async fn resume(team: &Team, sandbox: &Sandbox, drops_memory: bool) -> Result<(), Status> {
    let has_memory = matches!(sandbox.vm.power, Power::Suspended | Power::Paused);
    let reboots =
        drops_memory || (sandbox.vm.power == Power::Suspended && sandbox.settings.boots_on_resume);
    if has_memory && (!reboots || has_saved_disk(&team.caller.agent.state(), &sandbox.vm)) {
        let request = SetVmPowerRequest {
            boot_disk: reboots,
            ..power_request(sandbox, PowerAction::Resume)
        };

        // Another client may have been first.
        if let Err(status) = change!(team.caller, VmServiceClient::set_vm_power, request).await
            && team.find_settled(&sandbox.id).await?.is_paused()
        {
            return Err(boot_disk::offer_for_connect(status));
        }
        return Ok(());
    }

    if has_memory {
        power(team, sandbox, PowerAction::Stop).await?;
    }
    power(team, sandbox, PowerAction::Start).await
}

/// True if a VM is suspended, and any node can boot the disk in its snapshot. Other VMs reboot on their own node.
fn has_saved_disk(state: &State, vm: &Vm) -> bool {
    let (Power::Suspended, VmSource::Snapshot(id)) = (vm.power, vm.source) else {
        return false;
    };
    vm.spec.disk_bytes > 0
        && state
            .snapshots
            .get(&id)
            .is_some_and(|snapshot| !snapshot.is_lost())
}

pub async fn set_timeout(team: &Team, id: &str, options: LifeOptions) -> Result<Answer, Status> {
    set(
        team,
        &team.find(id).await?,
        Change::TimeoutMs(timeout(options.timeout)),
    )
    .await
}

#[derive(Deserialize)]
pub struct Refresh {
    duration: Option<u32>,
    #[serde(flatten)]
    _others: NoOthers,
}

/// Keeps a sandbox for at least this long. Never shortens its time-out.
pub async fn refresh(team: &Team, id: &str, options: Refresh) -> Result<Answer, Status> {
    let sandbox = team.find(id).await?;
    let time = timeout(options.duration.or(Some(REFRESH)));
    if team.caller.agent.now() + time > sandbox.settings.ends_at {
        set(team, &sandbox, Change::TimeoutMs(time)).await
    } else {
        Ok(answer::nothing())
    }
}

pub async fn set_retention(team: &Team, id: &str, options: LifeOptions) -> Result<Answer, Status> {
    let time = u64::from(options.paused_retention_seconds.unwrap_or(0)) * 1000;
    set(team, &team.find(id).await?, Change::RetentionMs(time)).await
}

pub async fn set(team: &Team, sandbox: &Sandbox, change: Change) -> Result<Answer, Status> {
    let request = SetServingRequest {
        vm: sandbox.vm.id.to_string(),
        change: Some(change),
        ..Default::default()
    };
    change!(team.caller, GatewayServiceClient::set_serving, request).await?;
    Ok(answer::nothing())
}

async fn suspend(team: &Team, sandbox: &Sandbox, boots_on_resume: bool) -> Result<(), Status> {
    let request = SuspendVmRequest {
        boots_on_resume,
        vm: sandbox.vm.id.to_string(),
        ..Default::default()
    };
    change!(team.caller, VmServiceClient::suspend_vm, request)
        .await
        .map(drop)
}

fn power_request(sandbox: &Sandbox, action: PowerAction) -> SetVmPowerRequest {
    SetVmPowerRequest {
        vm: sandbox.vm.id.to_string(),
        action: action.into(),
        queue_ms: QUEUE_MS,
        ..Default::default()
    }
}

async fn power(team: &Team, sandbox: &Sandbox, action: PowerAction) -> Result<(), Status> {
    let request = power_request(sandbox, action);
    change!(team.caller, VmServiceClient::set_vm_power, request)
        .await
        .map(drop)
}

/// Replaces the policy of a sandbox, except for the restrictions of its template.
pub async fn set_network(team: &Team, id: &str, options: Outgoing) -> Result<Answer, Status> {
    let mut policy = options.policy()?;
    if policy.scope() == EgressScope::Unspecified {
        policy.set_scope(EgressScope::Public);
    }

    let sandbox = team.find(id).await?;
    let state = team.caller.agent.state();
    let policy = match template(&state, &team.caller.actor(), &sandbox.settings.template) {
        Ok(Template::Image(_)) => policy,
        Ok(Template::Snapshot(snapshot)) => within(policy, &snapshot.spec.egress_policy()),
        // The template is gone, so any restriction of the sandbox may be one of its.
        Err(_) => within(policy, &sandbox.vm.spec.egress_policy()),
    };
    let request = SetEgressRequest {
        vm: sandbox.vm.id.to_string(),
        policy: Some(policy),
        ..Default::default()
    };
    change!(team.caller, EgressServiceClient::set_egress, request).await?;
    Ok(answer::nothing())
}
