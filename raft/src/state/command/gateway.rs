//! Commands for the HTTP gateway.

use crate::state::{
    ids::CertificateId,
    model::{Certificate, Millis},
};

/// A change of what the HTTP gateway accepts and serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GatewayCommand {
    /// Records an API key. `RevokeCertificate` revokes it. Answered with `Response::Certificate`.
    CreateKey {
        /// The key's id.
        id: CertificateId,
        /// Its name, owner, role and lifetime.
        record: Certificate,
        /// SHA-256 of the key.
        hash: [u8; 32],
    },
    /// Changes how a VM is served. Answered with `Response::Vm`.
    SetServing {
        /// The VM.
        vm: String,
        /// The change.
        change: ServingChange,
    },
}

/// A change of how a VM is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServingChange {
    /// Makes a port public.
    Expose(u16),
    /// Requires a key for a port.
    Hide(u16),
    /// Sets the idle time after which the VM sleeps.
    SleepAfter(Option<Millis>),
    /// Lets a sandbox time out after this time.
    Timeout(Millis),
    /// Sets how long a paused sandbox is kept.
    Retention(Option<Millis>),
}
