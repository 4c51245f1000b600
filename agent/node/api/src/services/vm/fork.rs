//! Requests for forks and captures: notifies the nodes early, proposes the operation, waits for its end, and builds the
//! answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::host::Host;
use control::operations::{ExpectedChildren, Parent};
use domain::{
    Actor, Candidate, Constraints, DeleteVm, Fork, ForkSource, MAX_CHILDREN, NodeId, ObjectKind,
    Operation, OperationId, PlacementRequest, Placing, Problem, Rejection, Response, Size, State,
    memory_of_children, names, places_of_boots, places_of_fork,
};
use proto::v1::{ForkRequest, ForkResponse, ForkedVm};
use tokio::{sync::oneshot, time::Instant};
use trust::audit;
use ulid::Ulid;
use vms::secrets::{self, ForkSecrets};

use super::{
    queue::{RoomRequest, is_shortage},
    reachable,
    wake::Waker,
};
use crate::{
    calls::{
        call::{request_key, unexpected},
        cluster_access::ClusterAccess,
        coordinator::Coordinator,
        disk_space::has_room,
        subjects::{forked, with_volumes},
        vault::{self, policy_change},
    },
    convert::{self, steps::Steps},
    errors::{ApiError, failure},
    parts::from_node,
    services::{gateway::serving, lease::lifetime},
};

/// See [`shortlist`].
const OTHER_CANDIDATES: usize = 6;

/// Parses `VM`, `VM~N`, `VM@SNAPSHOT` or `@SNAPSHOT`.
pub(crate) fn fork_source(state: &State, text: &str) -> Result<ForkSource, ApiError> {
    let problem = match text.split_once('@') {
        None if text.is_empty() => "name the source of the fork: VM, VM@SNAPSHOT or @SNAPSHOT",
        Some((_, "")) => "the name of the snapshot is missing after the @",
        None if !text.contains('~') => return Ok(ForkSource::Vm(text.to_owned())),
        _ => {
            let (vm, snapshot) = names::split_snapshot(state, text);
            return Ok(ForkSource::Snapshot {
                snapshot: snapshot.to_owned(),
                vm: vm.map(str::to_owned),
            });
        }
    };

    Err(ApiError::InvalidField {
        field: "source",
        problem: problem.to_owned(),
    })
}

/// Returns where the children of a fork are placed.
fn placing(request: &ForkRequest, constraints: &Constraints) -> Result<Placing, ApiError> {
    match (request.node.as_str(), request.spread) {
        ("", false) if constraints.is_empty() => Ok(Placing::WithSource),
        ("", false) => Ok(Placing::Near),
        ("", true) => Ok(Placing::Spread),
        (node, false) => Ok(Placing::On(node.to_owned())),
        (_, true) => Err(ApiError::InvalidField {
            field: "spread",
            problem: "cannot be combined with a node: leave out one of them".to_owned(),
        }),
    }
}

/// Returns the node and the id of a fork's source. For a snapshot, prefers a node that holds it and is online.
fn locate_source(
    state: &State,
    by: &Actor,
    source: &ForkSource,
    candidates: &[Candidate],
) -> Result<(NodeId, Parent), Rejection> {
    match source {
        ForkSource::Vm(name) => {
            let vm = names::vm(state, by, name)?;
            Ok((vm.node, Parent::Vm(vm.id)))
        }
        ForkSource::Snapshot { snapshot, vm } => {
            let found = names::snapshot_of(state, by, snapshot, vm.as_deref())?;
            let mut holders = found.nodes.iter();
            let holder = holders.find(|node| candidates.iter().any(|online| online.node == **node));
            let node = holder
                .or(found.nodes.first())
                .ok_or_else(|| Rejection::WrongState {
                    kind: ObjectKind::Snapshot,
                    name: snapshot.clone(),
                    problem: Problem::text("is on no node"),
                })?;
            Ok((*node, Parent::Snapshot(found.id)))
        }
    }
}

/// Predicts the node of each child.
fn places(
    state: &State,
    by: &Actor,
    command: &Fork,
    placing: &Placing,
    candidates: &[Candidate],
) -> Result<Vec<NodeId>, Rejection> {
    if !(1..=MAX_CHILDREN).contains(&command.count) {
        return Err(Rejection::InvalidField {
            field: "count".to_owned(),
            problem: Problem::OutOfRange {
                min: 1,
                max: MAX_CHILDREN,
            },
        });
    }

    let demand = PlacementRequest {
        by,
        owner: &by.owner,
        labels: &command.labels,
        constraints: &command.constraints,
        candidates,
        count: command.count,
    };
    if command.boots_disk {
        return places_of_boots(state, &command.source, command.size, placing, &demand);
    }
    places_of_fork(state, &command.source, command.size, placing, &demand)
}

/// True for a snapshot with a holder that no user has chosen. That node may be full.
fn has_second_copy(state: &State, by: &Actor, source: &ForkSource) -> bool {
    let ForkSource::Snapshot { snapshot, vm } = source else {
        return false;
    };

    names::snapshot_of(state, by, snapshot, vm.as_deref())
        .is_ok_and(|found| found.nodes.len() > 1 && state.wants_second_copy(found))
}

/// Returns a placing with which the children fit. Sandboxes leave their source's node if it takes no more.
fn choose_placing(
    state: &State,
    by: &Actor,
    command: &Fork,
    candidates: &[Candidate],
) -> Result<Placing, ApiError> {
    let may_leave = command.placing == Placing::WithSource
        && (command.serving.sandbox.is_some() || has_second_copy(state, by, &command.source));
    match places(state, by, command, &command.placing, candidates).map_err(ApiError::from) {
        Ok(_) => Ok(command.placing.clone()),
        Err(error) if may_leave && is_shortage(&error) => {
            places(state, by, command, &Placing::Near, candidates)?;
            Ok(Placing::Near)
        }
        Err(error) => Err(error),
    }
}

/// Narrows the candidates of a large cluster to those that the fork is likely to use, and a few random others. Every node
/// receives and evaluates this list, so the cost of a complete one would grow with the square of the cluster's size. The
/// others let the leader spread the requests of a burst, which have all made the same prediction.
fn shortlist(state: &State, by: &Actor, command: &Fork) -> Option<Vec<Candidate>> {
    let all = &command.candidates;
    if all.len() <= 2 * OTHER_CANDIDATES {
        return None;
    }

    let mut nodes = BTreeSet::from_iter(places(state, by, command, &command.placing, all).ok()?);
    nodes.insert(locate_source(state, by, &command.source, all).ok()?.0);
    let random = |_| all[(Ulid::generate().random() % all.len() as u128) as usize].node;
    nodes.extend((0..OTHER_CANDIDATES).map(random));

    let few = Vec::from_iter(all.iter().copied().filter(|one| nodes.contains(&one.node)));
    places(state, by, command, &command.placing, &few)
        .is_ok()
        .then_some(few)
}

/// For each node to which a fork was announced, the time at which it received the announcement.
type Announcements = BTreeMap<NodeId, oneshot::Receiver<Instant>>;

/// Who asks for a fork.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    User,
    /// The guest of the source VM.
    Guest,
}

from_node! {
    /// Handles requests for forks.
    Forker {
        cluster: ClusterAccess,
        host: Arc<Host>,
        coordinator: Coordinator,
        waker: Waker,
    }
}

impl Forker {
    /// Forks a VM or snapshot, and waits until all children have started or failed.
    pub(crate) async fn fork(
        &self,
        by: &Actor,
        mut request: ForkRequest,
        requester: Requester,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<ForkResponse, ApiError> {
        let command = self.validate(by, &request, requester, deadline).await?;
        self.cluster
            .settle_name(by, &request.source, deadline)
            .await?;
        if let ForkSource::Vm(vm) = &command.source {
            self.waker.wake_named(by, vm, deadline).await?;
        }

        // Remove the secrets from the request before its key is computed: the key is stored, and would let its
        // readers guess a secret.
        let secrets = secrets::take(std::mem::take(&mut request.secrets))?;
        let key = request_key(&request, |request| &mut request.request_id);

        if !self.cluster.is_repeated(by, &key) {
            reachable::check_fork(&self.cluster, by, &command).await?;
        }

        let mut room = RoomRequest::new(
            &self.cluster,
            &self.host,
            by,
            key,
            request.queue_ms,
            deadline,
        );
        loop {
            let memory_bytes = memory_of_children(&self.cluster.state(), by, &command).unwrap_or(0);
            room.wait_for_room(memory_bytes, &|state, candidates| {
                choose_placing(state, by, &command, candidates).map(drop)
            })
            .await?;

            let mut attempt = self.renew(by, &command, &request)?;
            if let Some(secrets) = &secrets {
                self.add_secrets(by, &mut attempt, secrets, deadline)
                    .await?;
            }
            match self.attempt(&mut room, attempt, arrived).await {
                Ok(response) => return Ok(response),
                Err(error) => room.retry_after(error).await?,
            }
        }
    }

    /// Turns a request into a command, which [`Self::renew`] brings up to date for each attempt.
    async fn validate(
        &self,
        by: &Actor,
        request: &ForkRequest,
        requester: Requester,
        deadline: Instant,
    ) -> Result<Fork, ApiError> {
        has_room(&self.host)?;
        let source = fork_source(&self.cluster.state(), &request.source)?;
        let lifetime = lifetime(&self.cluster, request.keep.as_ref())?;
        let constraints = convert::constraints(request.constraints.clone());
        let placing = placing(request, &constraints)?;
        let mut volumes = convert::volume::requests(&request.volumes, request.no_volumes);
        audit::about(|| with_volumes(forked(by, &source), &volumes));

        volumes.inherits_read_only = request.read_only_volumes && !request.no_volumes;

        let mut attach = convert::attach::request(&request.layers, request.devices.as_ref());
        attach.volumes = volumes;

        let egress = policy_change(&self.cluster, request.egress.as_ref(), deadline).await?;
        let serving = serving(
            request.sleep_after_ms,
            request.sandbox.as_ref(),
            request.keep.as_ref(),
            request.renews_ttl,
        )?;

        if request.checkpoints.is_some() {
            vault::prepare_for_steps(&self.cluster, deadline).await;
        }
        let checkpoints = request.checkpoints.map(|policy| {
            let inherited = self.cluster.state().inherited_checkpoints(by, &source);
            convert::history::limits(policy, inherited)
        });

        Ok(Fork {
            operation: OperationId::from_ulid(Ulid::generate().0),
            source,
            count: request.count,
            name: Some(request.name.clone()).filter(|name| !name.is_empty()),
            mode: convert::capture_mode(request.mode()),
            paused: request.paused,
            labels: request.labels.clone(),
            settings: request.settings.clone(),
            by_guest: requester == Requester::Guest,
            resizes_template: false,
            has_secrets: false,
            secrets: Default::default(),
            checkpoints,
            boots_disk: request.boot_disk,
            size: Size {
                cpus: request.cpus,
                memory_bytes: request.memory_bytes,
            },
            disk_bytes: request.disk_bytes,
            rates: convert::rates::settings(request.rates),
            attach,
            placing,
            constraints,
            candidates: Vec::new(),
            life: lifetime,
            expires_at: self.coordinator.expiry(),
            serving,
            egress,
        })
    }

    /// Returns the command with a new operation id, and with the current time and room.
    fn renew(&self, by: &Actor, command: &Fork, request: &ForkRequest) -> Result<Fork, ApiError> {
        let candidates = self.cluster.candidates(self.host.room());
        // If nothing fits, the proposal fails with the right error, recorded under the request's id.
        let placing = choose_placing(&self.cluster.state(), by, command, &candidates)
            .unwrap_or_else(|_| command.placing.clone());

        let mut renewed = Fork {
            operation: OperationId::from_ulid(Ulid::generate().0),
            life: lifetime(&self.cluster, request.keep.as_ref())?,
            expires_at: self.coordinator.expiry(),
            placing,
            candidates,
            ..command.clone()
        };
        if let Some(few) = shortlist(&self.cluster.state(), by, &renewed) {
            renewed.candidates = few;
        }
        Ok(renewed)
    }

    /// Puts the encrypted secrets into a fork.
    async fn add_secrets(
        &self,
        by: &Actor,
        command: &mut Fork,
        secrets: &Arc<ForkSecrets>,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        command.has_secrets = true;
        let vault = vault::open(&self.cluster, deadline).await?;
        command.secrets = secrets::encrypt(&vault, &by.owner, secrets)
            .map_err(|error| ApiError::Internal(error.to_string()))?;
        Ok(())
    }

    /// Proposes a fork, and waits for its end.
    async fn attempt(
        &self,
        room: &mut RoomRequest<'_>,
        command: Fork,
        arrived: Instant,
    ) -> Result<ForkResponse, ApiError> {
        let RoomRequest { by, deadline, .. } = *room;
        let announcements = self.announce(room, &command).unwrap_or_default();

        let id = match room.commit(command.into()).await? {
            Response::Operation(id) => id,
            other => return Err(unexpected(other)),
        };
        let committed = arrived.elapsed();
        let ended = self.coordinator.wait_for_end(id, deadline).await?;
        if room.may_wait() {
            self.withdraw_if_refused(by, &ended, deadline).await?;
        }

        let delays = NodeDelays::collect(announcements, arrived, committed).await;
        Ok(self.fork_message(by, &ended, |node| delays.of(node)))
    }

    /// If the hosts had no room for any child, deletes the children and returns that error.
    async fn withdraw_if_refused(
        &self,
        by: &Actor,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let mut errors: Vec<_> = operation
            .results
            .values()
            .map(|result| failure::error(&result.error, result.cause))
            .collect();
        if !errors.iter().all(is_shortage) {
            return Ok(());
        }

        for number in 0..operation.count {
            let delete = DeleteVm {
                vm: operation.id.child(number).to_string(),
                force: true,
            };
            let _deleted_or_gone = self
                .cluster
                .propose_for(by, None, delete.into(), deadline)
                .await?;
        }
        errors.pop().map_or(Ok(()), Err)
    }

    /// Notifies the source's node and the children's nodes early, so that they can start preparations before the fork
    /// is committed. This only saves time, so it is left out for a repeated request, for a boot, and if this node
    /// cannot predict the places.
    fn announce(&self, room: &RoomRequest<'_>, command: &Fork) -> Option<Announcements> {
        let by = room.by;
        if command.boots_disk || self.cluster.is_repeated(by, &room.key) {
            return None;
        }

        let state = self.cluster.state();
        let (node, parent) =
            locate_source(&state, by, &command.source, &command.candidates).ok()?;
        let places = places(&state, by, command, &command.placing, &command.candidates).ok()?;
        let mut children = BTreeMap::from([(node, Vec::new())]);
        if let Parent::Snapshot(id) = &parent
            && state.snapshots.get(id)?.nodes.contains(places.first()?)
        {
            children.clear();
        }
        for (number, place) in (0..).zip(places) {
            children.entry(place).or_default().push(number);
        }

        let owner = match parent {
            Parent::Vm(vm) if command.by_guest => &state.vms.get(&vm)?.ownership.owner,
            _ => &by.owner,
        };
        let notified = children.into_iter().map(|(node, numbers)| {
            let children = ExpectedChildren {
                numbers,
                owner: Some(owner.clone()),
            };
            let notified =
                self.coordinator
                    .prepare(node, command.operation, parent, children, command.mode);
            (node, notified)
        });
        Some(notified.collect())
    }

    /// Builds the answer to a fork request. `delay` returns how long after the request a node learned of the operation.
    fn fork_message(
        &self,
        by: &Actor,
        operation: &Operation,
        delay: impl Fn(NodeId) -> Duration,
    ) -> ForkResponse {
        let state = self.cluster.state();
        let children =
            (0..operation.count).map(|number| child_message(&state, by, operation, number, &delay));
        let snapshot = state.snapshots.get(&operation.snapshot);
        let report = if operation.vm.is_some() {
            snapshot.and_then(|snapshot| Some(&snapshot.content.as_ref()?.report))
        } else {
            None
        };

        // All forks of one request have the same volumes and programs.
        let any_fork =
            (0..operation.count).find_map(|number| state.vms.get(&operation.id.child(number)));
        let of_volumes = any_fork
            .into_iter()
            .flat_map(|vm| convert::volume::warnings(&state, vm));
        let mut results = operation.results.values();
        let any_result = results.find(|result| result.error.is_empty());
        let of_guest = any_result
            .into_iter()
            .flat_map(|result| Steps::of(&result.failed_steps).warnings);

        ForkResponse {
            operation: operation.id.to_string(),
            snapshot: operation.snapshot.to_string(),
            pause_ms: report.map_or(0.0, |report| convert::ms(report.pause_us)),
            children: children.collect(),
            capture: report.map(convert::report_message),
            warnings: of_volumes.chain(of_guest).collect(),
        }
    }
}

/// How long after the request each node learned of the operation. The times that a node reports count from there.
struct NodeDelays {
    announced: BTreeMap<NodeId, Duration>,
    committed: Duration,
}

impl NodeDelays {
    async fn collect(announcements: Announcements, arrived: Instant, committed: Duration) -> Self {
        let mut announced = BTreeMap::new();
        for (node, announcement) in announcements {
            if let Ok(received) = announcement.await {
                announced.insert(node, (received - arrived).min(committed));
            }
        }
        Self {
            announced,
            committed,
        }
    }

    fn of(&self, node: NodeId) -> Duration {
        self.announced.get(&node).copied().unwrap_or(self.committed)
    }
}

/// Builds the result of one child. `delay` returns how long after the request a node learned of the operation.
pub(crate) fn child_message(
    state: &State,
    by: &Actor,
    operation: &Operation,
    number: u32,
    delay: &impl Fn(NodeId) -> Duration,
) -> ForkedVm {
    let id = operation.id.child(number);
    let result = operation.results.get(&number);
    let error = result.map_or_else(
        || "it was deleted".to_owned(),
        |result| result.error.clone(),
    );

    let node = state.node_of_child(operation, number);
    let delay_ms = delay(node).as_secs_f64() * 1e3;
    let (running_ms, ready_ms) = match result {
        Some(result) if result.error.is_empty() => {
            let ready = match result.ready_us {
                // The guest did not report when it had taken its new identity.
                0 => result.running_us,
                ready => ready,
            };
            (
                delay_ms + convert::ms(result.running_us),
                delay_ms + convert::ms(ready),
            )
        }
        _ => (0.0, 0.0),
    };

    let vm = state.vms.get(&id);
    ForkedVm {
        id: id.to_string(),
        name: vm.map_or_else(String::new, |vm| vm.name.clone()),
        node: state.node_name(node),
        state: vm
            .map_or(proto::v1::VmState::Unspecified, |vm| {
                convert::vm(state, by, vm, None, true).state()
            })
            .into(),
        running_ms,
        ready_ms,
        error_reason: failure::reason(&error, result.and_then(|result| result.cause)).into(),
        error,
        failed_steps: result.map_or_else(Vec::new, |result| Steps::of(&result.failed_steps).failed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_forked_is_read() {
        let source = |text: &str| fork_source(&State::default(), text).ok();
        assert_eq!(source("web"), Some(ForkSource::Vm("web".into())));
        let snapshot = |name: &str, vm: Option<&str>| {
            Some(ForkSource::Snapshot {
                snapshot: name.into(),
                vm: vm.map(str::to_owned),
            })
        };
        assert_eq!(source("@warm"), snapshot("warm", None));
        assert_eq!(source("web@warm"), snapshot("warm", Some("web")));
        assert_eq!((source(""), source("web@")), (None, None));
    }
}
