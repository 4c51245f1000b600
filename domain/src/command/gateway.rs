//! Commands for the HTTP gateway.

use super::fields::ServingChange;
use crate::{ids::CertificateId, layout::layouts, model::Certificate};

/// Records an API key. `RevokeCertificate` revokes it. Answered with `Response::Certificate`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateKey {
    pub id: CertificateId,
    /// Its name, owner, role and lifetime.
    pub record: Certificate,
    /// SHA-256 of the key.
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
    struct SetServing { vm, change }
}
