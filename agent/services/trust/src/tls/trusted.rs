//! The authorities that a node trusts: its own, and both the old and the new one during a replacement. They can change
//! while the node runs. The TLS server and the TLS client of a node both use this module.

use std::{fmt, sync::Arc};

use parking_lot::RwLock;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
    time_provider::TimeProvider,
};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{node_of_server_name, provider, signatures};
use crate::{
    TrustError,
    authority::fingerprint,
    replacement::{Known, Shown, Standing},
};

/// A trusted authority, with its verifiers for both sides.
struct Anchor {
    fingerprint: [u8; 32],
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
}

impl Anchor {
    fn new(certificate: &CertificateDer<'_>) -> Result<Self, TrustError> {
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone().into_owned())?;
        let roots = Arc::new(roots);

        Ok(Self {
            fingerprint: fingerprint(certificate),
            clients: WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
                .build()
                .map_err(|error| TrustError::malformed_authority(error.to_string()))?,
            servers: WebPkiServerVerifier::builder_with_provider(roots, provider())
                .build()
                .map_err(|error| TrustError::malformed_authority(error.to_string()))?,
        })
    }
}

struct Anchors {
    known: Option<Known>,
    /// The newest first. Never empty.
    all: Vec<Anchor>,
}

impl Anchors {
    fn new(own: &CertificateDer<'_>, known: Option<Known>) -> Result<Self, TrustError> {
        let mut all = Vec::new();
        if let Some(known) = &known {
            for one in [&known.replacement.new, &known.replacement.old] {
                all.push(Anchor::new(&CertificateDer::from(one.der.as_slice()))?);
            }
        }
        // This node's own certificate may still be signed by this authority.
        if all.iter().all(|one| one.fingerprint != fingerprint(own)) {
            all.push(Anchor::new(own)?);
        }
        Ok(Self { known, all })
    }

    fn standing(&self, shown: &Shown, node: Option<u64>) -> Standing {
        let known = self.known.as_ref();
        known.map_or(Standing::Good, |known| known.standing(shown, node))
    }
}

/// The authorities that a node currently trusts.
pub struct Trusted {
    anchors: RwLock<Arc<Anchors>>,
    second_clock: RwLock<Option<Arc<dyn TimeProvider>>>,
}

impl fmt::Debug for Trusted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trusted")
            .field("known", &self.now().known)
            .finish_non_exhaustive()
    }
}

impl Trusted {
    /// Trusts the node's own authority, and those of a known replacement.
    pub fn new(own: &CertificateDer<'_>, known: Option<Known>) -> Result<Arc<Self>, TrustError> {
        let anchors = Anchors::new(own, known)?;
        Ok(Arc::new(Self {
            anchors: RwLock::new(Arc::new(anchors)),
            second_clock: RwLock::default(),
        }))
    }

    /// Updates the trusted authorities after a change of the replacement.
    pub fn set(&self, own: &CertificateDer<'_>, known: Known) -> Result<(), TrustError> {
        let anchors = Arc::new(Anchors::new(own, Some(known))?);
        *self.anchors.write() = anchors;
        Ok(())
    }

    /// Also accepts certificates that are valid by `clock`, whenever it has a time.
    pub fn set_second_clock(&self, clock: Arc<dyn TimeProvider>) {
        *self.second_clock.write() = Some(clock);
    }

    fn by_either_clock<T>(
        &self,
        now: UnixTime,
        verify: impl Fn(UnixTime) -> Result<T, Error>,
    ) -> Result<T, Error> {
        verify(now).or_else(|refusal| {
            let second = self
                .second_clock
                .read()
                .as_ref()
                .and_then(|clock| clock.current_time());
            second.and_then(|now| verify(now).ok()).ok_or(refusal)
        })
    }

    fn now(&self) -> Arc<Anchors> {
        Arc::clone(&self.anchors.read())
    }

    /// Returns the known replacement.
    pub fn known(&self) -> Option<Known> {
        self.now().known.clone()
    }

    /// Verifies a client's certificate. Returns the authority that vouches for it, and the hash of its key. Clients
    /// with a certificate of a replaced authority are accepted here: each of their calls then fails with an error that
    /// says so.
    ///
    /// # Errors
    /// No trusted authority vouches for the certificate.
    pub fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Shown, Error> {
        let anchors = self.now();
        let authority = first(&anchors.all, |anchor| {
            self.by_either_clock(now, |now| {
                anchor.clients.verify_client_cert(leaf, intermediates, now)
            })
            .map(|_| anchor.fingerprint)
        })?;
        let key = key_hash(leaf).ok_or_else(refused)?;
        Ok(Shown { authority, key })
    }
}

/// Returns the result of the first anchor that accepts the certificate, else the most specific error.
fn first<T>(
    anchors: &[Anchor],
    believes: impl Fn(&Anchor) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut rejection = Error::InvalidCertificate(CertificateError::UnknownIssuer);
    for anchor in anchors {
        match believes(anchor) {
            Ok(found) => return Ok(found),
            Err(Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => {}
            Err(error) => rejection = error,
        }
    }
    Err(rejection)
}

fn refused() -> Error {
    Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
}

/// Returns the SHA-256 of a certificate's public key.
pub(super) fn key_hash(certificate: &CertificateDer<'_>) -> Option<[u8; 32]> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(Sha256::digest(parsed.public_key().raw).into())
}

/// Verifies the servers that a node connects to.
#[derive(Debug)]
pub(super) struct TrustedServers(pub(super) Arc<Trusted>);

impl ServerCertVerifier for TrustedServers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let anchors = self.0.now();
        let node = match server_name {
            ServerName::DnsName(name) => node_of_server_name(name.as_ref()),
            _ => None,
        };
        let key = key_hash(end_entity).ok_or_else(refused)?;
        first(&anchors.all, |anchor| {
            let verified = self.0.by_either_clock(now, |now| {
                anchor.servers.verify_server_cert(
                    end_entity,
                    intermediates,
                    server_name,
                    ocsp_response,
                    now,
                )
            })?;
            let authority = anchor.fingerprint;
            match anchors.standing(&Shown { authority, key }, node) {
                Standing::Good => Ok(verified),
                Standing::Replaced | Standing::Compromised => Err(refused()),
            }
        })
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signatures::tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signatures::tls13(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signatures::schemes()
    }
}
