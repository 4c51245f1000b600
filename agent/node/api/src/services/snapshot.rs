//! Snapshots: creates, lists, names, copies, preloads and deletes them.

pub(crate) mod saving;

use std::sync::Arc;

use common::host::Host;
use control::operations::{ExpectedChildren, Parent};
use domain::{
    Actor, Candidate, CreateSnapshot, DeleteSnapshot, Note, ObjectId, OperationId,
    ReplicateSnapshot, Response as Outcome, SnapshotId, SnapshotSpace, TagSnapshot, WarmSnapshot,
    names,
};
use proto::{
    rpc::Answers,
    v1::{
        CreateSnapshotRequest, DeleteSnapshotRequest, DeleteSnapshotResponse, GetSnapshotRequest,
        ListSnapshotsRequest, ListSnapshotsResponse, ReplicateSnapshotRequest, Snapshot,
        SnapshotState, TagSnapshotRequest, WarmSnapshotRequest,
        snapshot_service_server::SnapshotService,
    },
};
use tokio::time::Instant;
use tonic::{Request, Status};
use trust::audit;
use ulid::Ulid;

use self::saving::{Saved, Saver, not_found};
use super::{
    lease::lifetime,
    vm::{observe::Observer, wake::Waker},
};
use crate::{
    calls::{
        call::{asked, author, for_owner, request_key, unexpected},
        cluster_access::ClusterAccess,
        completion::wait_until_purged,
        coordinator::Coordinator,
        disk_space::has_room,
        lists::in_parts,
        subjects::made,
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

from_node! {
    /// Implements `SnapshotService`.
    SnapshotApi {
        cluster: ClusterAccess,
        host: Arc<Host>,
        observer: Observer,
        coordinator: Coordinator,
        saver: Saver,
        waker: Waker,
    }
}

impl SnapshotService for SnapshotApi {
    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Snapshot, Status> {
        let (by, deadline) = asked(&request)?;
        let author = author(&request);
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        let goal = match (request.wait, request.no_wait) {
            (true, true) => return Err(invalid("noWait", "cannot be combined with wait").into()),
            (true, false) => Some(Saved::AsAsked),
            (false, true) => None,
            (false, false) => (!request.name.is_empty()).then_some(Saved::OnDisk),
        };
        has_room(&self.host)?;
        audit::about(|| made(&by, format!("VM {}", request.vm)));
        self.waker.wake_named(&by, &request.vm, deadline).await?;

        let lifetime = lifetime(&self.cluster, request.keep.as_ref())?;
        let key = request_key(&request, |request| &mut request.request_id);
        let operation = OperationId::from_ulid(Ulid::generate().0);
        let mode = convert::capture_mode(request.mode());
        let state = self.cluster.state();
        if !self.cluster.is_repeated(&by, &key)
            && let Ok(vm) = names::vm(&state, &by, &request.vm)
        {
            self.coordinator.prepare(
                vm.node,
                operation,
                Parent::Vm(vm.id),
                ExpectedChildren::default(),
                mode,
            );
        }

        if request.replicas > 0 {
            self.cluster.await_heartbeats(deadline).await?;
        }

        let name = Some(request.name).filter(|name| !name.is_empty());
        let expires_at = self.coordinator.expiry();
        let command = CreateSnapshot {
            operation,
            vm: request.vm,
            name,
            mode,
            life: lifetime,
            replicas: request.replicas,
            candidates: self.candidates_for(request.replicas),
            expires_at,
            note: Note {
                author,
                message: request.message,
            },
        }
        .into();
        let operation = match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Operation(operation) => operation,
            other => return Err(unexpected(other).into()),
        };

        let ended = self.coordinator.wait_for_end(operation, deadline).await?;
        if let Some(goal) = goal {
            self.saver.wait(ended.snapshot, goal, deadline).await?;
        }
        self.snapshot_message(&by, ended.snapshot)
            .map_err(Status::from)
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Answers<ListSnapshotsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let visible = state.snapshots.values();
        let visible = visible.filter(|snapshot| snapshot.ownership.is_seen_by(&by));
        let lists_all = request.get_ref().checkpoints;
        let visible = visible.filter(|snapshot| lists_all || !state.is_unlisted(snapshot));
        let visible: Vec<_> = visible.cloned().collect();
        let space = SnapshotSpace::of(&state, visible.iter().map(|snapshot| &**snapshot));

        Ok(in_parts(
            visible,
            move |snapshot: &Arc<_>| {
                let message = convert::snapshot(&state, &by, &space, snapshot);
                (message.state() != SnapshotState::Capturing).then_some(message)
            },
            |snapshots| ListSnapshotsResponse { snapshots },
        ))
    }

    async fn get_snapshot(&self, request: Request<GetSnapshotRequest>) -> Result<Snapshot, Status> {
        let (by, deadline) = asked(&request)?;
        let text = request.into_inner().snapshot;
        audit::about(|| format!("snapshot {text}"));
        let state = self.cluster.read_history(&by, &text, deadline).await?;
        let (vm, name) = names::split_snapshot(&state, &text);
        let id = names::snapshot_of(&state, &by, name, vm)
            .map_err(ApiError::from)?
            .id;
        Ok(self.snapshot_with_ready(&by, id).await?)
    }

    async fn warm_snapshot(
        &self,
        request: Request<WarmSnapshotRequest>,
    ) -> Result<Snapshot, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let (vm, name) = names::split_snapshot(&self.cluster.state(), &request.snapshot);
        let command = WarmSnapshot {
            snapshot: name.to_owned(),
            vm: vm.map(str::to_owned),
            count: request.count,
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Snapshot(id) => Ok(self.snapshot_with_ready(&by, id).await?),
            other => Err(unexpected(other).into()),
        }
    }

    async fn replicate_snapshot(
        &self,
        request: Request<ReplicateSnapshotRequest>,
    ) -> Result<Snapshot, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        if request.all_nodes && request.replicas > 0 {
            return Err(invalid(
                "replicas",
                "cannot be combined with allNodes: leave out one of them",
            )
            .into());
        }

        let (vm, name) = names::split_snapshot(&self.cluster.state(), &request.snapshot);
        self.cluster.await_heartbeats(deadline).await?;
        let command = ReplicateSnapshot {
            snapshot: name.to_owned(),
            vm: vm.map(str::to_owned),
            replicas: request.replicas,
            is_everywhere: request.all_nodes,
            candidates: self.cluster.candidates(self.host.room()),
        }
        .into();
        let id = match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Snapshot(id) => id,
            other => return Err(unexpected(other).into()),
        };
        if request.wait {
            self.saver.wait(id, Saved::AsAsked, deadline).await?;
        }
        Ok(self.snapshot_message(&by, id)?)
    }

    async fn tag_snapshot(&self, request: Request<TagSnapshotRequest>) -> Result<Snapshot, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = TagSnapshot {
            snapshot: request.snapshot,
            name: request.name,
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Snapshot(id) => Ok(self.named_snapshot_message(&by, id, deadline).await?),
            other => Err(unexpected(other).into()),
        }
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<DeleteSnapshotResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = DeleteSnapshot {
            snapshot: request.snapshot,
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::DeletedSnapshot(id) => {
                let completed =
                    wait_until_purged(&self.cluster, ObjectId::Snapshot(id), deadline).await;
                Ok(DeleteSnapshotResponse { completed })
            }
            other => Err(unexpected(other).into()),
        }
    }
}

impl SnapshotApi {
    /// Returns the nodes that can take copies. Empty if no copies are requested.
    fn candidates_for(&self, replicas: u32) -> Vec<Candidate> {
        match replicas {
            0 => Vec::new(),
            _ => self.cluster.candidates(self.host.room()),
        }
    }

    /// Returns a snapshot that has got a name, once it is on disk. Builds do not wait for their cache.
    pub(crate) async fn named_snapshot_message(
        &self,
        by: &Actor,
        id: SnapshotId,
        deadline: Instant,
    ) -> Result<Snapshot, ApiError> {
        let state = self.cluster.state();
        if !state
            .snapshots
            .get(&id)
            .is_some_and(|one| one.is_build_cache())
        {
            self.saver.wait(id, Saved::OnDisk, deadline).await?;
        }
        self.snapshot_message(by, id)
    }

    /// Returns a snapshot with the number of its ready forks, as far as its nodes answer.
    async fn snapshot_with_ready(&self, by: &Actor, id: SnapshotId) -> Result<Snapshot, ApiError> {
        let mut message = self.snapshot_message(by, id)?;
        let nodes = self
            .cluster
            .state()
            .snapshots
            .get(&id)
            .map(|snapshot| snapshot.nodes.clone())
            .unwrap_or_default();
        let name = id.to_string();
        message.ready = self
            .observer
            .ask_nodes(nodes, Default::default())
            .await
            .into_iter()
            .flat_map(|answer| answer.pools)
            .filter(|pool| pool.snapshot == name)
            .map(|pool| pool.ready)
            .sum();
        Ok(message)
    }

    fn snapshot_message(&self, by: &Actor, id: SnapshotId) -> Result<Snapshot, ApiError> {
        let state = self.cluster.state();
        let snapshot = state
            .snapshots
            .get(&id)
            .filter(|snapshot| snapshot.ownership.is_seen_by(by))
            .ok_or_else(|| not_found(id))?;
        let space = SnapshotSpace::of(&state, [&**snapshot]);
        Ok(convert::snapshot(&state, by, &space, snapshot))
    }
}
