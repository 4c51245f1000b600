//! The history of VMs and snapshots, and their comparison.

use std::{sync::Arc, time::Duration};

use client::{diff::Comparison, reach::Reach};
use common::cluster::clock::timestamp;
use control::{builds::Builds, node::Settings};
use domain::{
    Actor, HistoryStep, ImageId, Millis, Owned as _, Rejection, Snapshot, SnapshotId, State,
    history, names,
};
use futures::{StreamExt as _, stream};
use proto::{
    rpc::Answers,
    v1::{
        self, DiffRequest, DiffResponse, GetHistoryRequest, History,
        history_service_server::HistoryService,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};
use trust::{audit, tls::server::PeerRole};

use super::{
    call::{asked, role},
    cluster_access::ClusterAccess,
};
use crate::{
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Time limit for each call of a comparison. A fork may have to copy a large guest's memory first.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of differences in a message, unless they have patches.
const BATCH: usize = 128;

from_node! {
    /// Implements `HistoryService`.
    HistoryApi {
        cluster: ClusterAccess,
        builds: Arc<Builds>,
        settings: Arc<Settings>,
        cancel: CancellationToken,
    }
}

/// A VM or a snapshot.
struct Side<'a> {
    /// As the source of a fork.
    source: String,
    image: ImageId,
    origin: Option<SnapshotId>,
    line: Vec<&'a Snapshot>,
}

impl<'a> Side<'a> {
    fn find(state: &'a State, by: &Actor, text: &str) -> Result<Self, ApiError> {
        match (names::vm(state, by, text), names::snapshot(state, by, text)) {
            (Ok(vm), _) => Ok(Self {
                source: vm.id.to_string(),
                image: vm.spec.image,
                origin: history::origin(state, vm),
                line: history::of_vm(state, by, vm),
            }),
            (Err(Rejection::NotFound { .. }), Ok(snapshot)) => {
                let line = history::of_snapshot(state, by, snapshot);
                Ok(Self {
                    source: format!("@{}", snapshot.id),
                    image: snapshot.spec.image,
                    origin: line.get(1).map(|ancestor| ancestor.id),
                    line,
                })
            }
            (_, Err(missing)) if text.contains('@') => Err(missing.into()),
            (Err(missing), _) => Err(missing.into()),
        }
    }

    /// The time of the newest snapshot or image that both sides come from.
    fn parted(&self, other: &Self, state: &State) -> Millis {
        let common = self
            .line
            .iter()
            .find(|ancestor| other.line.iter().any(|theirs| theirs.id == ancestor.id));
        let image = state
            .images
            .get(&self.image)
            .filter(|image| image.id == other.image);
        common
            .map(|ancestor| ancestor.created_at)
            .or(image.map(|image| image.created_at))
            .unwrap_or_default()
    }
}

impl HistoryService for HistoryApi {
    async fn get_history(&self, request: Request<GetHistoryRequest>) -> Result<History, Status> {
        let (by, deadline) = asked(&request)?;
        audit::about(|| format!("history of {}", request.get_ref().source));
        let state = self.cluster.read(deadline).await?;
        let side = Side::find(&state, &by, &request.get_ref().source)?;

        let mut steps = Vec::new();
        for ancestor in side.line {
            let has_vm = ancestor.imported.is_empty() && ancestor.vm.is_seen_by(&state, &by);
            let vm = if has_vm {
                ancestor.vm.name.clone()
            } else {
                String::new()
            };
            steps.push(v1::HistoryStep {
                snapshot: ancestor.id.to_string(),
                vm,
                ..message(HistoryStep::of(ancestor))
            });
            steps.extend(ancestor.imported.iter().cloned().map(message));
        }

        let image = state
            .images
            .get(&side.image)
            .filter(|image| image.ownership.is_seen_by(&by));
        Ok(History {
            steps,
            image: image.map(|image| image.name_for(&by)).unwrap_or_default(),
        })
    }

    async fn diff(&self, request: Request<DiffRequest>) -> Result<Answers<DiffResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let caller = role(&request)
            .cloned()
            .ok_or_else(|| Status::unauthenticated("the caller is unknown"))?;
        let mut request = request.into_inner();
        audit::about(|| format!("{} and {}", request.before, request.after));

        let state = self.cluster.read(deadline).await?;
        let after = Side::find(&state, &by, &request.after)?;
        if request.before.is_empty() {
            let origin = after.origin.ok_or_else(|| {
                invalid(
                    "before",
                    "this machine comes from no snapshot: name both sides",
                )
            })?;
            request.before = format!("@{origin}");
        }
        let before = Side::find(&state, &by, &request.before)?;
        if !request.path.is_empty() && !request.path.starts_with('/') {
            return Err(invalid("path", "must begin with /").into());
        }

        let parted = before.parted(&after, &state) / 1000;
        request.before = before.source;
        request.after = after.source;
        Ok(self.compare(caller, request, parted))
    }
}

impl HistoryApi {
    /// Starts a comparison with the rights of `caller`. `parted` is [`Side::parted`] in seconds.
    fn compare(
        &self,
        caller: PeerRole,
        request: DiffRequest,
        parted: u64,
    ) -> Answers<DiffResponse> {
        let batch = if request.patch { 1 } else { BATCH };
        let (results, differences) = mpsc::channel(batch);
        let comparison = Comparison {
            request,
            parted,
            guest_program: self.settings.guest_program.clone(),
            results,
        };

        let workers = &self.builds.workers;
        let cancel = self.cancel.clone();
        let calls = workers.calls.clone();
        let runtime = workers.runtime.clone();
        // The client's calls cannot move between threads.
        let compared = workers.runtime.spawn_blocking(move || {
            let reach = Reach::within(calls.channel(caller), CALL_TIMEOUT);
            runtime.block_on(cancel.run_until_cancelled(comparison.run(&reach)))
        });

        let end = stream::once(async {
            match compared.await {
                Ok(Some(Ok(()))) => Ok(DiffResponse::default()),
                Ok(Some(Err(failure))) => {
                    Err(ApiError::WorkFailed(failure.message().to_owned()).into())
                }
                Ok(None) | Err(_) => Err(Status::unavailable("the agent is being stopped")),
            }
        });
        let parts = ReceiverStream::new(differences)
            .ready_chunks(batch)
            .map(|differences| Ok(DiffResponse { differences }));
        parts.chain(end).boxed()
    }
}

fn message(step: HistoryStep) -> v1::HistoryStep {
    v1::HistoryStep {
        name: step.name,
        author: step.note.author,
        message: step.note.message,
        created_at: Some(timestamp(step.created_at)),
        added_bytes: step.added_bytes,
        ..Default::default()
    }
}
