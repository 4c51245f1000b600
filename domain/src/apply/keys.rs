//! API keys. Each has the record of a certificate, so that both expire and are revoked in the same way.

use super::{fields::invalid, membership};
use crate::{
    command::{CreateKey, IssueCertificate},
    ids::CertificateId,
    model::{Millis, State},
    problem::Problem,
    response::Outcome,
};

pub(super) fn create(state: &mut State, now: Millis, command: &CreateKey) -> Outcome {
    let &CreateKey {
        id,
        ref record,
        hash,
    } = command;
    if state.key(&hash).is_some() {
        return Err(invalid("sha256", Problem::KeyTaken));
    }
    let issue = IssueCertificate {
        id,
        name: record.name.clone(),
        owner: record.owner.clone(),
        role: record.role,
        expires_at: record.expires_at,
        authority: record.authority,
        replace: false,
    };
    let issued = membership::issue_certificate(state, now, &issue)?;
    if let Some(record) = state.certificates.get_mut(&id) {
        record.key_hash = Some(hash);
    }
    Ok(issued)
}

impl State {
    /// Finds an API key by its SHA-256. The key may have expired or been revoked.
    pub fn key(&self, hash: &[u8; 32]) -> Option<CertificateId> {
        let mut all = self.certificates.iter();
        all.find_map(|(id, one)| (one.key_hash.as_ref() == Some(hash)).then_some(*id))
    }
}
