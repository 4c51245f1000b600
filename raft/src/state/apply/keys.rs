//! API keys. Each has the record of a certificate, so that both expire and are revoked in the same way.

use super::{invalid, membership};
use crate::state::{
    command::Command,
    ids::CertificateId,
    model::{Certificate, Millis, State},
    response::Outcome,
};

pub(super) fn create(
    state: &mut State,
    now: Millis,
    id: CertificateId,
    record: &Certificate,
    hash: [u8; 32],
) -> Outcome {
    if state.key(&hash).is_some() {
        return Err(invalid(
            "sha256",
            "belongs to another key: choose a new key",
        ));
    }
    let issue = Command::IssueCertificate {
        id,
        name: record.name.clone(),
        owner: record.owner.clone(),
        role: record.role,
        expires_at: record.expires_at,
        authority: record.authority,
        replace: false,
    };
    let issued = membership::issue_certificate(state, now, &issue)?;
    state.keys.insert(id, hash);
    Ok(issued)
}

/// Deletes the hashes of keys whose records were deleted.
pub(super) fn forget_expired(state: &mut State) {
    let all = state.keys.keys().copied();
    let gone: Vec<_> = all
        .filter(|id| !state.certificates.contains_key(id))
        .collect();
    for id in gone {
        state.keys.remove(&id);
    }
}

impl State {
    /// Finds an API key by its SHA-256. The key may have expired or been revoked.
    pub fn key(&self, hash: &[u8; 32]) -> Option<CertificateId> {
        let mut all = self.keys.iter();
        all.find_map(|(id, known)| (known == hash).then_some(*id))
    }
}
