//! Resets, suspends, resumes, stops and moves VMs: proposes the operation, waits for its end, and builds the answer.

use std::{sync::Arc, time::Duration};

use common::host::Host;
use control::operations::{ExpectedChildren, Parent};
use domain::{
    Actor, CHILD_BYTES, Candidate, CaptureMode, CopyHints, MoveVm, NodeId, OperationId, Power,
    PowerAction, Problem, Proposal, Rejection, ResetVm, SetPower, State, SuspendVm, VmId, names,
};
use proto::v1::{
    MoveVmRequest, MoveVmResponse, ResetVmRequest, ResetVmResponse, SuspendVmRequest, Vm,
};
use tokio::time::Instant;
use trust::audit;
use ulid::Ulid;

use super::{
    observe::Observer,
    queue::RoomRequest,
    suspended::{check_not_stranded, check_stoppable, has_choice, until_stranded, wait_for_nodes},
};
use crate::{
    calls::{
        call::request_key,
        cluster_access::{ClusterAccess, next_request_id},
        coordinator::Coordinator,
        disk_space::has_room,
    },
    convert::{self, steps::Steps},
    errors::ApiError,
    parts::from_node,
};

/// How long the reset of a VM with high availability waits for the second copy of its target.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

from_node! {
    /// Handles requests for operations on one VM.
    Transitions {
        cluster: ClusterAccess,
        host: Arc<Host>,
        observer: Observer,
        coordinator: Coordinator,
    }
}

impl Transitions {
    pub(crate) async fn reset(
        &self,
        by: &Actor,
        request: ResetVmRequest,
        deadline: Instant,
    ) -> Result<ResetVmResponse, ApiError> {
        let key = request_key(&request, |request| &mut request.request_id);
        self.reset_with_key(by, key, request, None, deadline).await
    }

    /// Like [`Self::reset`], as a part of the request that has `key`.
    pub(crate) async fn reset_with_key(
        &self,
        by: &Actor,
        key: domain::RequestKey,
        request: ResetVmRequest,
        undo: Option<domain::Undo>,
        deadline: Instant,
    ) -> Result<ResetVmResponse, ApiError> {
        if request.snapshot.is_empty() {
            return Err(ApiError::InvalidField {
                field: "snapshot",
                problem: "name the snapshot to go back to".to_owned(),
            });
        }

        self.cluster
            .settle_name(by, &request.snapshot, deadline)
            .await?;
        self.cluster.await_heartbeats(deadline).await?;
        let (of, name) = names::split_snapshot(&self.cluster.state(), &request.snapshot);
        let to = Some((name.to_owned(), of.map(str::to_owned)));
        let command = ResetVm {
            to,
            paused: request.paused,
            undo,
            ..self.resume_command(&request.vm, request.boot_disk, &self.candidates())
        };
        let source = names::snapshot_of(&self.cluster.state(), by, name, of)
            .ok()
            .map(|found| Parent::Snapshot(found.id));
        let mut room = RoomRequest::new(&self.cluster, &self.host, by, key, 0, deadline);
        self.reset_to(&mut room, source, command).await
    }

    /// Waits for the reset that an earlier attempt of the request with `key` has begun.
    pub(crate) async fn repeat_reset(
        &self,
        by: &Actor,
        key: domain::RequestKey,
        vm: VmId,
        deadline: Instant,
    ) -> Result<ResetVmResponse, ApiError> {
        let command = self.resume_command(&vm.to_string(), false, &[]);
        let mut room = RoomRequest::new(&self.cluster, &self.host, by, key, 0, deadline);
        self.reset_to(&mut room, None, command).await
    }

    /// Resumes a suspended VM, after at most `queue_ms` of waiting for room. Returns `None` if the VM is not suspended,
    /// unless this request has resumed it already. A boot of the saved disk of such a VM is refused.
    pub(crate) async fn resume_suspended(
        &self,
        by: &Actor,
        key: domain::RequestKey,
        vm: &str,
        boots_disk: bool,
        queue_ms: u64,
        deadline: Instant,
    ) -> Result<Option<ResetVmResponse>, ApiError> {
        audit::about(|| format!("VM {vm}, Resume"));
        let state = self.cluster.read(deadline).await?;
        let found = names::vm(&state, by, vm)?;
        // The first attempt of a repeated request may have resumed the VM. Its operation then gives the answer.
        let known = self.cluster.known_outcome(by, &key);
        let has_resumed = matches!(known, Some(Ok(domain::Response::Operation(_))));
        if found.power != Power::Suspended && !boots_disk && !has_resumed {
            return Ok(None);
        }
        if !self.cluster.is_repeated(by, &key) {
            check_not_stranded(&self.cluster, &state, found)?;
        }

        let source = if found.serving.boots_on_resume() {
            None
        } else {
            state
                .own_source(found)
                .map(|snapshot| Parent::Snapshot(snapshot.id))
        };

        let mut room = RoomRequest::new(&self.cluster, &self.host, by, key, queue_ms, deadline);
        loop {
            room.wait_for_room(found.own_bytes, &|state, candidates| {
                // While all nodes are full, thousands of requests may wait. The prediction is too costly for that.
                if let Some(roomiest) = candidates
                    .iter()
                    .max_by_key(|one| one.room.map_or(u32::MAX, |room| room.memory_mib))
                {
                    check_room(state, candidates, roomiest.node)?;
                }

                let node =
                    self.predict_node(state, by, &self.resume_command(vm, boots_disk, candidates))?;
                check_room(state, candidates, node)
            })
            .await?;
            wait_for_nodes(&self.cluster, found, deadline).await;

            let command = self.resume_command(vm, boots_disk, &self.candidates());
            let resumed = tokio::select! {
                resumed = self.reset_to(&mut room, source, command) => resumed,
                stranded = until_stranded(&self.cluster, found.id) => Err(stranded),
            };
            match resumed {
                Ok(resumed) => return Ok(Some(resumed)),
                Err(error) => room.retry_after(error).await?,
            }
        }
    }

    /// Proposes to stop a VM. A suspended one is resumed first, so that its guest can shut down, unless `action` is forced.
    pub(crate) async fn stop(
        &self,
        by: &Actor,
        mut key: domain::RequestKey,
        vm: &str,
        action: PowerAction,
        deadline: Instant,
    ) -> Result<domain::Response, ApiError> {
        loop {
            let state = self.cluster.state();
            let resumes = action == PowerAction::Stop
                && names::vm(&state, by, vm).is_ok_and(|vm| state.has_unsaved_memory(vm));
            if !resumes {
                check_stoppable(&self.cluster, by, vm).await?;
            }

            let command = SetPower {
                vm: vm.to_owned(),
                action,
            };
            match self
                .cluster
                .change(by, key.clone(), command.into(), deadline)
                .await
            {
                Err(ApiError::Rejected(Rejection::WrongState {
                    problem: Problem::SuspendedNotStoppable,
                    ..
                })) => {}
                outcome => return outcome,
            }

            key.id = next_request_id(&key.id);
            let resumed = self
                .resume_suspended(by, key.clone(), vm, false, 0, deadline)
                .await;
            resumed.map_err(|error| ApiError::NotResumedToStop(Box::new(error)))?;
            key.id = next_request_id(&key.id);
        }
    }

    fn candidates(&self) -> Vec<Candidate> {
        self.cluster.candidates(self.host.room())
    }

    /// The node that would carry out a reset in `state`.
    fn predict_node(
        &self,
        state: &State,
        by: &Actor,
        command: &ResetVm,
    ) -> Result<NodeId, ApiError> {
        let trial = Proposal {
            request: None,
            by: by.clone(),
            now: self.cluster.now(),
            command: command.clone().into(),
        };
        let mut state = state.clone();
        domain::apply(&mut state, &trial)?;
        Ok(names::vm(&state, by, &command.vm)?.node)
    }

    /// A reset that names no snapshot, which resumes a suspended VM. Each call gives a new operation.
    pub(crate) fn resume_command(
        &self,
        vm: &str,
        boots_disk: bool,
        candidates: &[Candidate],
    ) -> ResetVm {
        let candidates = if has_choice(&self.cluster.state()) {
            candidates.to_vec()
        } else {
            Vec::new()
        };
        ResetVm {
            operation: OperationId::from_ulid(Ulid::generate().0),
            vm: vm.to_owned(),
            to: None,
            paused: false,
            boots_disk,
            expires_at: self.coordinator.expiry(),
            candidates,
            undo: None,
        }
    }

    async fn reset_to(
        &self,
        room: &mut RoomRequest<'_>,
        source: Option<Parent>,
        command: ResetVm,
    ) -> Result<ResetVmResponse, ApiError> {
        let RoomRequest { by, deadline, .. } = *room;
        let arrived = Instant::now();
        let operation = command.operation;
        // A boot has no use for a process that waits for memory.
        let source = if command.boots_disk { None } else { source };
        let children = ExpectedChildren {
            numbers: vec![0],
            owner: None,
        };
        let notified = match (
            self.predict_node(&self.cluster.state(), by, &command),
            source,
        ) {
            (Ok(node), Some(source)) if !self.cluster.is_repeated(by, &room.key) => Some(
                self.coordinator
                    .prepare(node, operation, source, children, CaptureMode::Auto),
            ),
            _ => None,
        };

        let committed = room.commit(command.into()).await?;
        let until_commit = arrived.elapsed();
        let ended = self
            .coordinator
            .wait_for_result(committed, deadline)
            .await?;

        // The node counts from the moment at which it has learned of the reset: by the notice, or else from the log.
        let result = ended.results.get(&0);
        let running = result.map_or(0, |result| result.running_us);
        let node_delay = match notified {
            Some(notified) => notified
                .await
                .map_or(until_commit, |at: Instant| at - arrived),
            None => until_commit,
        };
        let id = ended.vm.unwrap_or_else(|| ended.id.child(0));
        self.wait_for_copy_of_target(id, deadline).await;
        let mut vm = self.observer.vm_message(by, id).await?;

        // The guest's own report may have replaced the warnings of the operation.
        for warning in result
            .into_iter()
            .flat_map(|result| Steps::of(&result.failed_steps).warnings)
        {
            if !vm.warnings.contains(&warning) {
                vm.warnings.push(warning);
            }
        }
        Ok(ResetVmResponse {
            operation: ended.id.to_string(),
            vm: Some(vm),
            running_ms: convert::ms(running)
                + node_delay.min(arrived.elapsed()).as_secs_f64() * 1e3,
        })
    }

    /// A reset may have discarded all snapshots that another node could restore the VM from. Waits until the target
    /// replaces them, if a node can take it. The reset has succeeded in any case, and the VM's `restore_point` tells the rest.
    async fn wait_for_copy_of_target(&self, vm: VmId, deadline: Instant) {
        let deadline = deadline.min(Instant::now() + COPY_TIMEOUT);
        let copied = self.cluster.wait_for(deadline, |state| {
            let is_coming = state.uncopied_reset_target(vm).is_some_and(|target| {
                let taker =
                    state.node_for_copy(target, &self.candidates(), &CopyHints::default(), 0);
                taker.is_ok()
            });
            (!is_coming).then_some(())
        });
        copied.await;
    }

    pub(crate) async fn suspend(
        &self,
        by: &Actor,
        request: SuspendVmRequest,
        deadline: Instant,
    ) -> Result<Vm, ApiError> {
        has_room(&self.host)?;
        let key = request_key(&request, |request| &mut request.request_id);
        let operation = OperationId::from_ulid(Ulid::generate().0);
        if !self.cluster.is_repeated(by, &key)
            && let Ok(vm) = names::vm(&self.cluster.state(), by, &request.vm)
            && vm.ownership.is_ruled_by(by)
        {
            let source = Parent::Vm(vm.id);
            self.coordinator.prepare(
                vm.node,
                operation,
                source,
                ExpectedChildren::default(),
                CaptureMode::Auto,
            );
        }

        let command = SuspendVm {
            operation,
            boots_on_resume: request.boots_on_resume,
            is_rescue: false,
            vm: request.vm,
            mode: CaptureMode::Auto,
            expires_at: self.coordinator.expiry(),
        }
        .into();
        let ended = self
            .coordinator
            .run_operation(by, key, command, deadline)
            .await?;
        let id = ended.vm.unwrap_or_else(|| ended.id.child(0));
        self.observer.vm_message(by, id).await
    }

    pub(crate) async fn move_vm(
        &self,
        by: &Actor,
        request: MoveVmRequest,
        deadline: Instant,
    ) -> Result<MoveVmResponse, ApiError> {
        let key = request_key(&request, |request| &mut request.request_id);
        self.cluster.await_heartbeats(deadline).await?;
        let command = MoveVm {
            operation: OperationId::from_ulid(Ulid::generate().0),
            vm: request.vm,
            node: Some(request.node).filter(|node| !node.is_empty()),
            candidates: self.cluster.candidates(self.host.room()),
            expires_at: self.coordinator.expiry(),
        }
        .into();
        let ended = self
            .coordinator
            .run_operation(by, key, command, deadline)
            .await?;
        let id = ended.vm.unwrap_or_else(|| ended.id.child(0));
        Ok(MoveVmResponse {
            operation: ended.id.to_string(),
            vm: Some(self.observer.vm_message(by, id).await?),
            pause_ms: convert::pause_ms(&ended),
        })
    }
}

/// Returns an error if `node` reports too little memory to resume a VM.
fn check_room(state: &State, candidates: &[Candidate], node: NodeId) -> Result<(), ApiError> {
    let room = candidates
        .iter()
        .find(|candidate| candidate.node == node)
        .and_then(|candidate| candidate.room);
    if room.is_some_and(|room| u64::from(room.memory_mib) << 20 < CHILD_BYTES) {
        return Err(ApiError::NoMemory(format!(
            "node {} has no free memory",
            state.node_name(node)
        )));
    }
    Ok(())
}
