//! Undoes steps: saves a VM's present state, and resets the VM.

use std::sync::Arc;

use domain::{
    Actor, Network, OperationId, Owned as _, Phase, Power, RequestKey, ResetVm, Response,
    SaveBeforeUndo, SnapshotId, State, Trail, Undo, Vm, names,
};
use proto::v1::{ResetVmRequest, UndoRequest, UndoResponse, undo_request::Target};
use sha2::{Digest as _, Sha256};
use storage::blobs::hex;
use tokio::time::Instant;
use ulid::Ulid;

use super::target::TargetSearch;
use crate::{
    calls::{
        call::request_key, cluster_access::ClusterAccess, coordinator::Coordinator,
        steps::CommandLines,
    },
    errors::{ApiError, invalid},
    parts::from_node,
    services::vm::{transitions::Transitions, wake::Waker},
};

from_node! {
    /// Handles `HistoryService.Undo`.
    Undoer {
        cluster: ClusterAccess,
        coordinator: Coordinator,
        transitions: Transitions,
        waker: Waker,
    }
}

impl Undoer {
    pub async fn undo(
        &self,
        by: &Actor,
        request: UndoRequest,
        deadline: Instant,
    ) -> Result<UndoResponse, ApiError> {
        let key = request_key(&request, |request| &mut request.request_id);
        let save_key = RequestKey {
            id: hex(&Sha256::digest(format!("before {}", key.id))),
            ..key
        };

        self.waker.wake_named(by, &request.vm, deadline).await?;
        let state = self.cluster.read_history(by, &request.vm, deadline).await?;
        let vm = names::vm(&state, by, &request.vm)?;

        vm.check_ruled_by(by)?;

        // A repeated request must choose the same target, and must not lose a step that began after its first attempt.
        let vm = &Vm {
            trail: self.trail_before(&state, by, vm, &save_key),
            ..Vm::clone(vm)
        };
        let mut undo = Undo {
            saved: None,
            is_redo: request.target == Some(Target::Redo(true)),
            steps_begun: vm.trail.as_ref().map_or(0, |trail| trail.steps_begun),
        };
        let mut warnings = warnings(vm);

        // The cluster answers a repeated reset with its first outcome, whatever the target.
        let target = if let Some(Ok(_)) = self.cluster.known_outcome(by, &key) {
            None
        } else {
            let lines = &CommandLines::of(&self.cluster, &state);
            let search = TargetSearch {
                state: &state,
                by,
                vm,
                request: &request,
                lines,
            };
            let target = search.find()?;
            self.check(by, vm, target.id, request.discard)?;

            // The secrets are only in the guest, which cannot hand them over while it is paused.
            if vm.has_handed_secrets() && vm.phase == Phase::Paused && target.vm.vm != vm.id {
                return Err(invalid(
                    "vm",
                    "is paused, and would lose the secrets of its fork: resume it first",
                ));
            }

            if target.spec.attachments.layers != vm.spec.attachments.layers {
                warnings.push(
                    "the VM keeps its present layers: change them with `fpagent layer mount`"
                        .to_owned(),
                );
            }

            warnings.extend(search.surprise());
            let continued = target.trail.iter().flat_map(|trail| &trail.running);
            warnings.extend(continued.map(|step| {
                format!(
                    "`{}` was running at the target, and continues without further input; kill it if it waits for that",
                    lines.shown(&step.command)
                )
            }));
            let ended = search.ended_by(target);
            warnings.extend(ended.map(|step| {
                format!(
                    "`{}` was still running, and is undone",
                    lines.shown(&step.command)
                )
            }));
            Some(target.id)
        };

        if !request.discard {
            undo.saved = Some(self.save(by, vm, target, save_key, deadline).await?);
        }

        let done = if let Some(target) = target {
            let reset = ResetVmRequest {
                vm: vm.id.to_string(),
                snapshot: target.to_string(),
                paused: vm.power == Power::Paused,
                ..Default::default()
            };
            self.transitions
                .reset_with_key(by, key, reset, Some(undo), deadline)
                .await?
        } else {
            self.transitions
                .repeat_reset(by, key, vm.id, deadline)
                .await?
        };

        warnings.extend(done.vm.iter().flat_map(|vm| vm.failed_steps.clone()));
        Ok(UndoResponse {
            vm: done.vm,
            saved: undo.saved.map(|id| id.to_string()).unwrap_or_default(),
            warnings,
        })
    }

    /// The VM's trail at the request's first attempt, which may have saved the state already.
    fn trail_before(
        &self,
        state: &State,
        by: &Actor,
        vm: &Vm,
        save_key: &RequestKey,
    ) -> Option<Arc<Trail>> {
        match self.cluster.known_outcome(by, save_key) {
            Some(Ok(Response::Operation(saving)))
                if state.snapshots.contains_key(&saving.snapshot()) =>
            {
                state.snapshots[&saving.snapshot()].trail.clone()
            }
            _ => vm.trail.clone(),
        }
    }

    /// Refuses an impossible undo before anything is saved.
    fn check(
        &self,
        by: &Actor,
        vm: &Vm,
        target: SnapshotId,
        discards: bool,
    ) -> Result<(), ApiError> {
        if !discards && !matches!(vm.phase, Phase::Running | Phase::Paused) {
            return Err(invalid(
                "discard",
                "the VM does not run, so its present state cannot be saved: start or resume it, or pass --discard",
            ));
        }

        // The real command waits for an operation that is in its way.
        let state = self.cluster.state();
        if !state.has_operation(vm.id) {
            let reset = ResetVm {
                to: Some((target.to_string(), None)),
                ..self
                    .transitions
                    .resume_command(&vm.id.to_string(), false, &[])
            };
            self.cluster.try_out_on(&state, by, None, reset.into())?;
        }
        Ok(())
    }

    async fn save(
        &self,
        by: &Actor,
        vm: &Vm,
        target: Option<SnapshotId>,
        key: RequestKey,
        deadline: Instant,
    ) -> Result<SnapshotId, ApiError> {
        let command = SaveBeforeUndo {
            operation: OperationId::from_ulid(Ulid::generate().0),
            vm: vm.id.to_string(),
            expires_at: self.coordinator.expiry(),
            target,
        };
        Ok(self
            .coordinator
            .run_operation(by, key, command.into(), deadline)
            .await?
            .snapshot)
    }
}

/// Says what an undo of this VM cannot take back.
fn warnings(vm: &Vm) -> Vec<String> {
    let writable = vm
        .spec
        .attachments
        .volumes
        .iter()
        .filter(|(_, mount)| !mount.is_read_only);
    let mut warnings: Vec<_> = writable
        .map(|(path, _)| format!("the volume at {path} keeps its changes"))
        .collect();

    if vm.spec.network == (Network::User { egress: true }) || vm.group.is_some() {
        warnings.push(
            "what the VM has done over the network stays done, and its connections are closed"
                .to_owned(),
        );
    }
    warnings
}
