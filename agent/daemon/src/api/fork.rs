//! Requests for forks and captures: notifies the nodes early, proposes the operation, waits for its end, and builds the
//! answer.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use domain::{
    Actor, Candidate, CaptureMode, Constraints, Fork, ForkSource, MAX_CHILDREN, NodeId, ObjectKind,
    Operation, OperationId, Placing, Problem, Rejection, Response, State, Wanted, names,
    places_of_fork,
};
use proto::v1::{ForkRequest, ForkResponse, ForkedVm};
use tokio::{sync::oneshot, time::Instant};
use trust::audit;
use ulid::Ulid;

use super::{
    call::{request_key, unexpected},
    cluster_access::ClusterAccess,
    coordinator::Coordinator,
    disk_space::has_room,
    gateway::serving,
    layer::attach,
    lease::life,
    secrets::{send_ahead, send_to_its_nodes},
    subjects::forked,
    vault::policy_change,
    wake::Waker,
};
use crate::{
    convert,
    errors::ApiError,
    host::Host,
    node::from_node,
    operations::Parent,
    vms::{Vms, secrets},
};

/// Parses `VM`, `VM@SNAPSHOT` or `@SNAPSHOT`.
pub(super) fn fork_source(text: &str) -> Result<ForkSource, ApiError> {
    let snapshot = |snapshot: &str, vm: Option<&str>| ForkSource::Snapshot {
        snapshot: snapshot.to_owned(),
        vm: vm.map(str::to_owned),
    };
    match text.split_once('@') {
        None if text.is_empty() => {
            let problem = "name the source of the fork: VM, VM@SNAPSHOT or @SNAPSHOT".to_owned();
            Err(ApiError::InvalidField {
                field: "source",
                problem,
            })
        }
        None => Ok(ForkSource::Vm(text.to_owned())),
        Some((_, "")) => {
            let problem = "the name of the snapshot is missing after the @".to_owned();
            Err(ApiError::InvalidField {
                field: "source",
                problem,
            })
        }
        Some(("", name)) => Ok(snapshot(name, None)),
        Some((vm, name)) => Ok(snapshot(name, Some(vm))),
    }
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
fn located(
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
            let online = |node: &NodeId| candidates.iter().any(|one| one.node == *node);
            let holder = holders.find(|node| online(node));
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

from_node! {
    /// Handles requests for forks.
    Forker {
        cluster: ClusterAccess,
        host: Arc<Host>,
        vms: Arc<Vms>,
        coordinator: Coordinator,
        waker: Waker,
    }
}

impl Forker {
    /// Forks a VM or snapshot, and waits until all children have started or failed. `by_guest` is true if a guest forks
    /// its own VM.
    pub(super) async fn fork(
        &self,
        by: &Actor,
        mut request: ForkRequest,
        by_guest: bool,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<ForkResponse, ApiError> {
        has_room(&self.host)?;
        let source = fork_source(&request.source)?;
        let life = life(&self.cluster, request.keep.as_ref())?;
        let constraints = convert::constraints(request.constraints.clone());
        let placing = placing(&request, &constraints)?;
        let candidates = self.cluster.candidates(self.host.room());
        audit::about(|| forked(by, &source));
        let attach = attach(
            &self.cluster,
            &request.layers,
            request.devices.as_ref(),
            deadline,
        )
        .await?;
        let egress = policy_change(&self.cluster, request.egress.as_ref(), deadline).await?;
        let serving = serving(
            &self.cluster,
            request.sleep_after_ms,
            request.sandbox.as_ref(),
            request.keep.as_ref(),
            deadline,
        )
        .await?;
        if let ForkSource::Vm(vm) = &source {
            self.waker.wake_named(by, vm, deadline).await?;
        }
        let mode = convert::capture_mode(request.mode());
        // Remove the secrets from the request before its key is computed: nothing that is stored or sent may depend on
        // a secret.
        let given = secrets::take(std::mem::take(&mut request.secrets))?;
        let key = request_key(&request, |request| &mut request.request_id);
        let operation = OperationId::from_ulid(Ulid::new().0);
        let wanted = Wanted {
            by,
            labels: &request.labels,
            constraints: &constraints,
            candidates: &candidates,
            count: request.count,
        };
        let handed = match &given {
            Some(given) => Some(
                send_ahead(
                    &self.cluster,
                    &self.vms,
                    (by, &key),
                    operation,
                    given,
                    deadline,
                    |state| {
                        // If no place is found, use the source's node: the proposal below then fails with the right error,
                        // recorded under the request's id.
                        places_of_fork(state, &source, &placing, &wanted).or_else(|_| {
                            located(state, by, &source, &candidates).map(|(node, _)| vec![node])
                        })
                    },
                )
                .await?,
            ),
            None => None,
        };
        let notified = match self.cluster.is_repeated(by, &key) {
            true => BTreeMap::new(),
            false => self
                .prepare_fork(&source, operation, &placing, &wanted, mode)
                .unwrap_or_default(),
        };
        let command = Fork {
            operation,
            source,
            count: request.count,
            name: Some(request.name).filter(|name| !name.is_empty()),
            mode,
            paused: request.paused,
            labels: request.labels,
            settings: request.settings,
            by_guest,
            has_secrets: given.is_some(),
            attach,
            placing,
            constraints,
            candidates,
            life,
            expires_at: self.coordinator.expiry(),
            serving,
            egress,
        }
        .into();
        let id = match self.cluster.change(by, key, command, deadline).await? {
            Response::Operation(id) => id,
            other => return Err(unexpected(other)),
        };
        // The time at which this node knew of the committed operation. Nodes that were not notified early learned of it
        // at about the same time.
        let committed = arrived.elapsed();
        if let (Some(given), Some(handed)) = (&given, handed) {
            let handed = handed.filter(|_| id == operation).unwrap_or_default();
            send_to_its_nodes(&self.cluster, &self.vms, id, &handed, given, deadline).await?;
        }
        let ended = self.coordinator.wait_for_end(id, deadline).await?;
        // The time at which each node knew of the operation. The times that a node reports count from there.
        let mut ahead = BTreeMap::new();
        for (node, notified) in notified {
            if let Ok(at) = notified.await {
                ahead.insert(node, (at - arrived).min(committed));
            }
        }
        let ahead = |node| ahead.get(&node).copied().unwrap_or(committed);
        Ok(self.fork_message(by, &ended, ahead))
    }

    /// Notifies the source's node and the children's nodes early, so that they can start preparations before the fork
    /// is committed. This is only an optimisation: `None` means that this node does not know the places. Returns, for
    /// each node, a receiver for the time at which the node was notified.
    fn prepare_fork(
        &self,
        source: &ForkSource,
        operation: OperationId,
        placing: &Placing,
        wanted: &Wanted<'_>,
        mode: CaptureMode,
    ) -> Option<BTreeMap<NodeId, oneshot::Receiver<Instant>>> {
        let state = self.cluster.state();
        let (node, found) = located(&state, wanted.by, source, wanted.candidates).ok()?;
        if !(1..=MAX_CHILDREN).contains(&wanted.count) {
            return None;
        }
        let places = places_of_fork(&state, source, placing, wanted).ok()?;
        let mut children = BTreeMap::from([(node, Vec::new())]);
        for (number, place) in (0..).zip(places) {
            children.entry(place).or_default().push(number);
        }
        let notified = children.into_iter().map(|(node, children)| {
            let notified = self
                .coordinator
                .prepare(node, operation, found, children, mode);
            (node, notified)
        });
        Some(notified.collect())
    }

    /// Builds the answer to a fork request. `ahead` returns how long after the request a node learned of the operation.
    fn fork_message(
        &self,
        by: &Actor,
        operation: &Operation,
        ahead: impl Fn(NodeId) -> Duration,
    ) -> ForkResponse {
        let state = self.cluster.state();
        let children =
            (0..operation.count).map(|number| child_message(&state, by, operation, number, &ahead));
        let snapshot = state.snapshots.get(&operation.snapshot);
        let report = snapshot
            .and_then(|snapshot| Some(&snapshot.content.as_ref()?.report))
            .filter(|_| operation.vm.is_some());
        ForkResponse {
            operation: operation.id.to_string(),
            snapshot: operation.snapshot.to_string(),
            pause_ms: report.map_or(0.0, |report| convert::ms(report.pause_us)),
            children: children.collect(),
            capture: report.map(convert::report_message),
        }
    }
}

/// Builds the result of one child. `ahead` returns how long after the request a node learned of the operation.
pub(super) fn child_message(
    state: &State,
    by: &Actor,
    operation: &Operation,
    number: u32,
    ahead: &impl Fn(NodeId) -> Duration,
) -> ForkedVm {
    let id = operation.id.child(number);
    let result = operation.results.get(&number);
    let error = result.map_or_else(
        || "it was deleted".to_owned(),
        |result| result.error.clone(),
    );
    let node = state.node_of_child(operation, number);
    let since_arrival = |us: u64| convert::ms(us) + ahead(node).as_secs_f64() * 1e3;
    let (running_ms, ready_ms) = match result {
        Some(result) if result.error.is_empty() => {
            let ready = match result.ready_us {
                // The guest did not report when it had taken its new identity.
                0 => result.running_us,
                ready => ready,
            };
            (since_arrival(result.running_us), since_arrival(ready))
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
        error,
        failed_steps: result.map_or_else(Vec::new, |result| result.failed_steps.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_forked_is_read() {
        let source = |text: &str| fork_source(text).ok();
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
