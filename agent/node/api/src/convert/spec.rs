//! Converts the specification of a VM between requests, the replicated state and messages.

use std::collections::BTreeMap;

use common::cluster::clock::timestamp;
use domain::{
    Accelerator, Attach, ContainerSettings, FirstBoot, GuestAgent, Ha, Limits,
    MAX_RESIZABLE_MEMORY, MachineModel, Nested, Network, RestartPolicy, Schedule, ScheduleChange,
    Size, Unready, Vm, VmSpec,
    compatible::PORTABLE_CPU,
    egress::{Policy, Scope},
};
use proto::v1;

use crate::errors::{ApiError, invalid};

/// Default memory of a VM that boots a distribution from its disk, bytes.
const DISTRIBUTION_MEMORY: u64 = 1 << 30;

/// Reads the specification that a request asks for. `attach` has the request's devices. `allows_maxima` says whether
/// its image and the cluster support maxima.
pub fn of_request(
    request: &v1::CreateVmRequest,
    boots_from_disk: bool,
    allows_maxima: bool,
    attach: &Attach,
) -> Result<VmSpec, ApiError> {
    if request.network.as_ref().is_some_and(is_contradictory) {
        return Err(invalid(
            "noEgress",
            "contradicts the scope of egress: leave out one of them",
        ));
    }

    let mut default = VmSpec::default();
    if boots_from_disk {
        default.memory_bytes = DISTRIBUTION_MEMORY;
    }
    let has_devices = attach.devices.as_ref().is_some_and(|all| !all.is_empty());
    if boots_from_disk || has_devices || request.screen.is_some() {
        default.machine = MachineModel::Q35;
    }

    let size = Size {
        cpus: request.cpus,
        memory_bytes: request.memory_bytes,
    }
    .or(default.size());
    let network = network(request.network.as_ref());
    let has_egress = network == Network::User { egress: true };
    Ok(VmSpec {
        cpus: size.cpus,
        memory_bytes: size.memory_bytes,
        maxima: maxima(request, size, allows_maxima && !has_devices),
        disk_bytes: request.disk_bytes,
        machine: machine(request.machine()).unwrap_or(default.machine),
        accelerator: accelerator(request.accelerator()),
        cpu_model: match request.cpu_model.as_str() {
            "" => None,
            "portable" => Some(PORTABLE_CPU.to_owned()),
            model => Some(model.to_owned()),
        },
        nested: if request.nested {
            Nested::On
        } else {
            Nested::Unstated
        },
        screen: request.screen.map(super::screen::screen),
        cmdline: request.cmdline.clone(),
        limits: limits(request.limits.unwrap_or_default()),
        rates: super::rates::settings(request.rates).into(),
        checkpoints: super::history::limits(
            request.checkpoints.unwrap_or_default(),
            Default::default(),
        ),
        restart: restart_policy(request.restart()),
        network,
        // The request's own policy changes this one.
        egress: has_egress.then(|| Policy::of(Scope::Public).into()),
        publish: publish(&request.publish)?,
        self_fork: request.self_fork,
        unready: unready(request.unready()),
        // `apply` sets these.
        image: default.image,
        attachments: default.attachments,
    })
}

/// Completes the maxima of a request. Stated ones are kept even if they are not possible, so that the state refuses them.
fn maxima(request: &v1::CreateVmRequest, size: Size, are_possible: bool) -> Option<Size> {
    let stated = Size {
        cpus: request.max_cpus,
        memory_bytes: request.max_memory_bytes,
    };
    if request.default_maxima && are_possible && size.memory_bytes <= MAX_RESIZABLE_MEMORY {
        return Some(stated.or(size.default_maxima()));
    }
    stated.is_stated().then(|| stated.or(size))
}

fn is_contradictory(network: &v1::Network) -> bool {
    let policy = network.egress.as_ref();
    network.no_egress && policy.is_some_and(|policy| policy.scope() > v1::EgressScope::None)
}

fn unless_zero<T: Default + PartialEq>(number: T) -> Option<T> {
    (number != T::default()).then_some(number)
}

/// Returns a VM's message with only the fields that need nothing but the specification.
pub(super) fn message(spec: &VmSpec) -> v1::Vm {
    let machine = match spec.machine {
        MachineModel::Microvm => "microvm",
        MachineModel::Q35 => "q35",
    };
    let maxima = spec.maxima.unwrap_or_default();

    v1::Vm {
        cpus: spec.cpus,
        memory_bytes: spec.memory_bytes,
        max_cpus: maxima.cpus,
        max_memory_bytes: maxima.memory_bytes,
        disk_bytes: spec.disk_bytes,
        machine: machine.to_owned(),
        accelerator: accelerator_message(spec.accelerator).into(),
        cpu_model: match spec.cpu_model.as_deref() {
            // Each host chooses the model for this.
            Some(PORTABLE_CPU) => "portable".to_owned(),
            model => model.unwrap_or_default().to_owned(),
        },
        nested: Some(spec.may_nest()),
        checkpoints: super::history::policy(spec.checkpoints),
        screen: spec.screen.map(super::screen::screen_message),
        limits: Some(limits_message(&spec.limits)),
        restart: restart_policy_message(spec.restart).into(),
        network: Some(v1::Network {
            egress: spec.egress.as_deref().map(super::egress::policy_message),
            ..network_message(spec.network)
        }),
        publish: spec.publish.iter().copied().map(u32::from).collect(),
        self_fork: spec.self_fork,
        unready: unready_message(spec.unready).into(),
        wanted_devices: spec.attachments.devices.wanted.clone(),
        ..v1::Vm::default()
    }
}

/// Converts a request's machine type.
fn machine(machine: v1::Machine) -> Option<MachineModel> {
    match machine {
        v1::Machine::Unspecified => None,
        v1::Machine::Microvm => Some(MachineModel::Microvm),
        v1::Machine::Q35 => Some(MachineModel::Q35),
    }
}

/// Converts the settings for a first boot. `agent` is the agent program that the image should have.
pub fn first_boot(first: v1::FirstBoot, agent: GuestAgent) -> FirstBoot {
    FirstBoot {
        installs_agent: agent == GuestAgent::ForkyPig && !first.no_agent,
        ssh_keys: first.ssh_keys,
        password: first.password,
        user_data: first.user_data,
        container: first.container.map(|settings| ContainerSettings {
            env: settings.env,
            entrypoint: settings.entrypoint,
            command: settings.command,
        }),
    }
}

/// Converts a request's resource limits. 0 means no limit.
fn limits(limits: v1::Limits) -> Limits {
    Limits {
        cpu_percent: unless_zero(limits.cpu_percent),
        memory_bytes: Some(limits.memory_bytes).filter(|bytes| *bytes != 0),
        pids: unless_zero(limits.pids),
    }
}

fn limits_message(limits: &Limits) -> v1::Limits {
    v1::Limits {
        cpu_percent: limits.cpu_percent.unwrap_or_default(),
        memory_bytes: limits.memory_bytes.unwrap_or_default(),
        pids: limits.pids.unwrap_or_default(),
    }
}

/// Default number of scheduled snapshots that are kept.
const KEPT: u32 = 3;

/// Converts a request's schedule for snapshots.
pub fn schedule(schedule: v1::SnapshotSchedule) -> Schedule {
    Schedule {
        every: schedule.every_ms,
        keep: unless_zero(schedule.keep).unwrap_or(KEPT),
        replicas: schedule.replicas,
    }
}

/// Fills in what a request leaves out of a VM's `current` schedule.
pub fn complete_schedule(new: &mut v1::SnapshotSchedule, current: Schedule) {
    new.every_ms = unless_zero(new.every_ms).unwrap_or(current.every);
    new.keep = unless_zero(new.keep).unwrap_or(current.keep);
    new.replicas = unless_zero(new.replicas).unwrap_or(current.replicas);
}

pub(super) fn schedule_message(vm: &Vm) -> Option<v1::SnapshotSchedule> {
    vm.schedule.map(|schedule| v1::SnapshotSchedule {
        every_ms: schedule.every,
        keep: schedule.keep,
        replicas: schedule.replicas,
        next_at: Some(timestamp(vm.next_snapshot)),
    })
}

/// Returns whether a request asks to restore the VM after its host is lost. `None` if the request does not say.
pub fn ha(policy: v1::OnHostLoss) -> Result<Option<bool>, ApiError> {
    match policy {
        v1::OnHostLoss::Unspecified => Ok(None),
        v1::OnHostLoss::Stay => Ok(Some(false)),
        v1::OnHostLoss::Restore => Ok(Some(true)),
        v1::OnHostLoss::Arming => Err(invalid(
            "onHostLoss",
            "must be stay or restore: arming is a state that only answers contain",
        )),
    }
}

/// Converts a request's change of the schedule for snapshots. `None` if there is no change.
pub fn schedule_change(
    snapshots: Option<v1::SnapshotSchedule>,
    stop: bool,
) -> Result<Option<ScheduleChange>, ApiError> {
    match (snapshots.map(schedule), stop) {
        (Some(_), true) => Err(invalid(
            "stopSnapshots",
            "cannot be combined with snapshots",
        )),
        (Some(schedule), false) => Ok(Some(ScheduleChange::Follow(schedule))),
        (None, true) => Ok(Some(ScheduleChange::Stop)),
        (None, false) => Ok(None),
    }
}

pub(super) fn ha_message(ha: Ha) -> v1::OnHostLoss {
    match ha {
        Ha::Off => v1::OnHostLoss::Stay,
        Ha::Arming => v1::OnHostLoss::Arming,
        Ha::Restore => v1::OnHostLoss::Restore,
    }
}

/// Converts a request's restart policy.
fn restart_policy(policy: v1::RestartPolicy) -> RestartPolicy {
    match policy {
        v1::RestartPolicy::Unspecified | v1::RestartPolicy::Never => RestartPolicy::Never,
        v1::RestartPolicy::OnFailure => RestartPolicy::OnFailure,
        v1::RestartPolicy::Always => RestartPolicy::Always,
    }
}

fn restart_policy_message(policy: RestartPolicy) -> v1::RestartPolicy {
    match policy {
        RestartPolicy::Never => v1::RestartPolicy::Never,
        RestartPolicy::OnFailure => v1::RestartPolicy::OnFailure,
        RestartPolicy::Always => v1::RestartPolicy::Always,
    }
}

/// Converts a request's accelerator.
fn accelerator(accelerator: v1::Accelerator) -> Accelerator {
    match accelerator {
        v1::Accelerator::Unspecified | v1::Accelerator::Auto => Accelerator::Auto,
        v1::Accelerator::Kvm => Accelerator::Kvm,
        v1::Accelerator::Tcg => Accelerator::Tcg,
    }
}

pub(super) fn accelerator_message(accelerator: Accelerator) -> v1::Accelerator {
    match accelerator {
        Accelerator::Auto => v1::Accelerator::Auto,
        Accelerator::Kvm => v1::Accelerator::Kvm,
        Accelerator::Tcg => v1::Accelerator::Tcg,
    }
}

pub(super) fn accelerator_name(accelerator: Accelerator) -> &'static str {
    match accelerator {
        Accelerator::Auto => "auto",
        Accelerator::Kvm => "kvm",
        Accelerator::Tcg => "tcg",
    }
}

/// Converts a request's network.
fn network(network: Option<&v1::Network>) -> Network {
    let Some(network) = network else {
        return Network::default();
    };
    match network.kind() {
        v1::NetworkKind::None => Network::None,
        v1::NetworkKind::Unspecified | v1::NetworkKind::User => Network::User {
            egress: !network.no_egress,
        },
    }
}

fn network_message(network: Network) -> v1::Network {
    let (kind, no_egress) = match network {
        Network::None => (v1::NetworkKind::None, false),
        Network::User { egress } => (v1::NetworkKind::User, !egress),
    };
    v1::Network {
        kind: kind.into(),
        no_egress,
        egress: None,
    }
}

/// Converts the ports that a VM publishes.
fn publish(ports: &[u32]) -> Result<Vec<u16>, ApiError> {
    ports.iter().copied().map(port).collect()
}

fn port(number: u32) -> Result<u16, ApiError> {
    u16::try_from(number).map_err(|_| ApiError::InvalidField {
        field: "publish",
        problem: format!("{number} is not a port: ports are 1 to 65535"),
    })
}

/// Converts a request's map from published ports to ports of the node.
pub fn node_ports(ports: &BTreeMap<u32, u32>) -> Result<BTreeMap<u16, u16>, ApiError> {
    ports
        .iter()
        .map(|(guest, node)| Ok((port(*guest)?, port(*node)?)))
        .collect()
}

/// Converts a request's policy for forks that did not fully take their new identity.
fn unready(unready: v1::Unready) -> Unready {
    match unready {
        v1::Unready::Unspecified | v1::Unready::Run => Unready::Run,
        v1::Unready::Hold => Unready::Hold,
    }
}

fn unready_message(unready: Unready) -> v1::Unready {
    match unready {
        Unready::Run => v1::Unready::Run,
        Unready::Hold => v1::Unready::Hold,
    }
}

/// Converts the guest agent that an image contains.
pub fn guest_agent(agent: v1::GuestAgent) -> GuestAgent {
    match agent {
        v1::GuestAgent::Unspecified | v1::GuestAgent::Forkypig => GuestAgent::ForkyPig,
        v1::GuestAgent::Qemu => GuestAgent::Qemu,
        v1::GuestAgent::None => GuestAgent::None,
    }
}

pub(super) fn guest_agent_message(agent: GuestAgent) -> v1::GuestAgent {
    match agent {
        GuestAgent::ForkyPig => v1::GuestAgent::Forkypig,
        GuestAgent::Qemu => v1::GuestAgent::Qemu,
        GuestAgent::None => v1::GuestAgent::None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_said_is_the_default() {
        assert_eq!(network(None), Network::default());
        assert_eq!(unready(v1::Unready::default()), Unready::default());
        assert_eq!(
            guest_agent(v1::GuestAgent::default()),
            GuestAgent::default()
        );
    }

    #[test]
    fn messages_say_what_was_asked_for() {
        for one in [
            Network::None,
            Network::User { egress: true },
            Network::User { egress: false },
        ] {
            assert_eq!(network(Some(&network_message(one))), one);
        }
        for one in [Unready::Run, Unready::Hold] {
            assert_eq!(unready(unready_message(one)), one);
        }
        for one in [GuestAgent::ForkyPig, GuestAgent::Qemu, GuestAgent::None] {
            assert_eq!(guest_agent(guest_agent_message(one)), one);
        }
    }

    #[test]
    fn default_maxima_apply_only_where_they_are_possible() {
        let size = Size {
            cpus: 2,
            memory_bytes: 1 << 30,
        };
        let mut request = v1::CreateVmRequest::default();
        assert_eq!(maxima(&request, size, true), None);

        request.default_maxima = true;
        assert_eq!(maxima(&request, size, true), Some(size.default_maxima()));
        assert_eq!(maxima(&request, size, false), None);

        request.max_cpus = 3;
        assert_eq!(
            maxima(&request, size, true),
            Some(Size {
                cpus: 3,
                ..size.default_maxima()
            })
        );
        assert_eq!(
            maxima(&request, size, false),
            Some(Size { cpus: 3, ..size })
        );
    }

    #[test]
    fn ports_fit_into_16_bits() {
        assert_eq!(publish(&[1, 65_535]).unwrap(), [1, 65_535]);
        let refused = publish(&[80, 65_536]).unwrap_err().to_string();
        assert!(refused.contains("65536"), "{refused}");
    }
}
