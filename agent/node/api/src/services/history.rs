//! The history of VMs and snapshots: shows, compares, bisects, undoes and applies its steps.

mod changes;
mod side;
mod target;
mod undo;

use std::{sync::Arc, time::Duration};

use client::{bisect::Bisection, diff::Comparison, failure::Failure, reach::Reach};
use control::{builds::Builds, node::Settings};
use domain::{Actor, ObjectName, Owned as _, Role, SetCheckpoints, State, names};
use futures::{Stream, StreamExt as _, stream};
use proto::{
    rpc::Answers,
    v1::{
        ApplyRequest, ApplyResponse, BisectRequest, BisectResponse, ChangeSource, CheckpointPolicy,
        DiffRequest, DiffResponse, GetHistoryRequest, History, OpenChangesRequest,
        OpenChangesResponse, SetCheckpointsRequest, UndoRequest, UndoResponse,
        history_service_server::HistoryService,
    },
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};
use trust::{audit, tls::server::PeerRole};

use self::{side::Side, undo::Undoer};
use crate::{
    calls::{
        call::{asked, request_key, role},
        cluster_access::ClusterAccess,
        steps::{CommandLines, Steps},
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Time limit for each call of a comparison or a bisection. A fork may have to copy a large guest's memory first.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Time limit for an apply, whose guests may never answer.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Number of differences in a message, unless they have patches.
const BATCH: usize = 128;
/// Number of tests that a bisection may run at once.
const MAX_JOBS: u32 = 32;

from_node! {
    /// Implements `HistoryService`.
    HistoryApi {
        cluster: ClusterAccess,
        builds: Arc<Builds>,
        settings: Arc<Settings>,
        steps: Steps,
        undoer: Undoer,
        cancel: CancellationToken,
    }
}

impl HistoryService for HistoryApi {
    async fn get_history(&self, request: Request<GetHistoryRequest>) -> Result<History, Status> {
        let (by, deadline) = asked(&request)?;
        let source = &request.get_ref().source;
        audit::about(|| format!("history of {source}"));
        let state = self.cluster.read_history(&by, source, deadline).await?;
        let side = Side::find(&state, &by, source)?;

        // A viewer cannot look into the VM, and must not learn secrets from its commands either.
        let mut steps = side.all_steps();
        if matches!(caller(&request)?, PeerRole::User(user) if user.role == Role::Viewer) {
            for step in &mut steps {
                step.command.clear();
                step.overlapping.clear();
            }
        }
        CommandLines::of(&self.cluster, &state).show_in(&mut steps);

        let image = state
            .images
            .get(&side.spec.image)
            .filter(|image| image.ownership.is_seen_by(&by));
        let own_vm = side.vm.filter(|vm| by.sees(&vm.ownership.owner));
        let undone = own_vm.and_then(|vm| state.snapshots.get(&vm.trail.as_ref()?.undone?));
        Ok(History {
            steps,
            image: image.map(|image| image.name_for(&by)).unwrap_or_default(),
            checkpoints: convert::history::policy(side.spec.checkpoints),
            checkpoint_bytes: own_vm.map_or(0, |vm| state.checkpoint_bytes(vm.id)),
            undone: undone.map(|one| one.id.to_string()).unwrap_or_default(),
        })
    }

    async fn diff(&self, request: Request<DiffRequest>) -> Result<Answers<DiffResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let caller = caller(&request)?;
        let mut request = request.into_inner();
        audit::about(|| format!("{} and {}", request.before, request.after));

        self.cluster
            .settle_name(&by, &request.before, deadline)
            .await?;
        let state = self
            .cluster
            .read_history(&by, &request.after, deadline)
            .await?;
        let after = Side::find(&state, &by, &request.after)?;
        let lines = CommandLines::of(&self.cluster, &state);
        let mut other_steps = Vec::new();
        if request.before.is_empty() {
            other_steps = after.skipped_steps(&lines);
            let origin = after.origin().ok_or_else(|| {
                invalid(
                    "before",
                    "this machine comes from no snapshot: name both sides",
                )
            })?;
            request.before = side::base_reference(&state, &by, "before", origin)?;
        }
        let before = Side::find(&state, &by, &request.before)?;
        if before.source != after.source {
            other_steps.extend(before.partial_steps(&after, &lines));
        }
        if !request.path.is_empty() && !request.path.starts_with('/') || request.path.contains('\0')
        {
            return Err(invalid("path", "must begin with /, and have no zero byte").into());
        }

        let batch = if request.patch { 1 } else { BATCH };
        let (results, differences) = mpsc::channel(batch);
        let comparison = Comparison {
            parted: before.parted(&after) / 1000,
            request: DiffRequest {
                before: before.source,
                after: after.source,
                ..request
            },
            guest_program: self.settings.guest_program.clone(),
        };

        let parts = stream::iter(other_steps)
            .chain(ReceiverStream::new(differences))
            .ready_chunks(batch)
            .map(|differences| DiffResponse { differences });
        let parts = parts.chain(stream::iter([DiffResponse::default()]));
        Ok(self.as_client(caller, parts, async move |reach| {
            comparison.describe(reach, &results).await
        }))
    }

    async fn set_checkpoints(
        &self,
        request: Request<SetCheckpointsRequest>,
    ) -> Result<CheckpointPolicy, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("checkpoints of {}", request.source));
        let key = request_key(&request, |request| &mut request.request_id);

        let state = self
            .cluster
            .read_history(&by, &request.source, deadline)
            .await?;
        let Side { vm, source, .. } = Side::find(&state, &by, &request.source)?;
        let current = match &vm {
            Some(vm) => vm.spec.checkpoints,
            None => {
                let snapshot = names::snapshot(&state, &by, &source).map_err(ApiError::from)?;
                snapshot.spec.checkpoints
            }
        };
        let mut limits = convert::history::limits(request.checkpoints.unwrap_or_default(), current);
        if !limits.is_on() && current.count > 0 {
            limits = current;
            limits.is_off = true;
        }

        if limits.is_on() {
            crate::calls::vault::prepare_for_steps(&self.cluster, deadline).await;
        }

        let object = if vm.is_some() {
            ObjectName::Vm(source)
        } else {
            ObjectName::Snapshot(source)
        };
        let command = SetCheckpoints { object, limits };
        self.cluster
            .change(&by, key, command.into(), deadline)
            .await?;

        // A VM that has never had a step gets this checkpoint before its first one.
        if let Some(vm) = vm
            && vm.trail.is_some()
            && vm.phase == domain::Phase::Running
            && !vm.spec.checkpoints.is_on()
            && limits.is_on()
        {
            self.steps.record_start(vm.id, vm.boot).await;
        }
        Ok(convert::history::policy(limits).unwrap_or_default())
    }

    async fn undo(&self, request: Request<UndoRequest>) -> Result<UndoResponse, Status> {
        let (by, deadline) = asked(&request)?;
        audit::about(|| format!("VM {}", request.get_ref().vm));
        Ok(Box::pin(self.undoer.undo(&by, request.into_inner(), deadline)).await?)
    }

    async fn bisect(
        &self,
        request: Request<BisectRequest>,
    ) -> Result<Answers<BisectResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let caller = caller(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("history of {}", request.source));
        if request.jobs > MAX_JOBS {
            return Err(invalid("jobs", "must be at most 32").into());
        }

        let state = self
            .cluster
            .read_history(&by, &request.source, deadline)
            .await?;
        let side = Side::find(&state, &by, &request.source)?;
        if side.line.snapshots().count() < 2 {
            return Err(invalid(
                "source",
                "has fewer than two snapshots in its history: see `fpagent checkpoints --help`",
            )
            .into());
        }

        // A test that needs another member would blame the step that began to use that member.
        if request.network
            && let Some(group) = side.vm.and_then(|vm| vm.group.as_ref())
        {
            let problem = format!(
                "cannot connect the tests to the other members of group {}; if they need only the outside, bisect {}~0",
                group.name, request.source
            );
            return Err(invalid("network", &problem).into());
        }

        let oldest = match request.good.as_str() {
            "" => side.start(),
            good => Some(
                names::snapshot(&state, &by, good)
                    .map_err(ApiError::from)?
                    .id,
            ),
        };
        let mut steps: Vec<_> = side.numbered_steps().collect();
        let last = steps
            .iter()
            .position(|step| step.snapshot.parse().ok() == oldest);
        steps.truncate(
            1 + last
                .ok_or_else(|| invalid("good", "is not a step in `fpagent log` of the source"))?,
        );
        CommandLines::of(&self.cluster, &state).show_in(&mut steps);

        let snapshots = side.line.snapshots().filter(|_| request.network);
        let egress = snapshots
            .map(|(_, one)| {
                (
                    one.id.to_string(),
                    convert::egress::policy_message(&one.spec.egress_policy()),
                )
            })
            .collect();

        let (results, tests) = mpsc::channel(1);
        let bisection = Bisection {
            egress,
            request,
            steps,
            is_sandbox: side.is_sandbox(),
            results,
        };
        Ok(
            self.as_client(caller, ReceiverStream::new(tests), async move |reach| {
                bisection.run(reach).await
            }),
        )
    }

    async fn apply(
        &self,
        request: Request<ApplyRequest>,
    ) -> Result<Answers<ApplyResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let caller = caller(&request)?;
        let mut request = request.into_inner();
        let changes = request.changes.clone().unwrap_or_default();
        audit::about(|| format!("{} and VM {}", changes.source, request.vm));

        // Bad requests fail before anything runs in the target. The name may mean another VM later.
        changes::check_options(request.options.unwrap_or_default())?;
        request.path = changes::normal_path("path", &request.path)?;
        let state = self
            .read_histories(&by, &changes, &request.vm, deadline)
            .await?;
        request.vm = names::vm(&state, &by, &request.vm)
            .map_err(ApiError::from)?
            .id
            .to_string();
        let lines = CommandLines::of(&self.cluster, &state);
        changes::resolve(&state, &by, &changes, &request.vm, &lines)?;

        let fpguest = self.settings.guest_program.clone();
        let (result, results) = mpsc::channel(1);
        let parts =
            ReceiverStream::new(results).flat_map(|whole| stream::iter(changes::in_parts(whole)));
        Ok(self.as_client(caller, parts, async move |reach| {
            let applying = apply::into_vm(reach, &request, &fpguest, result.closed());
            let applied = tokio::time::timeout(APPLY_TIMEOUT, applying).await;
            let applied = applied.map_err(|_| {
                Failure::refused("the apply has taken an hour", "name a smaller directory")
            })??;
            let _client_may_be_gone = result.send(applied).await;
            Ok(())
        }))
    }

    async fn open_changes(
        &self,
        request: Request<OpenChangesRequest>,
    ) -> Result<Answers<OpenChangesResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let caller = caller(&request)?;
        let OpenChangesRequest { changes, target_vm } = request.into_inner();
        let changes = changes.unwrap_or_default();
        audit::about(|| format!("changes of {}", changes.source));

        let state = self
            .read_histories(&by, &changes, &target_vm, deadline)
            .await?;
        let lines = CommandLines::of(&self.cluster, &state);
        let resolved = changes::resolve(&state, &by, &changes, &target_vm, &lines)?;
        let comparison = Comparison {
            request: resolved.request,
            parted: resolved.parted / 1000,
            guest_program: self.settings.guest_program.clone(),
        };

        let (results, parts) = mpsc::channel(1);
        Ok(
            self.as_client(caller, ReceiverStream::new(parts), async move |reach| {
                comparison.list(reach, resolved.forks, &results).await
            }),
        )
    }
}

impl HistoryApi {
    /// Returns the state once it has the last steps of all that an apply names.
    async fn read_histories(
        &self,
        by: &Actor,
        changes: &ChangeSource,
        target_vm: &str,
        deadline: Instant,
    ) -> Result<Arc<State>, ApiError> {
        self.cluster
            .settle_name(by, &changes.since, deadline)
            .await?;
        self.cluster.settle_name(by, target_vm, deadline).await?;
        self.cluster
            .read_history(by, &changes.source, deadline)
            .await
    }

    /// Runs `work` as a client with the rights of `caller`. Answers with its `results`, and then with its failure.
    fn as_client<A: Send + 'static>(
        &self,
        caller: PeerRole,
        results: impl Stream<Item = A> + Send + 'static,
        work: impl AsyncFnOnce(&Reach) -> Result<(), Failure> + Send + 'static,
    ) -> Answers<A> {
        let workers = &self.builds.workers;
        let cancel = self.cancel.clone();
        let calls = workers.calls.clone();
        let runtime = workers.runtime.clone();

        // The client's calls cannot move between threads.
        let working = workers.runtime.spawn_blocking(move || {
            let reach = Reach::within(calls.channel(caller), CALL_TIMEOUT);
            runtime.block_on(cancel.run_until_cancelled(work(&reach)))
        });

        let failure = stream::once(working).filter_map(|ended| async {
            match ended {
                Ok(Some(outcome)) => {
                    Some(ApiError::ClientFailed(outcome.err()?.message().to_owned()).into())
                }
                Ok(None) | Err(_) => Some(Status::unavailable("the agent is being stopped")),
            }
        });
        results.map(Ok).chain(failure.map(Err)).boxed()
    }
}

fn caller<T>(request: &Request<T>) -> Result<PeerRole, Status> {
    role(request)
        .cloned()
        .ok_or_else(|| Status::unauthenticated("the caller is unknown"))
}
