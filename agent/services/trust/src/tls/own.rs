//! The certificate that a node shows as a server and as a client, and the authorities that it trusts. Both can change
//! while the node runs.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    pki_types::CertificateDer,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{provider, trusted::Trusted};
use crate::{
    TrustError,
    authority::{Credentials, fingerprint},
    identity::LocalNode,
    replacement::Known,
};

/// A node's current certificate, for both sides of TLS.
#[derive(Debug)]
pub struct OwnCertificate {
    /// The authorities that the node trusts.
    pub trusted: Arc<Trusted>,
    /// The authority that signed the certificate. It is sent along for joining nodes, which know only its fingerprint.
    authority: RwLock<CertificateDer<'static>>,
    now: RwLock<Arc<CertifiedKey>>,
}

impl OwnCertificate {
    /// Uses the certificate of a loaded node.
    pub fn new(node: &LocalNode) -> Result<Arc<Self>, TrustError> {
        let authority = node.authority.certificate().clone();
        let known = node.replacement.clone();
        let shown = certified(&node.credentials, &authority, known.as_ref())?;
        Ok(Arc::new(Self {
            trusted: Trusted::new(&authority, known)?,
            authority: RwLock::new(authority),
            now: RwLock::new(shown),
        }))
    }

    /// Replaces the certificate with another one of the same authority. Open connections are not affected.
    pub fn set(&self, credentials: &Credentials) -> Result<(), TrustError> {
        let authority = self.authority.read().clone();
        self.set_under(credentials, authority)
    }

    /// Replaces the certificate with one of another authority.
    pub fn set_under(
        &self,
        credentials: &Credentials,
        authority: CertificateDer<'static>,
    ) -> Result<(), TrustError> {
        let shown = certified(credentials, &authority, self.trusted.known().as_ref())?;
        *self.authority.write() = authority;
        *self.now.write() = shown;
        Ok(())
    }

    fn now(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.now.read())
    }
}

/// Builds the certificate chain: the node's certificate and its authority's. After a replacement, the chain also
/// contains the new authority's certificate that the old one signed, for peers that trust only the old one. While join
/// tokens with the old authority's fingerprint are valid, it also contains the old authority's own certificate.
fn certified(
    own: &Credentials,
    authority: &CertificateDer<'static>,
    known: Option<&Known>,
) -> Result<Arc<CertifiedKey>, TrustError> {
    let mut chain = vec![own.certificate.clone()];
    let replacement = known.map(|known| &known.replacement);
    if let Some(replacement) =
        replacement.filter(|one| one.new.fingerprint == fingerprint(authority))
    {
        // Put this before the new authority's own certificate: OpenSSL follows the first one that fits.
        chain.push(CertificateDer::from(replacement.cross.clone()));
        if replacement.is_open() && !replacement.is_compromised {
            chain.push(CertificateDer::from(replacement.old.der.clone()));
        }
    }
    chain.push(authority.clone());
    let certified = CertifiedKey::from_der(chain, own.key.clone_key(), &provider())?;
    Ok(Arc::new(certified))
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(
        &self,
        _authorities: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
