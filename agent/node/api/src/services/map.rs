//! Maps that run in the cluster without their client. Any node streams a map's results from any position, because they
//! are in the replicated state.

pub(crate) mod program;

use std::sync::Arc;

use common::host::Host;
use control::operations::{ExpectedChildren, Parent};
use domain::{
    CancelMap, DeleteMap, ForkSource, MapId, MapJob, Millis, ObjectKind, OperationId, Owned as _,
    Published, Rejection, Response as Outcome, StartMap, egress::PolicyChange, names,
};
use prost::Message as _;
use proto::{
    rpc::Answers,
    v1::{
        self, CancelMapRequest, DeleteMapRequest, DeleteMapResponse, GetMapRequest,
        ListMapsRequest, ListMapsResponse, ReadMapRequest, ReadMapResponse, StartMapRequest,
        map_service_server::MapService,
    },
};
use tokio::sync::watch;
use tonic::{Request, Status};
use trust::audit;
use ulid::Ulid;

use super::vm::fork::fork_source;
use crate::{
    calls::{
        call::{asked, request_key, requester, role, unexpected},
        cluster_access::ClusterAccess,
        coordinator::Coordinator,
        disk_space::has_room,
        follow::{Follower, Follows, into_stream, wait_for_change},
        lists::in_parts,
    },
    convert,
    errors::ApiError,
    parts::from_node,
};

/// Default time that a map is kept after its end, milliseconds.
const KEPT_FOR: Millis = 24 * 3_600_000;
/// Size in bytes at which a message is complete.
const ENOUGH: usize = 256 << 10;

from_node! {
    /// Implements `MapService`.
    MapApi {
        cluster: ClusterAccess,
        host: Arc<Host>,
        follower: Follower,
        coordinator: Coordinator,
    }
}

impl MapService for MapApi {
    async fn start_map(&self, request: Request<StartMapRequest>) -> Result<v1::Map, Status> {
        let (by, deadline) = asked(&request)?;
        let asker = role(&request).and_then(requester);
        let request = request.into_inner();
        has_room(&self.host)?;
        let key = request_key(&request, |request| &mut request.request_id);
        let source = fork_source(&self.cluster.state(), &request.source)?;
        let egress =
            crate::calls::vault::policy_change(&self.cluster, request.egress.as_ref(), deadline)
                .await?;

        let name = Some(request.name.clone()).filter(|name| !name.is_empty());
        let kept_for = match request.kept_for_ms {
            0 => KEPT_FOR,
            time => time,
        };
        let mut job = job(request, egress);
        let vault = crate::calls::vault::open_or_create(&self.cluster, deadline).await?;
        program::encrypt(vault.as_ref(), &mut job)?;

        let operation = OperationId::from_ulid(Ulid::generate().0);
        let state = self.cluster.state();
        if !self.cluster.is_repeated(&by, &key)
            && let ForkSource::Vm(vm) = &source
            && let Ok(vm) = names::vm(&state, &by, vm)
        {
            let mode = convert::capture_mode(v1::CaptureMode::Unspecified);
            self.coordinator.prepare(
                vm.node,
                operation,
                Parent::Vm(vm.id),
                ExpectedChildren::default(),
                mode,
            );
        }

        self.cluster.await_heartbeats(deadline).await?;
        let command = StartMap {
            id: MapId(Ulid::generate().0),
            name,
            asker,
            source,
            job,
            operation,
            node: self.cluster.here(),
            candidates: self.cluster.candidates(self.host.room()),
            kept_for,
            expires_at: self.coordinator.expiry(),
        }
        .into();
        let outcome = self.cluster.change(&by, key, command, deadline).await?;
        self.map_message(outcome)
    }

    async fn list_maps(
        &self,
        request: Request<ListMapsRequest>,
    ) -> Result<Answers<ListMapsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let visible = state.maps.values();
        let visible = visible.filter(|map| map.ownership.is_seen_by(&by));
        let visible: Vec<_> = visible.cloned().collect();
        let authority = self.cluster.authority();
        Ok(in_parts(
            visible,
            move |map: &Arc<_>| Some(convert::map(&state, &authority, map)),
            |maps| ListMapsResponse { maps },
        ))
    }

    async fn get_map(&self, request: Request<GetMapRequest>) -> Result<v1::Map, Status> {
        let (by, deadline) = asked(&request)?;
        let name = request.into_inner().map;
        audit::about(|| format!("map {name}"));
        let state = self.cluster.read(deadline).await?;
        let map = names::map(&state, &by, &name).map_err(ApiError::from)?;
        Ok(convert::map(&state, &self.cluster.authority(), map))
    }

    async fn read_map(
        &self,
        request: Request<ReadMapRequest>,
    ) -> Result<Answers<ReadMapResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("map {}", request.map));
        let state = self.cluster.read(deadline).await?;
        let map = names::map(&state, &by, &request.map).map_err(ApiError::from)?;
        let known = map.results.len() as u32;
        if request.position > known {
            let problem = format!("there are only {known} results");
            let field = "position";
            return Err(ApiError::InvalidField { field, problem }.into());
        }

        let reader = Reader {
            cluster: self.cluster.clone(),
            follower: self.follower.clone(),
            published: self.cluster.raft.published(),
            map: map.id,
            name: map.name_for(&by),
            position: request.position,
            only_end: request.only_end,
            is_over: false,
        };
        Ok(into_stream(reader))
    }

    async fn cancel_map(&self, request: Request<CancelMapRequest>) -> Result<v1::Map, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = CancelMap { map: request.map }.into();
        let outcome = self.cluster.change(&by, key, command, deadline).await?;
        self.map_message(outcome)
    }

    async fn delete_map(
        &self,
        request: Request<DeleteMapRequest>,
    ) -> Result<DeleteMapResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = DeleteMap {
            map: request.map,
            force: request.force,
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::DeletedMap(_) => Ok(DeleteMapResponse {}),
            other => Err(unexpected(other).into()),
        }
    }
}

impl MapApi {
    fn map_message(&self, outcome: Outcome) -> Result<v1::Map, Status> {
        let Outcome::Map(id) = outcome else {
            return Err(unexpected(outcome).into());
        };
        let state = self.cluster.state();
        match state.maps.get(&id) {
            Some(map) => Ok(convert::map(&state, &self.cluster.authority(), map)),
            None => Err(gone(&id.to_string())),
        }
    }
}

fn gone(name: &str) -> Status {
    let name = name.to_owned();
    let kind = ObjectKind::Map;
    ApiError::from(Rejection::NotFound { kind, name }).into()
}

fn job(request: StartMapRequest, egress: Option<PolicyChange>) -> MapJob {
    MapJob {
        source: request.source,
        count: request.count,
        inputs: request.inputs.into_iter().map(Vec::from).collect(),
        argv: request.argv.into_iter().map(Vec::from).collect(),
        env: request.env,
        user: request.user,
        limit: Some(request.limit_ms).filter(|limit| *limit > 0),
        retries: request.retries,
        parallel: request.parallel,
        lease_ttl: request.lease_ttl_ms,
        node: request.node,
        spread: request.spread,
        constraints: convert::constraints(request.constraints),
        egress,
        volumes: convert::volume::requests(&request.volumes, request.no_volumes),
        reduce: Some(request.reduce).filter(|line| !line.is_empty()),
    }
}

/// A reader of a map's results.
struct Reader {
    cluster: ClusterAccess,
    follower: Follower,
    published: watch::Receiver<Published>,
    map: MapId,
    name: String,
    /// Number of results that were sent.
    position: u32,
    only_end: bool,
    is_over: bool,
}

impl Follows for Reader {
    type Part = ReadMapResponse;

    async fn next(&mut self) -> Result<Option<ReadMapResponse>, Status> {
        loop {
            if self.is_over {
                return Ok(None);
            }
            if let Some(part) = self.inspect()? {
                return Ok(Some(part));
            }
            wait_for_change(&self.follower, &mut self.published).await?;
        }
    }
}

impl Reader {
    /// Returns the next message, or `None` if there is nothing new.
    fn inspect(&mut self) -> Result<Option<ReadMapResponse>, Status> {
        let state = Arc::clone(&self.published.borrow_and_update().view);
        let map = state.maps.get(&self.map).ok_or_else(|| gone(&self.name))?;

        let mut results = Vec::new();
        let mut bytes = 0;
        if !self.only_end {
            for (place, result) in map.results.range(self.position..) {
                let result = convert::map_result(result);
                bytes += result.encoded_len();
                self.position = place + 1;
                results.push(result);
                if bytes >= ENOUGH {
                    break;
                }
            }
        }

        let is_reported = self.only_end || self.position as usize == map.results.len();
        self.is_over = is_reported && !map.is_running();
        let part = ReadMapResponse {
            results,
            position: self.position,
            ended: self
                .is_over
                .then(|| convert::map(&state, &self.cluster.authority(), map)),
        };
        Ok((self.is_over || !part.results.is_empty()).then_some(part))
    }
}
