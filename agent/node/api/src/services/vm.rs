//! VMs, their groups and their forks: implements `VmService`.

pub(crate) mod console;
pub(crate) mod console_log;
pub(crate) mod first_boot;
pub(crate) mod fork;
pub(crate) mod group;
pub(crate) mod moving;
pub(crate) mod observe;
pub(crate) mod queue;
pub(crate) mod reachable;
pub(crate) mod resize;
pub(crate) mod suspended;
pub(crate) mod transitions;
pub(crate) mod wait;
pub(crate) mod wake;

use std::{collections::BTreeSet, sync::Arc};

use common::host::Host;
use domain as model;
use domain::{
    Actor, Candidate, CreateVm, DeleteVm, GuestAgent, ObjectId, PowerAction, ProtectVm,
    Response as Outcome, SetPower, VmId, names,
};
use futures::StreamExt as _;
use proto::{
    peer::ReadConsoleRequest,
    rpc::Answers,
    v1::{
        ConsoleRequest, ConsoleResponse, CreateVmRequest, DeleteGroupRequest, DeleteGroupResponse,
        DeleteVmRequest, DeleteVmResponse, ForkGroupRequest, ForkGroupResponse, ForkRequest,
        ForkResponse, GetGroupRequest, GetVmRequest, Group, Keep, ListGroupsRequest,
        ListGroupsResponse, ListVmsRequest, ListVmsResponse, MoveVmRequest, MoveVmResponse,
        PowerAction as Action, ProtectVmRequest, ReadLogsRequest, ReadLogsResponse, ResetVmRequest,
        ResetVmResponse, ResizeVmRequest, ResizeVmResponse, SetVmPowerRequest, SuspendVmRequest,
        Vm, WaitVmRequest, vm_service_server::VmService,
    },
};
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};
use trust::audit;
use ulid::Ulid;

use self::{
    first_boot::check_container_settings,
    fork::{Forker, Requester},
    group::Groups,
    observe::{Observer, message},
    queue::RoomRequest,
    resize::Resizes,
    transitions::Transitions,
    wait::Waiter,
};
use super::{gateway::serving, guest::access::Guests, layer::wait_for_layers, lease::lifetime};
use crate::{
    calls::{
        call::{asked, deadline_within, for_owner, request_key, unexpected},
        carry::{carry, first, while_seen},
        cluster_access::ClusterAccess,
        completion::{wait_for_power_state, wait_until_purged},
        disk_space::has_room,
        lists::in_parts,
        vault::{policy_change, prepare_for_steps},
    },
    convert::{self, spec},
    errors::{ApiError, invalid},
    parts::from_node,
};

/// The warning for a VM whose guest has not got an agent.
const NO_AGENT: &str = "the guest agent could not be installed, so `exec`, `cp` and `forward` do not work: it needs \
    cloud-init, or a root file system with ext4 and systemd, OpenRC or runit; `fpagent logs` may say more";

from_node! {
    /// Implements `VmService`.
    VmApi {
        cluster: ClusterAccess,
        host: Arc<Host>,
        observer: Observer,
        forker: Forker,
        transitions: Transitions,
        waiter: Waiter,
        guests: Guests,
        resizes: Resizes,
        groups: Groups,
    }
}

impl VmService for VmApi {
    async fn create_vm(&self, request: Request<CreateVmRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        has_room(&self.host)?;
        let key = request_key(&request, |request| &mut request.request_id);

        let new = self.validate(&by, &request, deadline).await?;
        if !self.cluster.is_repeated(&by, &key) {
            reachable::check_create(&self.cluster, &by, &new.command).await?;
        }

        let room = RoomRequest::new(
            &self.cluster,
            &self.host,
            &by,
            key,
            request.queue_ms,
            deadline,
        );
        let id = match self
            .create_when_room(room, &new.command, request.keep.as_ref())
            .await?
        {
            Outcome::Vm(id) => id,
            other => return Err(unexpected(other).into()),
        };

        let mut lacks_agent = false;
        if request.wait {
            wait_for_power_state(&self.cluster, id, deadline).await?;
            wait_for_layers(&self.cluster, id, deadline).await?;
            lacks_agent =
                new.installs_agent && !self.waiter.wait_for_first_boot(id, deadline).await?;
        }
        let mut vm = self.observer.vm_message(&by, id).await?;
        vm.warnings.extend(lacks_agent.then(|| NO_AGENT.to_owned()));
        Ok(vm)
    }

    async fn list_vms(
        &self,
        request: Request<ListVmsRequest>,
    ) -> Result<Answers<ListVmsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let ids = request
            .get_ref()
            .ids
            .iter()
            .map(|id| id.parse())
            .collect::<Result<BTreeSet<VmId>, _>>();
        let ids = ids.map_err(|_| invalid("ids", "must be complete ids of VMs"))?;

        let only_here = request.get_ref().local.then(|| self.cluster.here());
        let state = match only_here {
            Some(_) => self.cluster.state(),
            None => self.cluster.read(deadline).await?,
        };
        let observed = self.observer.observe_vms(&state, None).await;
        // This node is online, even if no leader knows it.
        let online = match only_here {
            Some(node) => Some(BTreeSet::from([node])),
            None => self.cluster.heartbeats.online(),
        };

        let listed = state
            .vms
            .by_name()
            .filter(|vm| vm.ownership.is_seen_by(&by))
            .filter(|vm| only_here.is_none_or(|node| vm.node == node))
            .filter(|vm| ids.is_empty() || ids.contains(&vm.id))
            .cloned()
            .collect();
        Ok(in_parts(
            listed,
            move |vm: &Arc<_>| Some(message(&state, &by, vm, &observed, online.as_ref())),
            |vms| ListVmsResponse { vms },
        ))
    }

    async fn get_vm(&self, request: Request<GetVmRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let name = request.into_inner().vm;
        audit::about(|| format!("VM {name}"));
        let state = self.cluster.read(deadline).await?;
        let vm = names::vm(&state, &by, &name).map_err(ApiError::from)?;
        self.observer
            .vm_message(&by, vm.id)
            .await
            .map_err(Status::from)
    }

    async fn set_vm_power(&self, request: Request<SetVmPowerRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let action = power_action(request.action())?;
        if request.boot_disk && action != PowerAction::Resume {
            return Err(invalid("bootDisk", "applies only to the action resume").into());
        }
        let no_wait = request.no_wait;
        let key = request_key(&request, |request| &mut request.request_id);

        // A sandbox that was paused without memory may be stopped or suspended. A start boots it in both cases.
        let starts_sandbox = action == PowerAction::Start
            && names::vm(&*self.cluster.read(deadline).await?, &by, &request.vm)
                .is_ok_and(|vm| vm.serving.boots_on_resume());

        if (action == PowerAction::Resume || starts_sandbox)
            && let Some(resumed) = self
                .transitions
                .resume_suspended(
                    &by,
                    key.clone(),
                    &request.vm,
                    request.boot_disk,
                    request.queue_ms,
                    deadline,
                )
                .await?
        {
            return Ok(resumed.vm.unwrap_or_default());
        }

        let outcome = if matches!(action, PowerAction::Stop | PowerAction::ForceStop) {
            self.transitions
                .stop(&by, key, &request.vm, action, deadline)
                .await?
        } else {
            let command = SetPower {
                vm: request.vm,
                action,
            };
            self.cluster
                .change(&by, key, command.into(), deadline)
                .await?
        };
        let id = match outcome {
            Outcome::Vm(id) => id,
            other => return Err(unexpected(other).into()),
        };

        if !no_wait {
            wait_for_power_state(&self.cluster, id, deadline).await?;
        }
        self.observer
            .vm_message(&by, id)
            .await
            .map_err(Status::from)
    }

    async fn delete_vm(
        &self,
        request: Request<DeleteVmRequest>,
    ) -> Result<DeleteVmResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = DeleteVm {
            vm: request.vm,
            force: request.force,
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::DeletedVm(id) => {
                let completed = wait_until_purged(&self.cluster, ObjectId::Vm(id), deadline).await;
                Ok(DeleteVmResponse { completed })
            }
            other => Err(unexpected(other).into()),
        }
    }

    async fn reset_vm(&self, request: Request<ResetVmRequest>) -> Result<ResetVmResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let reset = self.transitions.reset(&by, request.into_inner(), deadline);
        reset.await.map_err(Status::from)
    }

    async fn resize_vm(
        &self,
        request: Request<ResizeVmRequest>,
    ) -> Result<ResizeVmResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let resized = self.resizes.resize(&by, request.into_inner(), deadline);
        resized.await
    }

    async fn suspend_vm(&self, request: Request<SuspendVmRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let suspended = self
            .transitions
            .suspend(&by, request.into_inner(), deadline);
        suspended.await.map_err(Status::from)
    }

    async fn move_vm(&self, request: Request<MoveVmRequest>) -> Result<MoveVmResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let moved = self
            .transitions
            .move_vm(&by, request.into_inner(), deadline);
        moved.await.map_err(Status::from)
    }

    async fn fork(&self, request: Request<ForkRequest>) -> Result<ForkResponse, Status> {
        let arrived = Instant::now();
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        let forked = self
            .forker
            .fork(&by, request, Requester::User, arrived, deadline);
        Ok(forked.await?)
    }

    async fn fork_group(
        &self,
        request: Request<ForkGroupRequest>,
    ) -> Result<ForkGroupResponse, Status> {
        let arrived = Instant::now();
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        let forked = self.groups.fork_group(&by, request, arrived, deadline);
        forked.await.map_err(Status::from)
    }

    async fn list_groups(
        &self,
        request: Request<ListGroupsRequest>,
    ) -> Result<Answers<ListGroupsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        Ok(self.groups.groups(state, by))
    }

    async fn get_group(&self, request: Request<GetGroupRequest>) -> Result<Group, Status> {
        let (by, deadline) = asked(&request)?;
        let name = request.into_inner().group;
        audit::about(|| format!("group {name}"));
        let state = self.cluster.read(deadline).await?;
        let members = names::group(&state, &by, &name).map_err(ApiError::from)?;
        let online = self.cluster.heartbeats.online();
        let group = group::message(&state, &by, &members, online.as_ref());
        Ok(group)
    }

    async fn delete_group(
        &self,
        request: Request<DeleteGroupRequest>,
    ) -> Result<DeleteGroupResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let deleted = self
            .groups
            .delete_group(&by, request.into_inner(), deadline);
        deleted.await.map_err(Status::from)
    }

    async fn protect_vm(&self, request: Request<ProtectVmRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let ha = spec::ha(request.on_host_loss())?;
        let mut schedule = request.snapshots;
        if let Some(new) = &mut schedule
            && let Ok(vm) = names::vm(&*self.cluster.read(deadline).await?, &by, &request.vm)
            && let Some(current) = vm.schedule
        {
            spec::complete_schedule(new, current);
        }
        let snapshots = spec::schedule_change(schedule, request.stop_snapshots)?;
        self.cluster.await_heartbeats(deadline).await?;
        let command = ProtectVm {
            vm: request.vm,
            snapshots,
            ha,
            candidates: self.cluster.candidates(self.host.room()),
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Vm(id) => Ok(self.observer.vm_message(&by, id).await?),
            other => Err(unexpected(other).into()),
        }
    }

    async fn wait_vm(&self, request: Request<WaitVmRequest>) -> Result<Vm, Status> {
        let (by, _) = asked(&request)?;
        let deadline = deadline_within(&request, wait::LONGEST);
        let waited = self.waiter.wait(&by, request.into_inner(), deadline);
        waited.await.map_err(Status::from)
    }

    async fn console(
        &self,
        request: Request<Streaming<ConsoleRequest>>,
    ) -> Result<Answers<ConsoleResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let first = first(&mut inputs).await?;
        audit::about(|| format!("VM {}", first.vm));
        let state = self.cluster.read(deadline).await?;
        let vm = names::vm(&state, &by, &first.vm).map_err(ApiError::from)?;

        if vm.node == self.cluster.here() {
            let answers = console::open(&self.guests, vm.id, first.input, inputs)?;
            return Ok(while_seen(&self.cluster, &by, vm.id, answers));
        }

        let mut client = self.cluster.stream_client_of(vm.node).await?;
        let carried = ConsoleRequest {
            vm: vm.id.to_string(),
            ..first
        };
        let carried = carry(&self.cluster, vm.node, carried, inputs, move |inputs| {
            Box::pin(async move { client.console(inputs).await })
        });
        let answers = carried.await?;
        Ok(while_seen(&self.cluster, &by, vm.id, answers))
    }

    async fn read_logs(
        &self,
        request: Request<ReadLogsRequest>,
    ) -> Result<Answers<ReadLogsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("VM {}", request.vm));
        let state = self.cluster.read(deadline).await?;
        let vm = names::vm(&state, &by, &request.vm).map_err(ApiError::from)?;

        if vm.node == self.cluster.here() {
            let chunks = console_log::stream_log(&self.guests, vm.id, request.follow)?;
            let chunks = chunks.map(|chunk| Ok(ReadLogsResponse { chunk: chunk? }));
            return Ok(while_seen(&self.cluster, &by, vm.id, chunks.boxed()));
        }

        let console = ReadConsoleRequest {
            vm: vm.id.to_string(),
            follow: request.follow,
        };
        let mut client = self.cluster.stream_client_of(vm.node).await?;
        let chunks = client.read_console(console).await?.into_inner();
        let chunks = chunks.map(|part| Ok(ReadLogsResponse { chunk: part?.chunk }));
        Ok(while_seen(&self.cluster, &by, vm.id, chunks.boxed()))
    }
}

/// A valid request for a VM.
struct NewVm {
    command: CreateVm,
    /// True if the first boot installs the guest's agent on the disk, which can fail.
    installs_agent: bool,
}

impl VmApi {
    /// Checks a request for a VM, and turns it into a command.
    async fn validate(
        &self,
        by: &Actor,
        request: &CreateVmRequest,
        deadline: Instant,
    ) -> Result<NewVm, ApiError> {
        let cluster = &self.cluster;
        let keep = request.keep.as_ref();
        let lifetime = lifetime(cluster, keep)?;
        let ha = spec::ha(request.on_host_loss())? == Some(true);
        let node_ports = spec::node_ports(&request.node_ports)?;
        let mut attach = convert::attach::request(&request.layers, request.devices.as_ref());
        attach.volumes = convert::volume::requests(&request.volumes, false);

        let network = request.network.as_ref();
        let policy = network.and_then(|network| network.egress.as_ref());
        let egress = policy_change(cluster, policy, deadline).await?;
        if request.checkpoints.is_some() {
            prepare_for_steps(cluster, deadline).await;
        }
        let sandbox = request.sandbox.as_ref();
        let serving = serving(request.sleep_after_ms, sandbox, keep, request.renews_ttl)?;

        let image = self.image(by, &request.image, deadline).await?;
        let boots_from_disk = image
            .as_ref()
            .and_then(|image| image.firmware.map(|_| image.guest_agent));
        let allows_maxima = image.is_some_and(|image| image.allows_maxima());
        let spec = spec::of_request(request, boots_from_disk.is_some(), allows_maxima, &attach)?;
        let first_boot = self
            .first_boot(by, request, boots_from_disk, deadline)
            .await?;
        let installs_agent = boots_from_disk.is_some()
            && first_boot
                .as_ref()
                .is_some_and(|first| first.installs_agent);

        let command = CreateVm {
            id: VmId(Ulid::generate().0),
            name: request.name.clone(),
            image: request.image.clone(),
            node: Some(request.node.clone()).filter(|node| !node.is_empty()),
            constraints: convert::constraints(request.constraints.clone()),
            candidates: cluster.candidates(self.host.room()),
            spec,
            labels: request.labels.clone(),
            life: lifetime,
            schedule: request.snapshots.map(spec::schedule),
            ha,
            group: Some(request.group.clone()).filter(|group| !group.is_empty()),
            node_ports,
            first_boot,
            attach,
            serving,
            egress,
        };
        Ok(NewVm {
            command,
            installs_agent,
        })
    }

    /// Returns the settings for a VM's first boot. A VM that boots from its disk always has them.
    async fn first_boot(
        &self,
        by: &Actor,
        request: &CreateVmRequest,
        boots_from_disk: Option<GuestAgent>,
        deadline: Instant,
    ) -> Result<Option<model::FirstBoot>, ApiError> {
        if boots_from_disk.is_none() && request.first_boot.is_none() {
            return Ok(None);
        }

        let settings = request.first_boot.clone().unwrap_or_default();
        if let Some(container) = &settings.container {
            check_container_settings(&self.cluster, by, &request.image, container, deadline)
                .await?;
        }

        let agent = boots_from_disk.unwrap_or(GuestAgent::ForkyPig);
        Ok(Some(spec::first_boot(settings, agent)))
    }

    /// Proposes a new VM once a node has room for it. Its lifetime counts from then.
    async fn create_when_room(
        &self,
        mut room: RoomRequest<'_>,
        command: &CreateVm,
        keep: Option<&Keep>,
    ) -> Result<Outcome, ApiError> {
        let by = room.by;
        loop {
            let memory_bytes = domain::memory_of_boot(command.spec.memory_bytes);
            room.wait_for_room(memory_bytes, &|state, candidates| {
                let attempt = self.renew(command, keep, candidates.to_vec())?;
                self.cluster
                    .try_out_on(state, by, None, attempt.into())
                    .map(drop)
            })
            .await?;

            let attempt = self.renew(command, keep, self.cluster.candidates(self.host.room()))?;
            match room.commit(attempt.into()).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => room.retry_after(error).await?,
            }
        }
    }

    fn renew(
        &self,
        command: &CreateVm,
        keep: Option<&Keep>,
        candidates: Vec<Candidate>,
    ) -> Result<CreateVm, ApiError> {
        Ok(CreateVm {
            life: lifetime(&self.cluster, keep)?,
            candidates,
            ..command.clone()
        })
    }

    /// Finds the image of a new VM. If there is none, the state refuses the command.
    async fn image(
        &self,
        by: &Actor,
        image: &str,
        deadline: Instant,
    ) -> Result<Option<Arc<model::Image>>, ApiError> {
        // An image never changes, so an old state is as good as the latest if it has the image.
        let mut state = self.cluster.state();
        if names::image(&state, by, image).is_err() {
            state = self.cluster.read(deadline).await?;
        }
        Ok(names::image(&state, by, image).ok().cloned())
    }
}

fn power_action(action: Action) -> Result<PowerAction, ApiError> {
    match action {
        Action::Start => Ok(PowerAction::Start),
        Action::Stop => Ok(PowerAction::Stop),
        Action::ForceStop => Ok(PowerAction::ForceStop),
        Action::Pause => Ok(PowerAction::Pause),
        Action::Resume => Ok(PowerAction::Resume),
        Action::Restart => Ok(PowerAction::Restart),
        Action::Unspecified => Err(invalid(
            "action",
            "must be start, stop, pause, resume or restart",
        )),
    }
}
