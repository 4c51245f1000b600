//! What the gateway needs from its agent.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::Duration};

use domain::{Millis, NodeId, Published, State, VmId};
use hyper::{Request, Response};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Status, body::Body};

use crate::{
    limits::{RETRY_PAUSE, RETRY_TIMEOUT},
    sandbox::Sandbox,
};

/// Longest wait for the effect of a sandbox's time-out.
const TIMEOUT_EFFECT: Duration = Duration::from_secs(4);

/// The agent in which a gateway runs.
#[async_trait::async_trait]
pub trait Agent: Send + Sync + 'static {
    /// This node's copy of the replicated state.
    fn published(&self) -> watch::Receiver<Published>;
    /// The cluster's time.
    fn now(&self) -> Millis;
    /// True if the leader has missed the heartbeats of a node.
    fn is_offline(&self, node: NodeId) -> bool;

    /// False while the copy of the state may be as old as the agent's last run.
    fn has_caught_up(&self) -> bool;
    /// Waits until the copy of the state has all committed changes.
    async fn catch_up(&self, deadline: Instant) -> Result<(), Status>;
    /// Answers a gRPC request for the [`trust::tls::accept::Peer`] in its extensions.
    async fn call(&self, request: Request<Body>) -> Response<Body>;
    /// The cluster's secrets for tokens, if `state` has any.
    fn token_secrets(&self, state: &State) -> trust::encryption::TokenSecrets;
    /// Gives the cluster a secret for tokens, unless it has one.
    async fn create_token_secret(&self, deadline: Instant) -> Result<(), Status>;
    /// Adds a call of MCP to the cancelled ones, on all nodes that are online.
    async fn cancel_call(&self, call: Vec<u8>);
    /// The calls of MCP that clients have cancelled recently.
    fn cancelled_calls(&self) -> watch::Receiver<VecDeque<Vec<u8>>>;
    /// Reports when the gateway's certificate expires.
    fn note_certificate(&self, expires_at: Millis);
    /// Records a refused request in the audit log.
    fn refused(&self, from: SocketAddr, why: &str);
}

impl dyn Agent {
    /// This node's copy of the state, which may lag behind.
    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.published().borrow().view)
    }

    /// The state with all committed changes.
    pub(crate) async fn latest(&self) -> Result<Arc<State>, Status> {
        retry(|| self.catch_up(Instant::now() + RETRY_TIMEOUT)).await?;
        Ok(self.state())
    }

    /// Searches this node's copy of the state, and the latest state only if that finds nothing.
    pub(crate) async fn find<T>(
        &self,
        search: impl Fn(&State) -> Option<T>,
    ) -> Result<Option<T>, Status> {
        if self.has_caught_up()
            && let Some(found) = search(&self.state())
        {
            return Ok(Some(found));
        }
        Ok(search(&*self.latest().await?))
    }

    /// If a sandbox runs past its time-out, waits briefly until it has ended or is paused. The cluster checks time-outs
    /// only once a second, but clients expect the effect at once.
    pub(crate) async fn await_timeout(&self, vm: VmId) {
        let mut published = self.published();
        let effect = published.wait_for(|now| {
            !Sandbox::of(&now.view, vm).is_some_and(|sandbox| sandbox.is_overdue(self.now()))
        });
        drop(timeout(TIMEOUT_EFFECT, effect).await);
    }

    /// The latest state, after the operations on a VM have ended. Gives up on those that take long, except on a suspension
    /// or a resume: the VM would refuse the request, and the client decides how long it waits.
    pub(crate) async fn settled(&self, vm: VmId) -> Result<Arc<State>, Status> {
        self.latest().await?;
        let mut published = self.published();
        let begun = Instant::now();
        while !self.is_stranded(vm)
            && (begun.elapsed() < RETRY_TIMEOUT || self.is_switching(vm).await?)
        {
            let ended = published.wait_for(|now| !now.view.has_operation(vm));
            if timeout(RETRY_PAUSE, ended).await.is_ok() {
                break;
            }
        }
        Ok(self.state())
    }

    /// True while a node that is online suspends, resumes or resets a VM. Fails without a leader, because this node's copy
    /// of the state would then show the operation for ever.
    async fn is_switching(&self, id: VmId) -> Result<bool, Status> {
        let state = self.latest().await?;
        let node = state.vms.get(&id).map(|vm| vm.node);
        Ok(state.is_switching(id) && node.is_some_and(|node| !self.is_offline(node)))
    }

    /// True if a VM's resume cannot end before its node returns.
    fn is_stranded(&self, id: VmId) -> bool {
        let state = self.state();
        let resuming = state.vms.get(&id).filter(|vm| vm.is_going_back);
        resuming.is_some_and(|vm| self.is_offline(vm.node) && state.awaits_own_node(id))
    }
}

/// Repeats an attempt while there is no leader, or another agent restarts. HTTP clients give up within a second.
pub(crate) async fn retry<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    // The time counts from the first failure, since an attempt may first have waited for room or for a boot.
    let mut outage = None;
    loop {
        match attempt().await {
            Err(status)
                if status.code() == Code::Unavailable
                    && outage.get_or_insert_with(Instant::now).elapsed() < RETRY_TIMEOUT => {}
            outcome => return outcome,
        }
        sleep(RETRY_PAUSE).await;
    }
}
