//! Lets a create, a fork or a resume wait until the cluster has room for it.
//!
//! A request is proposed only when it seems to fit. It can still be refused, because another request was faster or the
//! host knows better. The state remembers that refusal under the request's id, so each further attempt has an id that
//! derives from the previous one. A repeated request follows the same ids to the attempt that succeeded.

use std::time::Duration;

use common::{
    cluster::queue::{Offer, Ticket},
    host::Host,
    metrics,
};
use control::operations::LONGEST_QUEUE;
use domain::{Actor, Candidate, Problem, Rejection, RequestKey, State};
use sha2::{Digest as _, Sha256};
use storage::blobs::hex;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{calls::cluster_access::ClusterAccess, errors::ApiError};

/// Pause after a refused attempt. The next heartbeats bring new figures.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Predicts the result of an attempt, from a state and the nodes that are online.
type Prediction<'a> = dyn Fn(&State, &[Candidate]) -> Result<(), ApiError> + Sync + 'a;

/// The attempts of one request to find room.
pub(crate) struct RoomRequest<'a> {
    cluster: &'a ClusterAccess,
    host: &'a Host,
    pub by: &'a Actor,
    /// The key of the current attempt.
    pub key: RequestKey,
    /// When the call must be answered.
    pub deadline: Instant,
    arrived: Instant,
    /// How long the request may wait. With zero, it has one attempt.
    longest_wait: Duration,
    ticket: Option<Ticket<'a>>,
    offer: Option<Offer>,
}

impl<'a> RoomRequest<'a> {
    pub fn new(
        cluster: &'a ClusterAccess,
        host: &'a Host,
        by: &'a Actor,
        key: RequestKey,
        queue_ms: u64,
        deadline: Instant,
    ) -> Self {
        let arrived = Instant::now();
        Self {
            cluster,
            host,
            by,
            key,
            deadline,
            arrived,
            longest_wait: Duration::from_millis(queue_ms).min(deadline - arrived),
            ticket: None,
            offer: None,
        }
    }

    pub fn may_wait(&self) -> bool {
        !self.longest_wait.is_zero()
    }

    /// Waits until the next attempt should be made. Errors other than a lack of room are left to the attempt.
    /// `memory_bytes` is what the request needs, for the metrics.
    pub async fn wait_for_room(
        &mut self,
        memory_bytes: u64,
        place: &Prediction<'_>,
    ) -> Result<(), ApiError> {
        self.cluster.await_heartbeats(self.deadline).await?;
        if !self.may_wait() || self.cluster.is_repeated(self.by, &self.key) {
            return Ok(());
        }

        let mut shortage = self.shortage(place);
        if shortage.is_some() {
            self.check_can_ever_fit(place)?;
        } else if self.cluster.queue.count() == 0 {
            return Ok(());
        }

        if self.ticket.is_none() {
            self.ticket = self.cluster.queue.join(&self.by.owner, memory_bytes);
        }
        let Some(ticket) = &self.ticket else {
            metrics::left_queue("full", Duration::ZERO);
            return Err(ApiError::QueueFull);
        };

        while let Ok(Some(offer)) =
            timeout_at(self.arrived + self.longest_wait, ticket.next_offer()).await
        {
            shortage = self.shortage(place);
            if shortage.is_none() {
                ticket.mark_served();
                metrics::left_queue("served", self.arrived.elapsed());
                self.offer = Some(offer);
                return Ok(());
            }
        }
        shortage.map_or(Ok(()), |shortage| Err(self.timed_out(&shortage)))
    }

    /// Proposes the current attempt. Then the next request may look for room, because the state shows what is left.
    pub async fn commit(&mut self, command: domain::Command) -> Result<domain::Response, ApiError> {
        let _offer = self.offer.take();
        let response = self
            .cluster
            .change(self.by, self.key.clone(), command, self.deadline)
            .await?;
        self.ticket = None;
        Ok(response)
    }

    /// Prepares another attempt if `error` is a lack of room and the request may still wait.
    /// Otherwise returns the error.
    pub async fn retry_after(&mut self, error: ApiError) -> Result<(), ApiError> {
        self.offer = None;
        let outlasts_overload =
            matches!(error, ApiError::Overloaded(_)) && self.longest_wait > LONGEST_QUEUE;
        if !self.may_wait() || !(is_shortage(&error) || outlasts_overload) {
            return Err(error);
        }

        self.key.id = hex(&Sha256::digest(&self.key.id));
        if self.cluster.is_repeated(self.by, &self.key) {
            return Ok(());
        }

        let next_attempt = Instant::now() + RETRY_PAUSE;
        if next_attempt > self.arrived + self.longest_wait {
            return Err(self.timed_out(&error));
        }
        sleep_until(next_attempt).await;
        Ok(())
    }

    /// Refuses a request that fits neither an empty cluster, nor the hosts that a scaling group could add.
    fn check_can_ever_fit(&self, place: &Prediction<'_>) -> Result<(), ApiError> {
        let state = self.cluster.state();
        let (empty, all_nodes) = state.without_load();
        place(&empty, &all_nodes).or_else(|refusal| match state.scaled_up(self.cluster.now()) {
            Some((grown, nodes)) if place(&grown, &nodes).is_ok() => Ok(()),
            _ => Err(refusal),
        })
    }

    /// Returns why the request does not fit now.
    fn shortage(&self, place: &Prediction<'_>) -> Option<ApiError> {
        place(
            &self.cluster.state(),
            &self.cluster.candidates(self.host.room()),
        )
        .err()
        .filter(is_shortage)
    }

    fn timed_out(&self, shortage: &ApiError) -> ApiError {
        let waited = self.arrived.elapsed();
        metrics::left_queue("timeout", waited);
        ApiError::QueueTimeout {
            waited,
            shortage: shortage.to_string(),
        }
    }
}

/// True if a request failed only because its nodes take nothing now.
pub(crate) fn is_shortage(error: &ApiError) -> bool {
    matches!(
        error,
        ApiError::NoMemory(_)
            | ApiError::DiskFull(_)
            | ApiError::Rejected(
                Rejection::NoCapacity { .. }
                    | Rejection::WrongState {
                        problem: Problem::Cordoned,
                        ..
                    }
            )
    )
}
