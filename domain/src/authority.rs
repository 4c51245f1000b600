//! The replacement of the cluster's certificate authority, as recorded in the replicated state. The state contains only
//! public certificates, never private keys.

use crate::{layout::layouts, model::Millis};

/// SHA-256 of a certificate in DER form.
pub type Fingerprint = [u8; 32];

/// The certificate of an authority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorityCertificate {
    pub fingerprint: Fingerprint,
    /// The certificate in DER form.
    pub der: Vec<u8>,
    /// Expiry time.
    pub expires_at: Millis,
}

/// Phase of a replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplacementPhase {
    /// The old authority signs. Both are trusted. The new key is distributed to all nodes.
    Spreading,
    /// The new authority signs. Both are trusted. Nodes have their certificates signed again.
    Renewing,
    /// Only the new authority is trusted.
    Finished,
}

/// A replacement of the certificate authority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    /// Sequence number. A replacement that is started over gets a new number.
    pub number: u64,
    /// The current phase.
    pub phase: ReplacementPhase,
    /// The authority that is replaced.
    pub old: AuthorityCertificate,
    pub new: AuthorityCertificate,
    /// A certificate for the new authority's key, signed by the old authority (DER). With it, peers that trust only the
    /// old authority accept certificates signed by the new one.
    pub cross: Vec<u8>,
    /// Whether the old authority's key may have been stolen.
    pub is_compromised: bool,
    /// Start time.
    pub began_at: Millis,
    /// End time.
    pub finished_at: Option<Millis>,
}

impl Replacement {
    /// The authority that currently signs certificates.
    pub fn signing(&self) -> &AuthorityCertificate {
        match self.phase {
            ReplacementPhase::Spreading => &self.old,
            ReplacementPhase::Renewing | ReplacementPhase::Finished => &self.new,
        }
    }

    /// True until the replacement is finished.
    pub fn is_open(&self) -> bool {
        self.phase != ReplacementPhase::Finished
    }

    /// True if `self` is a later state than `than`. Replacements only move forward through their steps.
    pub fn is_newer(&self, than: &Self) -> bool {
        (self.number, self.phase, self.is_compromised)
            > (than.number, than.phase, than.is_compromised)
    }
}

/// A node's report about its certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeTrust {
    /// SHA-256 of the node's public key (SubjectPublicKeyInfo, DER). Stays the same when the certificate is renewed.
    pub key: [u8; 32],
    /// The authority that signed the node's certificate.
    pub authority: Fingerprint,
    /// The newest authority that the node trusts and whose key it has stored on disk.
    pub holds: Fingerprint,
}

layouts! {
    struct AuthorityCertificate { fingerprint, der, expires_at }
    enum ReplacementPhase { 0: Spreading, 1: Renewing, 2: Finished }
    struct Replacement { number, phase, old, new, cross, is_compromised, began_at, finished_at }
    struct NodeTrust { key, authority, holds }
}
