//! A node's knowledge of the authority's replacement. The replacement is part of the replicated state. A node also
//! keeps it on disk, because it must know whom to trust before its first contact with another node, and sends it to
//! joining nodes.

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use domain::{AuthorityCertificate, Fingerprint, NodeId, Replacement, ReplacementPhase, State};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::{
    ContentError, TrustError,
    authority::{expiry_millis, fingerprint},
    files::{self, Readers},
};

/// The file's name in the folder of certificates.
const FILE: &str = "replacement.json";

/// The state of a replacement, as known to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    pub replacement: Arc<Replacement>,
    /// SHA-256 of the nodes' public keys. Used if the old authority's key is compromised: then its certificates are
    /// valid only for these keys.
    pub keys: BTreeMap<NodeId, [u8; 32]>,
}

/// The validity of a certificate after a replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The certificate is valid.
    Good,
    /// Invalid: its authority was replaced.
    Replaced,
    /// Invalid: its authority's key is compromised, and the certificate does not belong to a known node.
    Compromised,
}

/// What a peer has proved in a TLS handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shown {
    /// The authority that vouches for its certificate.
    pub authority: Fingerprint,
    /// SHA-256 of its public key (SubjectPublicKeyInfo, DER).
    pub key: [u8; 32],
}

impl Known {
    /// Reads the replacement from the replicated state. `None` if there was none.
    pub fn of(state: &State) -> Option<Self> {
        let replacement = state.replacement.clone()?;
        let keys = if replacement.is_compromised && replacement.is_open() {
            keys(state)
        } else {
            BTreeMap::new()
        };
        Some(Self { replacement, keys })
    }

    /// Returns true if this describes a later stage than `than`.
    pub fn is_newer(&self, than: Option<&Self>) -> bool {
        than.is_none_or(|than| self.replacement.is_newer(&than.replacement))
    }

    /// Returns the later one of two.
    pub fn newest(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        match (one, other) {
            (Some(one), other) if one.is_newer(other.as_ref()) => Some(one),
            (one, None) => one,
            (_, other) => other,
        }
    }

    /// Loads the replacement from a folder of certificates. `None` if there was none.
    pub fn load(certs: &Path) -> Result<Option<Self>, TrustError> {
        let path = certs.join(FILE);
        match files::read(&path) {
            Err(TrustError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(None)
            }
            read => Self::read(&read?)
                .map(Some)
                .map_err(|problem| TrustError::Damaged {
                    path,
                    problem: problem.to_string(),
                }),
        }
    }

    /// Saves the replacement in a folder of certificates.
    pub fn save(&self, certs: &Path) -> Result<(), TrustError> {
        let text = self.to_text();
        files::write(&certs.join(FILE), text.as_bytes(), Readers::Owner)
    }

    /// Returns true if `authority` is the old or the new one.
    pub fn names(&self, authority: &Fingerprint) -> bool {
        let replacement = &self.replacement;
        [replacement.old.fingerprint, replacement.new.fingerprint].contains(authority)
    }

    /// Returns whether a certificate is valid. `node` is the number of the node that showed the certificate, `None` for
    /// a user.
    pub fn standing(&self, shown: &Shown, node: Option<NodeId>) -> Standing {
        let replacement = &self.replacement;
        if shown.authority == replacement.new.fingerprint {
            return Standing::Good;
        }
        if shown.authority != replacement.old.fingerprint || !replacement.is_open() {
            return Standing::Replaced;
        }
        if !replacement.is_compromised {
            return Standing::Good;
        }
        match node.and_then(|node| self.keys.get(&node)) {
            Some(key) if *key == shown.key => Standing::Good,
            _ => Standing::Compromised,
        }
    }

    /// Returns the JSON form that is stored.
    #[allow(clippy::expect_used)] // The message states the reason.
    pub fn to_text(&self) -> String {
        let stored = Stored::from(self);
        serde_json::to_string_pretty(&stored)
            .expect("texts and numbers can always be written as JSON")
    }

    /// Parses the JSON form.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn read(text: &[u8]) -> Result<Self, ContentError> {
        let stored: Stored = serde_json::from_slice(text)?;
        stored.check()
    }
}

/// Returns the public key hashes that the nodes have reported.
fn keys(state: &State) -> BTreeMap<NodeId, [u8; 32]> {
    let nodes = state.nodes.values();
    nodes
        .filter_map(|node| Some((node.id, node.trust.as_ref()?.key)))
        .collect()
}

/// The content of `replacement.json`. Certificates and hashes are in base64.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    version: u32,
    number: u64,
    phase: Phase,
    old: String,
    new: String,
    cross: String,
    is_compromised: bool,
    began_at: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    finished_at: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    keys: BTreeMap<NodeId, String>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Phase {
    Spreading,
    Renewing,
    Finished,
}

impl From<&Known> for Stored {
    fn from(known: &Known) -> Self {
        let one = &known.replacement;
        let keys = known.keys.iter();
        Self {
            version: 1,
            number: one.number,
            phase: match one.phase {
                ReplacementPhase::Spreading => Phase::Spreading,
                ReplacementPhase::Renewing => Phase::Renewing,
                ReplacementPhase::Finished => Phase::Finished,
            },
            old: STANDARD.encode(&one.old.der),
            new: STANDARD.encode(&one.new.der),
            cross: STANDARD.encode(&one.cross),
            is_compromised: one.is_compromised,
            began_at: one.began_at,
            finished_at: one.finished_at,
            keys: keys
                .map(|(node, key)| (*node, STANDARD.encode(key)))
                .collect(),
        }
    }
}

impl Stored {
    fn check(self) -> Result<Known, ContentError> {
        if self.version != 1 {
            return Err(ContentError::Version(self.version));
        }

        let replacement = Replacement {
            number: self.number,
            phase: match self.phase {
                Phase::Spreading => ReplacementPhase::Spreading,
                Phase::Renewing => ReplacementPhase::Renewing,
                Phase::Finished => ReplacementPhase::Finished,
            },
            old: certificate(STANDARD.decode(&self.old)?)?,
            new: certificate(STANDARD.decode(&self.new)?)?,
            cross: STANDARD.decode(&self.cross)?,
            is_compromised: self.is_compromised,
            began_at: self.began_at,
            finished_at: self.finished_at,
        };

        let mut keys = BTreeMap::new();
        for (node, text) in self.keys {
            let key = STANDARD.decode(text)?.try_into();
            keys.insert(node, key.map_err(|_| ContentError::KeyHash)?);
        }
        Ok(Known {
            replacement: Arc::new(replacement),
            keys,
        })
    }
}

/// Converts an authority's certificate to the form in the replicated state.
///
/// # Errors
/// `der` is not a valid certificate.
pub fn certificate(der: Vec<u8>) -> Result<AuthorityCertificate, TrustError> {
    let parsed = CertificateDer::from(der.as_slice());
    Ok(AuthorityCertificate {
        fingerprint: fingerprint(&parsed),
        expires_at: expiry_millis(&parsed)?,
        der,
    })
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::{authority::Authority, test_util::replaced};

    #[test]
    fn what_is_kept_is_read_as_it_was() {
        let old = Authority::create(Ulid::from_parts(1, 1)).unwrap();
        for phase in [
            ReplacementPhase::Spreading,
            ReplacementPhase::Renewing,
            ReplacementPhase::Finished,
        ] {
            let (known, _) = replaced(&old, phase, true, &[(3, [9; 32])]);
            let read = Known::read(known.to_text().as_bytes()).unwrap();
            assert_eq!(read, known);
        }
        assert!(Known::read(b"{}").is_err());
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Known::load(folder.path()).unwrap(), None);
        std::fs::write(folder.path().join(FILE), "nonsense").unwrap();
        assert!(Known::load(folder.path()).is_err());
    }

    #[test]
    fn what_counts_follows_from_the_phase() {
        use ReplacementPhase::{Finished, Renewing, Spreading};
        let old = Authority::create(Ulid::from_parts(1, 1)).unwrap();
        let shown = |authority, key: u8| Shown {
            authority,
            key: [key; 32],
        };
        for (phase, is_compromised, known_node, stranger) in [
            (Spreading, false, Standing::Good, Standing::Good),
            (Renewing, false, Standing::Good, Standing::Good),
            (Spreading, true, Standing::Good, Standing::Compromised),
            (Renewing, true, Standing::Good, Standing::Compromised),
            (Finished, false, Standing::Replaced, Standing::Replaced),
            (Finished, true, Standing::Replaced, Standing::Replaced),
        ] {
            let (known, new) = replaced(&old, phase, is_compromised, &[(2, [7; 32])]);
            let of = |key, node| known.standing(&shown(old.fingerprint(), key), node);
            assert_eq!(of(7, Some(2)), known_node, "{phase:?}");
            assert_eq!(of(8, Some(2)), stranger, "another key, {phase:?}");
            assert_eq!(of(7, Some(3)), stranger, "another number, {phase:?}");
            assert_eq!(of(7, None), stranger, "a user, {phase:?}");
            let good = known.standing(&shown(new.fingerprint(), 8), None);
            assert_eq!(good, Standing::Good);
            let other = known.standing(&shown([0; 32], 7), Some(2));
            assert_eq!(other, Standing::Replaced);
        }
    }

    #[test]
    fn the_newer_of_two_is_found() {
        let old = Authority::create(Ulid::from_parts(1, 1)).unwrap();
        let (one, _) = replaced(&old, ReplacementPhase::Spreading, false, &[]);
        let (two, _) = replaced(&old, ReplacementPhase::Finished, false, &[]);
        let newest = |a: &Known, b: &Known| Known::newest(Some(a.clone()), Some(b.clone()));
        assert_eq!(newest(&one, &two), Some(two.clone()));
        assert_eq!(newest(&two, &one), Some(two.clone()));
        assert_eq!(Known::newest(Some(one.clone()), None), Some(one.clone()));
        assert_eq!(Known::newest(None, Some(one.clone())), Some(one));
        assert_eq!(Known::newest(None, None), None);
    }
}
