//! The cluster's certificate authority and its replacement.

use std::{sync::Arc, time::Duration};

use common::cluster::{Cluster, clock::timestamp, vault};
use domain::{
    AuthorityCertificate, FinishAuthority, ObjectKind, Problem, Rejection, ReplaceAuthority,
    ReplacementPhase, State,
};
use os::failpoint;
use proto::v1::{
    Authority as Message, AuthorityPhase, FinishAuthorityRequest, GetAuthorityRequest,
    NodeAuthority, ReplaceAuthorityRequest,
};
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};
use trust::{
    audit,
    authority::Authority,
    identity::DataDir,
    replacement::{self, Known},
};
use vms::Vms;

use super::certificate::{can_sign, internal};
use crate::{
    calls::{
        call::{asked, deadline, request_key},
        cluster_access::ClusterAccess,
    },
    convert,
    errors::ApiError,
    parts::from_node,
};

/// Interval between two looks at this node's saved replacement.
const SAVED_POLL_INTERVAL: Duration = Duration::from_millis(10);

from_node! {
    /// Shows and replaces the authority.
    Authorities {
        cluster: ClusterAccess,
        vms: Arc<Vms>,
    }
}

impl Authorities {
    pub(crate) async fn authority_of(
        &self,
        request: Request<GetAuthorityRequest>,
    ) -> Result<Message, Status> {
        let deadline = deadline(&request);
        Ok(self.authority(deadline).await?)
    }

    pub(crate) async fn replace(
        &self,
        request: Request<ReplaceAuthorityRequest>,
    ) -> Result<Message, Status> {
        let (by, deadline) = asked(&request)?;
        can_sign(&self.cluster)?;
        let request = request.into_inner();
        let is_compromised = request.compromised;
        let key = request_key(&request, |request| &mut request.request_id);

        // One replacement at a time, and not while `trust::rotation` works: both store a new key in the same place.
        let _turn = self.cluster.replacing.lock().await;
        let mut state = self.cluster.read(deadline).await?;

        // The first sandbox needs a vault for its tokens, and none can be created during a replacement.
        let is_replacing = state.replacement.as_ref().is_some_and(|one| one.is_open());
        if !is_replacing {
            crate::calls::vault::open(&self.cluster, deadline).await?;
            state = self.cluster.state();
        }

        let own = self.cluster.authority();
        let (new, cross) = own.successor().map_err(internal)?;
        let replacement = state.replacement.as_deref();
        let renewing =
            replacement.filter(|replacement| replacement.phase == ReplacementPhase::Renewing);
        let data = DataDir::new(self.vms.engine().layout.root());

        // Otherwise the command is rejected. Do not overwrite the stored key: this node may be about to sign with it.
        let is_signing = replacement
            .is_none_or(|replacement| replacement.signing().fingerprint == own.fingerprint());
        let stages_key = renewing.is_none() && is_signing && !self.cluster.is_repeated(&by, &key);
        // Store the key on disk before the replacement is proposed: other nodes rely on this key from then on.
        if stages_key {
            data.stage_authority(&new).map_err(internal)?;
            failpoint::reached("authority.laid");
        }

        let command = ReplaceAuthority {
            old: stated(own.certificate().to_vec())?,
            new: match renewing {
                Some(renewing) => renewing.new.clone(),
                None => stated(new.certificate().to_vec())?,
            },
            cross: cross.to_vec(),
            vault_key: vault::key_for(&state, &own, &new)
                .map_err(|error| ApiError::Internal(error.to_string()))?,
            is_compromised,
        }
        .into();
        let changed = self.cluster.change(&by, key, command, deadline).await;
        if stages_key && matches!(changed, Err(ApiError::Rejected(_))) {
            data.unstage_authority().map_err(internal)?;
        }
        changed?;

        tracing::info!(is_compromised, "the cluster's authority will be replaced");
        Ok(self.authority(deadline).await?)
    }

    pub(crate) async fn finish(
        &self,
        request: Request<FinishAuthorityRequest>,
    ) -> Result<Message, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let force = request.force;
        audit::about(|| {
            if force {
                "nodes that are not renewed are abandoned".to_owned()
            } else {
                "every node is renewed".to_owned()
            }
        });
        let key = request_key(&request, |request| &mut request.request_id);
        self.cluster
            .change(&by, key, FinishAuthority { force }.into(), deadline)
            .await?;
        self.wait_until_saved(deadline).await?;
        Ok(self.authority(deadline).await?)
    }

    /// Waits until this node's folder `certs` has the current phase. An administrator may copy that folder next, and a
    /// cluster that is restored with an earlier phase would trust the old authority.
    async fn wait_until_saved(&self, deadline: Instant) -> Result<(), ApiError> {
        let Some(current) = Known::of(&*self.cluster.read(deadline).await?) else {
            return Ok(());
        };

        let data = DataDir::new(self.vms.engine().layout.root());
        while current.is_newer(data.replacement().map_err(internal)?.as_ref()) {
            if Instant::now() >= deadline {
                let problem =
                    "the replacement is finished, but not saved here: see this node's log";
                return Err(ApiError::WorkFailed(problem.to_owned()));
            }
            sleep(SAVED_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn authority(&self, deadline: Instant) -> Result<Message, ApiError> {
        let state = self.cluster.read(deadline).await?;
        let own = stated(self.cluster.authority().certificate().to_vec())?;
        let online = self.cluster.heartbeats.online();
        let nodes = state.nodes.values().map(|node| NodeAuthority {
            node: node.name.clone(),
            certificate: hex(node.trust.as_ref().map(|trust| trust.authority)),
            holds: hex(node.trust.as_ref().map(|trust| trust.holds)),
            online: online
                .as_ref()
                .is_some_and(|online| online.contains(&node.id)),
        });
        let mut message = Message {
            signing: Some(convert::authority_certificate(&own)),
            phase: AuthorityPhase::First.into(),
            nodes: nodes.collect(),
            ..Message::default()
        };

        if let Some(replacement) = &state.replacement {
            let phase = match replacement.phase {
                ReplacementPhase::Spreading => AuthorityPhase::Spreading,
                ReplacementPhase::Renewing => AuthorityPhase::Renewing,
                ReplacementPhase::Finished => AuthorityPhase::Finished,
            };
            let (signing, other) = match replacement.phase {
                ReplacementPhase::Spreading => (&replacement.old, &replacement.new),
                ReplacementPhase::Renewing | ReplacementPhase::Finished => {
                    (&replacement.new, &replacement.old)
                }
            };
            message.signing = Some(convert::authority_certificate(signing));
            message.other = Some(convert::authority_certificate(other));
            message.phase = phase.into();
            message.compromised = replacement.is_compromised;
            message.began_at = Some(timestamp(replacement.began_at));
            message.finished_at = replacement.finished_at.map(timestamp);
        }
        Ok(message)
    }
}

fn hex(fingerprint: Option<[u8; 32]>) -> String {
    fingerprint.map_or_else(String::new, |bytes| storage::blobs::hex(&bytes))
}

fn stated(der: Vec<u8>) -> Result<AuthorityCertificate, ApiError> {
    replacement::certificate(der).map_err(|error| ApiError::Internal(error.to_string()))
}

/// Returns an error while this node still signs with an old authority. The node starts to use the new one by itself.
pub(crate) fn check_signs(own: &Authority, known: Option<&Known>) -> Result<(), ApiError> {
    let signing = known.map(|known| known.replacement.signing().fingerprint);
    if signing.is_none_or(|signing| signing == own.fingerprint()) {
        return Ok(());
    }
    Err(ApiError::Rejected(Rejection::WrongState {
        kind: ObjectKind::Authority,
        name: hex(Some(own.fingerprint())).chars().take(16).collect(),
        problem: Problem::text(
            "was replaced, and this node starts to use the new one within seconds: try again",
        ),
    }))
}

/// Returns the latest knowledge of the authority's replacement: from `state`, or from this node's disk if that is
/// newer.
pub fn known(cluster: &Cluster, state: &State) -> Option<Known> {
    let own = cluster.own.trusted.known();
    match (&state.replacement, own) {
        (None, own) => own,
        (Some(replicated), Some(own)) if own.replacement.is_newer(replicated) => Some(own),
        (Some(_), _) => Known::of(state),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_signs_with_the_one_before_is_told_to_wait() {
        use trust::test_util::replaced;
        let old = Authority::create(ulid::Ulid::from_parts(1, 1)).unwrap();
        assert!(check_signs(&old, None).is_ok());
        for (phase, is_old_good) in [
            (ReplacementPhase::Spreading, true),
            (ReplacementPhase::Renewing, false),
            (ReplacementPhase::Finished, false),
        ] {
            let (known, new) = replaced(&old, phase, true, &[]);
            assert_eq!(check_signs(&old, Some(&known)).is_ok(), is_old_good);
            assert_eq!(check_signs(&new, Some(&known)).is_ok(), !is_old_good);
        }
    }
}
