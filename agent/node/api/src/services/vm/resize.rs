//! Requests to resize a VM: records the new size, lets the VM's node apply it, and takes it back if the guest refuses.

use common::tasks::TaskTracker;
use domain::{Actor, Power, ResizeVm, Response as Outcome, Size, Vm, VmId, names};
use proto::{
    peer::{GrowDiskRequest, GrowDiskResponse},
    v1::{ResizeVmRequest, ResizeVmResponse},
};
use tokio::time::Instant;
use tonic::{Request, Status};
use trust::audit;

use super::observe::Observer;
use crate::{
    calls::{
        call::{DEFAULT_TIMEOUT, new_request_key, request_key, unexpected},
        carry::cut,
        cluster_access::ClusterAccess,
    },
    convert,
    errors::ApiError,
    parts::from_node,
    services::guest::resize::Resizer,
};

from_node! {
    /// Handles `VmService.ResizeVm`.
    Resizes {
        cluster: ClusterAccess,
        observer: Observer,
        resizer: Resizer,
        tasks: TaskTracker,
    }
}

/// A resize that the state has recorded.
#[derive(Clone, Copy)]
struct Recorded {
    vm: VmId,
    before: Size,
    after: Size,
}

impl Resizes {
    pub(crate) async fn resize(
        &self,
        by: &Actor,
        request: ResizeVmRequest,
        deadline: Instant,
    ) -> Result<ResizeVmResponse, Status> {
        let key = request_key(&request, |request| &mut request.request_id);
        let command = command(request);
        let before = self.validate(by, &command, deadline).await?;

        let vm = match self
            .cluster
            .change(by, key, command.clone().into(), deadline)
            .await?
        {
            Outcome::Vm(id) => id,
            other => return Err(unexpected(other).into()),
        };

        // Nodes follow rate limits by themselves.
        let applied = if command.is_only_rates() {
            GrowDiskResponse::default()
        } else {
            let recorded = self.cluster.state().vms.get(&vm).map(|vm| vm.spec.size());
            let after = command.size.or(recorded.unwrap_or(before));
            self.complete_detached(Recorded { vm, before, after }, deadline)
                .await?
        };

        let vm = self.observer.vm_message(by, vm).await?;
        // The repetition of a request that was taken back changes nothing, and must not look like a success.
        let size = Size {
            cpus: vm.cpus,
            memory_bytes: vm.memory_bytes,
        };
        if command.size.or(size) != size {
            return Err(ApiError::WorkFailed(format!(
                "the new size of VM {:?} was undone, by its guest or by another request",
                vm.name
            ))
            .into());
        }

        Ok(ResizeVmResponse {
            vm: Some(vm),
            file_system_problem: if command.disk_bytes == 0 {
                String::new()
            } else {
                applied.file_system_problem
            },
        })
    }

    /// Fails before anything changes if the VM's node is needed and offline. Returns the size to go back to if the guest
    /// refuses.
    async fn validate(
        &self,
        by: &Actor,
        command: &ResizeVm,
        deadline: Instant,
    ) -> Result<Size, ApiError> {
        audit::about(|| format!("VM {}", command.vm));
        let state = self.cluster.read(deadline).await?;
        let vm = names::vm(&state, by, &command.vm)?;

        if !command.is_only_rates() && is_running(vm) && vm.node != self.cluster.here() {
            self.cluster.client(&state, vm.node).await?;
        }

        // A repeated shrink finds its own size recorded. Other requests must not go back to the counted size, which may
        // still include a growth that the guest has refused.
        let recorded = vm.spec.size();
        let is_repeated = command.size.is_stated() && command.size.or(recorded) == recorded;
        Ok(if is_repeated {
            vm.counted_size()
        } else {
            recorded
        })
    }

    /// Runs [`Self::complete`] to its end even if the caller leaves, who would otherwise keep memory that no quota counts.
    async fn complete_detached(
        &self,
        resize: Recorded,
        deadline: Instant,
    ) -> Result<GrowDiskResponse, Status> {
        let resizes = self.clone();
        let task = self
            .tasks
            .spawn(async move { resizes.complete(resize, deadline).await });
        task.await
            .map_err(|error| ApiError::Internal(format!("the resize was interrupted: {error}")))?
    }

    async fn complete(
        &self,
        resize: Recorded,
        deadline: Instant,
    ) -> Result<GrowDiskResponse, Status> {
        let larger = resize.before.at_least(resize.after);
        let (problem, kept) = match self.apply_on_node(resize.vm, deadline).await {
            Ok(applied) if applied.size_problem.is_empty() => return Ok(applied),
            Ok(applied) => (applied.size_problem, resize.before),
            Err(status) if larger == resize.after => return Err(status),
            // A guest may still have what it has not confirmed to give up.
            Err(status) => (status.message().to_owned(), larger),
        };

        let result = match self.take_back(resize, kept).await {
            Ok(false) => {
                "the recorded size is unchanged, and the VM's node asks the guest again".to_owned()
            }
            Ok(true) => format!(
                "the VM is set back to {} vCPU and {}",
                kept.cpus,
                units::show_size(kept.memory_bytes)
            ),
            Err(error) => format!("the new size stays recorded, because {error}"),
        };
        Err(ApiError::WorkFailed(format!("{problem}; {result}")).into())
    }

    /// Gives a running VM the size that the state has.
    async fn apply_on_node(&self, id: VmId, deadline: Instant) -> Result<GrowDiskResponse, Status> {
        let state = self.cluster.read(deadline).await?;
        let Some(vm) = state.vms.get(&id).filter(|vm| is_running(vm)) else {
            return Ok(GrowDiskResponse::default());
        };
        if vm.node == self.cluster.here() {
            return self.resizer.grow_disk_here(&id.to_string(), deadline).await;
        }

        let mut client = self.cluster.client(&state, vm.node).await?;
        let mut request = Request::new(GrowDiskRequest { vm: id.to_string() });
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let applied = client.grow_disk(request).await;
        Ok(applied
            .map_err(|status| cut(status, &state.node_name(vm.node)))?
            .into_inner())
    }

    /// Records `size` in place of the requested one, unless another request has changed the VM since. Returns whether
    /// that has changed anything.
    async fn take_back(&self, resize: Recorded, size: Size) -> Result<bool, ApiError> {
        // The guest may have used up the caller's time.
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        let state = self.cluster.read(deadline).await?;
        let recorded = state.vms.get(&resize.vm).map(|vm| vm.spec.size());
        if recorded != Some(resize.after) || size == resize.after {
            return Ok(false);
        }

        let command = ResizeVm {
            vm: resize.vm.to_string(),
            size,
            ..ResizeVm::default()
        };
        self.cluster
            .propose_for(
                &Actor::cluster(),
                Some(new_request_key()),
                command.into(),
                deadline,
            )
            .await??;
        Ok(true)
    }
}

fn command(request: ResizeVmRequest) -> ResizeVm {
    ResizeVm {
        vm: request.vm,
        disk_bytes: request.disk_bytes,
        size: Size {
            cpus: request.cpus,
            memory_bytes: request.memory_bytes,
        },
        maxima: Size {
            cpus: request.max_cpus,
            memory_bytes: request.max_memory_bytes,
        },
        rates: convert::rates::settings(request.rates),
    }
}

/// False if the VM gets its size when it starts or resumes.
fn is_running(vm: &Vm) -> bool {
    vm.may_run() && !matches!(vm.power, Power::Stopped { .. })
}
