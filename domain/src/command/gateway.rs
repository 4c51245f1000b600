//! Commands for the HTTP gateway.

use super::fields::ServingChange;
use crate::{ids::CertificateId, layout::layouts, model::Certificate};

/// Records an API key. `RevokeCertificate` revokes it. Answered with `Response::Certificate`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateKey {
    pub id: CertificateId,
    /// Its name, owner, role, lifetime and session.
    pub record: Certificate,
    /// SHA-256 of the key.
    pub hash: [u8; 32],
}

/// Replaces the key of a sign-in link by a browser's own. Answered with `Response::Certificate`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedeemLink {
    pub id: CertificateId,
    /// SHA-256 of the new key.
    pub hash: [u8; 32],
}

/// Changes how a VM is served. Answered with `Response::Vm`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetServing {
    pub vm: String,
    pub change: ServingChange,
}

layouts! {
    struct CreateKey { id, record, hash }
    struct RedeemLink { id, hash }
    struct SetServing { vm, change }
}
