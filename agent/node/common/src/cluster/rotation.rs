//! Keeps a node's certificate valid, and carries out the replacement of the authority on this node. It saves the
//! replacement from the replicated state to disk, fetches the new authority's key from another node, and renews the
//! node's certificate. The leader also decides when the new authority starts to sign: as soon as all nodes that are
//! online have its key.
//!
//! Each step is on disk before it is reported, and can be repeated: a restarted agent continues where it stopped.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use client::failure::chain;
use domain::{
    Command, Fingerprint, NodeId, NodeTrust, Replacement, ReplacementPhase, ReportTrust,
    SignWithNewAuthority, State,
};
use os::{failpoint, ticks::next_tick};
use proto::peer::FetchAuthorityRequest;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use trust::{
    TrustError,
    authority::{Authority, Credentials, expiry_millis, key_hash},
    identity::DataDir,
    renewal,
    replacement::Known,
};

use super::{Cluster, findings::Topic};

/// Interval of checks without changes.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for a report or another node's answer. After that, the next check tries again.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A failed step. The next check tries it again.
#[derive(Debug, thiserror::Error)]
enum StepError {
    /// A file cannot be written, or a certificate cannot be signed.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// This node's clock is wrong: other nodes would not accept the new certificate.
    #[error("the node's certificate is not renewed: {0}; synchronise it (NTP)")]
    WrongClock(String),
    /// No reachable node has the new authority's key.
    #[error(
        "no reachable node has the new authority's key: if this persists, start the replacement again (fpagent \
         authority replace)"
    )]
    KeyUnavailable,
}

struct Rotation {
    data: DataDir,
    cluster: Arc<Cluster>,
    /// The node's own certificate and key.
    own: Credentials,
    /// The replacement as saved on disk.
    saved: Option<Known>,
    /// The last error. A repeated error is logged only once.
    last_error: String,
}

/// Runs until the node stops.
pub async fn run(
    data: DataDir,
    cluster: Arc<Cluster>,
    own: Credentials,
    cancel: CancellationToken,
) {
    let mut rotation = Rotation {
        data,
        cluster: Arc::clone(&cluster),
        own,
        saved: cluster.own.trusted.known(),
        last_error: String::new(),
    };
    loop {
        let state = cluster.state();
        // Cancelling is safe: a step that waits for another node has changed nothing yet.
        tokio::select! {
            () = cancel.cancelled() => return,
            () = rotation.inspect(&state) => {}
        }

        tokio::select! {
            () = cancel.cancelled() => return,
            () = cluster.raft.eventually(|now| now.replacement != state.replacement) => {}
            () = next_tick(PAUSE) => {}
        }
    }
}

impl Rotation {
    async fn inspect(&mut self, state: &State) {
        match self.step(state).await {
            Ok(()) => self.last_error.clear(),
            Err(error) => {
                let message = chain(&error);
                if message != self.last_error {
                    tracing::error!(error = %message, "could not update this node's certificates; trying again");
                }
                self.last_error = message;
            }
        }
        if let Ok(end) = expiry_millis(&self.own.certificate) {
            let what = format!("the certificate of node {}", self.cluster.identity.name);
            // It would have been renewed long before, so the error says what to repair.
            self.cluster.findings.set_expiry(
                Topic::NodeCertificate,
                &what,
                end,
                self.cluster.now(),
                &self.last_error,
            );
        }
        if self.cluster.raft.status().leader == Some(self.cluster.here()) {
            self.start_signing_if_ready(state).await;
        }
    }

    async fn step(&mut self, state: &State) -> Result<(), StepError> {
        self.follow(state)?;
        let own = self.cluster.authority().fingerprint();
        let stored = match self.pending_replacement() {
            Some(_) => self.store_new_authority().await,
            None => Ok(own),
        };
        // Renew the certificate even if the key could not be fetched.
        self.renew()?;
        let holds = match &stored {
            Ok(holds) => *holds,
            Err(_) => own,
        };
        self.report(state, holds).await?;
        stored.map(|_| ())
    }

    /// Returns the current replacement if this node does not sign with its new authority yet.
    fn pending_replacement(&self) -> Option<Arc<Replacement>> {
        let known = self.cluster.own.trusted.known()?;
        let own = self.cluster.authority().fingerprint();
        Some(known.replacement).filter(|one| one.new.fingerprint != own)
    }

    /// Applies the replacement from the replicated state.
    fn follow(&mut self, state: &State) -> Result<(), StepError> {
        let trusted = &self.cluster.own.trusted;
        let Some(now) = Known::of(state) else {
            return Ok(());
        };
        let before = trusted.known();
        // Update the trusted authorities before the disk is written: a full disk must not delay this.
        if is_news(&now, before.as_ref()) {
            let phase = now.replacement.phase;
            trusted.set(self.cluster.authority().certificate(), now.clone())?;
            self.cluster.own.set(&self.own)?;
            if before.is_none_or(|before| before.replacement.phase != phase) {
                tracing::info!(
                    ?phase,
                    "the replacement of the cluster's authority has entered its next phase"
                );
                // Reconnect to all peers. Connections that rely on the old authority are then authenticated again.
                self.cluster.redial();
            }
        }
        if is_news(&now, self.saved.as_ref()) {
            self.data.keep_replacement(&now)?;
            failpoint::reached("authority.noted");
            self.saved = Some(now);
        }
        Ok(())
    }

    /// Stores the new authority on disk. If it already signs, also replaces the old one with it. Returns its
    /// fingerprint.
    async fn store_new_authority(&mut self) -> Result<Fingerprint, StepError> {
        // Wait for the lock, then read the state again. `api::authority` stores its new key in the same place, so
        // another authority may be needed by now.
        let cluster = Arc::clone(&self.cluster);
        let _turn = cluster.replacing.lock().await;
        self.follow(&cluster.state())?;
        let own = self.cluster.authority();
        let Some(replacement) = self.pending_replacement() else {
            return Ok(own.fingerprint());
        };

        let staged = self.data.staged_authority(&own)?;
        let staged = staged.filter(|staged| staged.fingerprint() == replacement.new.fingerprint);
        let new = match staged {
            Some(new) => new,
            None => {
                let new = fetch(&self.cluster, &replacement).await?;
                self.data.stage_authority(&new)?;
                new
            }
        };

        if replacement.phase != ReplacementPhase::Spreading {
            self.data.take_staged_authority()?;
            failpoint::reached("authority.in-place");
            self.cluster.set_authority(new);
        }
        Ok(replacement.new.fingerprint)
    }

    fn renew(&mut self) -> Result<(), StepError> {
        let authority = self.cluster.authority();
        let identity = &self.cluster.identity;
        let clock = &self.cluster.clock;
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(clock.now());
        if !renewal::is_due(&authority, &self.own, now)? {
            return Ok(());
        }
        if let Some(problem) = clock.problem() {
            return Err(StepError::WrongClock(problem));
        }

        let renewed = renewal::renew(&self.data, identity, &authority, &self.own)?;
        failpoint::reached("authority.renewed");
        let certificate = authority.certificate().clone();
        self.cluster.own.set_under(&renewed, certificate)?;
        self.own = renewed;
        self.cluster.redial();
        Ok(())
    }

    /// Reports this node's progress to the cluster, if it changed.
    async fn report(&self, state: &State, holds: Fingerprint) -> Result<(), StepError> {
        let trust = NodeTrust {
            key: key_hash(&self.own.certificate)?,
            authority: self.cluster.authority().fingerprint(),
            holds,
        };
        let node = self.cluster.here();
        let known = state.nodes.get(&node);
        // A node that joins must first be recorded as started.
        let is_news =
            known.is_some_and(|known| known.has_started() && known.trust.as_ref() != Some(&trust));
        if is_news {
            self.propose(ReportTrust { node, trust }.into()).await;
        }
        Ok(())
    }

    /// Lets the new authority sign when all nodes that are online have its key. Offline nodes do not delay this: they
    /// will still trust the others when they return.
    async fn start_signing_if_ready(&self, state: &State) {
        let Some(online) = self.cluster.heartbeats.online() else {
            return;
        };
        if let Some((number, absent)) = ready(state, &online) {
            self.propose(SignWithNewAuthority { number, absent }.into())
                .await;
        }
    }

    async fn propose(&self, command: Command) {
        let deadline = Instant::now() + TIMEOUT;
        if let Err(error) = self.cluster.propose(None, command, deadline).await {
            tracing::debug!(%error, "could not propose a step of the authority's replacement yet");
        }
    }
}

/// Returns true if `now` is a later stage than `known`, or the same stage with other keys, because nodes joined or
/// left.
fn is_news(now: &Known, known: Option<&Known>) -> bool {
    now.is_newer(known)
        || known.is_some_and(|known| known.replacement == now.replacement && known.keys != now.keys)
}

/// Returns the number of a replacement that can enter its next phase, and the nodes that are offline and lack the new
/// key.
fn ready(state: &State, online: &BTreeSet<NodeId>) -> Option<(u64, Vec<NodeId>)> {
    let replacement = state.replacement.as_ref()?;
    if replacement.phase != ReplacementPhase::Spreading {
        return None;
    }
    let mut absent = Vec::new();
    for node in state.nodes.values().filter(|node| node.has_started()) {
        let holds = node.trust.as_ref().map(|trust| trust.holds);
        if holds == Some(replacement.new.fingerprint) {
            continue;
        }
        if online.contains(&node.id) {
            return None;
        }
        absent.push(node.id);
    }
    Some((replacement.number, absent))
}

/// Fetches the new authority's key from the other nodes, one after the other.
async fn fetch(cluster: &Cluster, replacement: &Replacement) -> Result<Authority, StepError> {
    let new = &replacement.new;
    for other in cluster.peers.others(cluster.here()) {
        let Ok(mut client) = cluster.peers.client(other).await else {
            continue;
        };
        let request = FetchAuthorityRequest {
            fingerprint: new.fingerprint.to_vec().into(),
        };
        let answer = match timeout(TIMEOUT, client.fetch_authority(request)).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) => {
                tracing::debug!(other, %status, "a node did not send the new authority's key");
                continue;
            }
            Err(_) => continue,
        };
        match Authority::from_der(cluster.identity.cluster, &new.der, &answer.key) {
            Ok(authority) => return Ok(authority),
            Err(error) => {
                tracing::warn!(other, %error, "a node sent a key that does not belong to the new authority")
            }
        }
    }
    Err(StepError::KeyUnavailable)
}

#[cfg(test)]
mod tests {
    use domain::{AuthorityCertificate, Node as Member};

    use super::*;

    fn state(phase: ReplacementPhase, holds: &[Option<u8>]) -> State {
        let certificate = |byte| AuthorityCertificate {
            fingerprint: [byte; 32],
            der: vec![byte],
            expires_at: 9,
        };
        let cluster = |(index, holds): (usize, &Option<u8>)| {
            let id = index as u64 + 1;
            let cluster = Member {
                trust: holds.map(|byte| NodeTrust {
                    key: [0; 32],
                    authority: [1; 32],
                    holds: [byte; 32],
                }),
                ..Member::new(id, &format!("n{id}"), "h:1", 0)
            };
            (id, Arc::new(cluster))
        };
        State {
            nodes: holds.iter().enumerate().map(cluster).collect(),
            replacement: Some(Arc::new(Replacement {
                number: 4,
                phase,
                old: certificate(1),
                new: certificate(2),
                cross: Vec::new(),
                is_compromised: false,
                began_at: 1,
                finished_at: None,
            })),
            ..State::new()
        }
    }

    #[test]
    fn what_is_further_is_news_and_so_are_other_keys() {
        use trust::test_util::replaced;
        let old = Authority::create(ulid::Ulid::from_parts(1, 1)).unwrap();
        let (known, _) = replaced(&old, ReplacementPhase::Spreading, true, &[(1, [1; 32])]);
        assert!(is_news(&known, None));
        assert!(!is_news(&known, Some(&known)));
        let mut grown = known.clone();
        grown.keys.insert(2, [2; 32]);
        assert!(is_news(&grown, Some(&known)) && is_news(&known, Some(&grown)));
        let mut further = known.clone();
        Arc::make_mut(&mut further.replacement).phase = ReplacementPhase::Renewing;
        assert!(is_news(&further, Some(&known)));
        assert!(
            !is_news(&grown, Some(&further)),
            "an earlier phase is not news"
        );
    }

    #[test]
    fn it_goes_on_when_all_that_are_online_have_the_new_one() {
        use ReplacementPhase::{Renewing, Spreading};
        let two = |holds: &[Option<u8>]| ready(&state(Spreading, holds), &[1, 2].into());
        assert_eq!(two(&[Some(2), Some(2)]), Some((4, vec![])));
        assert_eq!(two(&[Some(2), Some(1)]), None);
        assert_eq!(two(&[Some(2), None]), None);
        assert_eq!(two(&[Some(2), Some(2), Some(1)]), Some((4, vec![3])));
        assert_eq!(ready(&state(Renewing, &[Some(2)]), &[1].into()), None);
        assert_eq!(ready(&State::new(), &[1].into()), None);
    }
}
