//! The cluster as calls use it: changes and reads of the state, and clients for other nodes.
//! Errors are those of the API.

use std::{ops::Deref, sync::Arc, time::Duration};

use common::cluster::{Cluster, heartbeats::OFFLINE_AFTER, peers::PeerClient};
use control::node::Node;
use domain::{
    Actor, Command, NodeId, OperationId, OperationState, Outcome, Problem, Rejection, RequestKey,
    Response, State, Vm, VmId,
};
use domain::{OperationKind, history::split_steps, names};
use proto::peer::AwaitCheckpointsRequest;
use raft::node::{ProposeError, Unavailable};
use sha2::{Digest as _, Sha256};
use storage::blobs::hex;
use tokio::time::{Instant, sleep, timeout_at};
use trust::audit;
use vms::steps::StepQueues;
use vms::{guest::GuestUnreachable, screen::ScreenError};

use super::subjects::subject;
use crate::{errors::ApiError, parts::FromNode};

/// Time limit for the answer of a node that the leader considers offline.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a call still waits for a lost node. In this time, the leader ends the operations that it safely can.
const LOST_MARGIN: Duration = Duration::from_secs(3);
/// How long a change waits for the end of its VM's move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a call checks whether the nodes' heartbeats have arrived.
const HEARTBEAT_POLL: Duration = Duration::from_millis(20);

/// The cluster, with the methods that calls need in addition.
#[derive(Debug, Clone)]
pub struct ClusterAccess {
    cluster: Arc<Cluster>,
    lost_after: Duration,
    steps: Arc<StepQueues>,
}

impl FromNode for ClusterAccess {
    fn from_node(node: &Arc<Node>) -> Self {
        Self {
            cluster: Arc::clone(&node.cluster),
            lost_after: node.settings.lost_after,
            steps: Arc::clone(&node.steps),
        }
    }
}

impl Deref for ClusterAccess {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl ClusterAccess {
    /// Returns a client for calls to `node`.
    pub(crate) async fn client(&self, state: &State, node: NodeId) -> Result<PeerClient, ApiError> {
        self.check_online(state, node).await?;
        self.peers
            .client(node)
            .await
            .map_err(|error| offline(state, node, error.to_string()))
    }

    /// Returns a client for streaming calls to the node of a VM.
    pub(crate) async fn stream_client(&self, found: &Found) -> Result<PeerClient, ApiError> {
        self.stream_client_of(found.node).await
    }

    pub(crate) async fn stream_client_of(&self, node: NodeId) -> Result<PeerClient, ApiError> {
        let state = self.state();
        self.check_online(&state, node).await?;
        self.peers
            .stream_client(node)
            .map_err(|error| offline(&state, node, error.to_string()))
    }

    /// Returns an error at once if a node is offline, so that the caller does not wait for a timeout.
    async fn check_online(&self, state: &State, node: NodeId) -> Result<(), ApiError> {
        let online = self.heartbeats.online();
        // The leader learns of a new agent within a second. The agent itself may answer earlier.
        if online.is_some_and(|online| !online.contains(&node))
            && !self.peers.is_there(node, PROBE_TIMEOUT).await
        {
            return Err(offline(state, node, "its agent does not answer".to_owned()));
        }
        Ok(())
    }

    /// Proposes `command` on behalf of `by`, and waits until it is applied. A repeated request with the same key
    /// returns the first answer.
    ///
    /// Users do not know when a drain moves their VM, or when it gets a checkpoint or a scheduled snapshot. So a change
    /// that one of these prevents is proposed again afterwards.
    pub(crate) async fn change(
        &self,
        by: &Actor,
        mut key: RequestKey,
        command: Command,
        deadline: Instant,
    ) -> Result<Response, ApiError> {
        audit::about(|| subject(by, &command));
        if let Some(snapshot) = command.snapshot_name() {
            self.settle_name(by, snapshot, deadline).await?;
        }

        if let Command::CreateSnapshot(create) = &command {
            self.settle_running_steps(by, &create.vm, deadline).await?;
        }

        let moved_by = deadline.min(Instant::now() + MOVE_TIMEOUT);
        loop {
            let outcome = self
                .propose_for(by, Some(key.clone()), command.clone(), deadline)
                .await?;
            let Some(id) =
                blocking_operation(&outcome).filter(|id| !self.is_second_move(&command, *id))
            else {
                return Ok(outcome?);
            };

            let ended = self.wait_for(moved_by, |state| {
                let found = state.operations.get(&id);
                found
                    .is_none_or(|found| found.state != OperationState::Open)
                    .then_some(())
            });
            if ended.await.is_none() {
                return Ok(outcome?);
            }
            key.id = next_request_id(&key.id);
        }
    }

    fn is_second_move(&self, command: &Command, blocking: OperationId) -> bool {
        let state = self.state();
        let blocking = state.operations.get(&blocking);
        matches!(command, Command::MoveVm(_))
            && blocking.is_some_and(|one| one.kind == OperationKind::Move)
    }

    /// Waits for the checkpoints of all steps of a VM that have ended. Returns the VM's boot as its node knows it, or 0.
    pub(crate) async fn await_checkpoints(&self, vm: VmId) -> u64 {
        let node = self.state().vms.get(&vm).map(|vm| vm.node);
        let request = AwaitCheckpointsRequest { vm: vm.to_string() };

        // A node that does not answer has lost its queue. What it has begun is in the state.
        let mut boot = 0;
        if let Some(node) = node.filter(|node| *node != self.here())
            && let Ok(mut client) = self.stream_client_of(node).await
            && let Ok(answer) = client.await_checkpoints(request).await
        {
            boot = answer.into_inner().boot;
        }
        boot.max(self.await_own_checkpoints(vm).await)
    }

    /// Like [`Self::await_checkpoints`], without asking another node.
    pub(crate) async fn await_own_checkpoints(&self, vm: VmId) -> u64 {
        self.steps.wait(vm).await;

        let open = |state: &State| state.open_checkpoint(state.vms.get(&vm)?);
        if let Some(operation) = open(&self.state()) {
            let mut published = self.raft.published();
            drop(
                published
                    .wait_for(|now| open(&now.view) != Some(operation))
                    .await,
            );
        }
        self.state().vms.get(&vm).map_or(0, |vm| vm.boot)
    }

    /// Like [`Self::read`]. If `source` is a VM, the state has all of its steps that have ended.
    pub(crate) async fn read_history(
        &self,
        by: &Actor,
        source: &str,
        deadline: Instant,
    ) -> Result<Arc<State>, ApiError> {
        let state = self.read(deadline).await?;
        let name = split_steps(source).map_or(source, |(name, _)| name);
        let vm = match names::vm(&state, by, name.trim_start_matches('@')) {
            Ok(vm) if vm.spec.checkpoints.is_on() => vm,
            _ => return Ok(state),
        };

        timeout_at(deadline, self.await_checkpoints(vm.id))
            .await
            .map_err(|_| ApiError::Pending {
                what: format!("the latest checkpoint of {}", vm.name),
                operation: None,
            })?;
        self.read(deadline).await
    }

    /// If `snapshot` is `VM~N`, waits until this node counts from the VM's last step.
    pub(crate) async fn settle_name(
        &self,
        by: &Actor,
        snapshot: &str,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        if split_steps(snapshot).is_some() {
            Box::pin(self.read_history(by, snapshot, deadline)).await?;
        }
        Ok(())
    }

    /// Waits until the steps of a VM that have ended no longer count as running, which a snapshot would record.
    async fn settle_running_steps(
        &self,
        by: &Actor,
        vm: &str,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        if names::vm(&self.state(), by, vm).is_ok_and(|vm| vm.spec.checkpoints.is_on()) {
            Box::pin(self.read_history(by, vm, deadline)).await?;
        }
        Ok(())
    }

    /// The outcome that this node knows of a request's last attempt.
    pub(crate) fn known_outcome(&self, by: &Actor, key: &RequestKey) -> Option<Outcome> {
        let state = self.state();
        let mut id = key.id.clone();
        loop {
            let outcome = &state.requests.get(&by.owner, &id)?.outcome;
            if blocking_operation(outcome).is_none() {
                return Some(outcome.clone());
            }
            id = next_request_id(&id);
        }
    }

    /// Returns a node for which `is_awaited` is true, once that node counts as lost.
    pub(crate) async fn lost_node(&self, is_awaited: impl Fn(&State, NodeId) -> bool) -> NodeId {
        let mut last_hope = Instant::now();
        loop {
            sleep(OFFLINE_AFTER / 3).await;
            let state = self.state();
            let mut nodes = state.nodes.keys().copied();
            let lost = nodes.find(|node| {
                self.heartbeats.is_offline_for(*node, self.lost_after) && is_awaited(&state, *node)
            });

            match lost {
                Some(node) if last_hope.elapsed() >= LOST_MARGIN => return node,
                Some(_) => {}
                None => last_hope = Instant::now(),
            }
        }
    }

    /// Waits for the `effect` of a committed change. Fails if a node for which `is_awaited` is true is lost.
    pub(crate) async fn unless_lost<T>(
        &self,
        effect: impl Future<Output = T>,
        is_awaited: impl Fn(&State, NodeId) -> bool,
    ) -> Result<T, ApiError> {
        let node = tokio::select! {
            biased;
            outcome = effect => return Ok(outcome),
            node = self.lost_node(is_awaited) => node,
        };

        let state = self.state();
        let problem = format!(
            "it has not answered for over {} s. The request may still take effect when the node returns; if its host is \
             gone, use `fpagent node rm --force {}`",
            self.lost_after.as_secs(),
            state.node_name(node)
        );
        Err(offline(&state, node, problem))
    }

    /// Like [`Self::change`], for a command that is safe to repeat without a request id.
    pub(crate) async fn change_repeatable(
        &self,
        by: &Actor,
        command: Command,
        deadline: Instant,
    ) -> Result<Response, ApiError> {
        audit::about(|| subject(by, &command));
        Ok(self.propose_for(by, None, command, deadline).await??)
    }

    /// Applies a command to a copy of the state.
    /// This refuses a taken name or an exceeded quota before any data is copied.
    pub(crate) fn try_out(
        &self,
        by: &Actor,
        request: Option<RequestKey>,
        command: Command,
    ) -> Result<Response, ApiError> {
        self.try_out_on(&self.state(), by, request, command)
    }

    /// Like [`Self::try_out`], with another state than the current one.
    pub(crate) fn try_out_on(
        &self,
        state: &State,
        by: &Actor,
        request: Option<RequestKey>,
        command: Command,
    ) -> Result<Response, ApiError> {
        let trial = domain::Proposal {
            request,
            by: by.clone(),
            now: self.now(),
            command,
        };
        Ok(domain::apply(&mut state.clone(), &trial)?)
    }

    /// Returns true if this node knows that the request was already carried out. Then there is nothing to prepare.
    pub(crate) fn is_repeated(&self, by: &Actor, key: &RequestKey) -> bool {
        let state = self.state();
        state.requests.get(&by.owner, &key.id).is_some()
    }

    /// Returns a state that is at least as new as the start of this call.
    pub(crate) async fn read(&self, deadline: Instant) -> Result<Arc<State>, ApiError> {
        self.raft.read_barrier(deadline).await?;
        Ok(self.state())
    }

    /// Waits until this node knows which nodes are online. Call it before placing anything: after a long election, healthy
    /// nodes seem offline for a moment, and the state would remember the refusal under the request's id.
    pub(crate) async fn await_heartbeats(&self, deadline: Instant) -> Result<(), ApiError> {
        let is_settled = || {
            self.heartbeats
                .is_settled(self.state().nodes.keys().copied())
        };
        if is_settled() {
            return Ok(());
        }

        // Without a leader, fail as the change itself would.
        let barrier = self.raft.read_barrier(deadline).await;
        barrier.map_err(|error| ProposeError::Consensus(error.into()))?;

        let deadline = deadline.min(Instant::now() + OFFLINE_AFTER);
        while !is_settled() && Instant::now() < deadline {
            sleep(HEARTBEAT_POLL).await;
        }

        // This node has lost the leader again. Another node may still reach it, so the client should retry.
        if self.heartbeats.online().is_none() {
            return Err(ProposeError::Consensus(Unavailable::NoLeader.into()).into());
        }
        Ok(())
    }
}

/// The move or the capture because of which a command was refused.
fn blocking_operation(outcome: &Outcome) -> Option<OperationId> {
    match outcome {
        Err(Rejection::WrongState {
            problem:
                Problem::BeingMoved { operation }
                | Problem::BeingCheckpointed { operation }
                | Problem::BeingCaptured { operation },
            ..
        }) => Some(*operation),
        _ => None,
    }
}

/// The state remembers a refusal, so the next attempt needs another id. A repeated request derives the same one.
pub(crate) fn next_request_id(id: &str) -> String {
    hex(&Sha256::digest(format!("{id} after a move")))
}

/// Returns the test of [`ClusterAccess::unless_lost`] for a call that waits for the node of `vm`.
pub(crate) fn node_of(vm: VmId) -> impl Fn(&State, NodeId) -> bool {
    move |state, node| state.vms.get(&vm).is_some_and(|vm| vm.node == node)
}

fn offline(state: &State, node: NodeId, problem: String) -> ApiError {
    ApiError::NodeOffline {
        node: state.node_name(node),
        problem,
    }
}

/// The VM that a call is about.
#[derive(Debug, Clone)]
pub(crate) struct Found {
    pub vm: VmId,
    /// The VM's name.
    pub name: String,
    /// The VM's node.
    pub node: NodeId,
}

impl Found {
    pub fn of(vm: &Vm) -> Self {
        Self {
            vm: vm.id,
            name: vm.name.clone(),
            node: vm.node,
        }
    }

    pub fn screen_failed(&self, problem: ScreenError) -> ApiError {
        ApiError::Screen {
            vm: self.name.clone(),
            problem,
        }
    }

    /// Builds the error for a guest's agent that cannot be reached.
    pub fn unheard(&self, problem: GuestUnreachable) -> ApiError {
        ApiError::Guest {
            vm: self.name.clone(),
            problem,
        }
    }
}
