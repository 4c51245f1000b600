//! The client side of TLS: which servers it trusts, and which certificate it shows.

use std::sync::Arc;

pub use credentials::tls::for_user;
use credentials::tls::{finish, trusting};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    time_provider::TimeProvider,
};

use super::{ALPN_BULK, own::OwnCertificate, provider, signatures, trusted::TrustedServers};
use crate::{TrustError, authority::fingerprint, token::JoinToken};

/// Configures TLS for calls to other nodes. The node's current certificate and trusted authorities apply to each new
/// connection.
pub fn for_node(
    own: Arc<OwnCertificate>,
    time: Arc<dyn TimeProvider>,
) -> Result<Arc<ClientConfig>, TrustError> {
    let verifier = TrustedServers(Arc::clone(&own.trusted));
    let config = ClientConfig::builder_with_details(provider(), time)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(own);
    Ok(finish(config))
}

/// Configures TLS for a joining node. It shows the token's key, and trusts the authority whose fingerprint is in the
/// token.
pub fn for_joiner(token: &JoinToken) -> Result<Arc<ClientConfig>, TrustError> {
    let verifier = PinnedAuthority {
        fingerprint: token.authority,
    };
    let credentials = token.credentials()?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(vec![credentials.certificate], credentials.key)?;
    Ok(finish(config))
}

/// Configures TLS for a handshake that only finds out whether a server belongs to the cluster of `authority`.
pub fn for_probe(authority: CertificateDer<'static>) -> Result<Arc<ClientConfig>, TrustError> {
    Ok(finish(trusting(vec![authority])?.with_no_client_auth()))
}

/// Returns the same settings for connections that [carry much data](super::accept::Connection::is_bulk).
pub fn for_bulk(config: &ClientConfig) -> Arc<ClientConfig> {
    let mut config = config.clone();
    config.alpn_protocols.insert(0, ALPN_BULK.to_vec());
    Arc::new(config)
}

/// Trusts the authority with this fingerprint, whose certificate the server sends along. Also trusts a successor that
/// this authority has signed. Trusts no other.
#[derive(Debug)]
struct PinnedAuthority {
    fingerprint: [u8; 32],
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = intermediates
            .iter()
            .find(|sent| fingerprint(sent) == self.fingerprint)
            .ok_or(Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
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
