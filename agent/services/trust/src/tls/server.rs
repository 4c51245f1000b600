//! The server side of TLS: which client certificates are accepted, and with which role.

use std::{fmt, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::{
        NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    time_provider::TimeProvider,
};
use ulid::Ulid;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::{
    ALPN_BULK, ALPN_HTTP2, node_of_server_name,
    own::OwnCertificate,
    provider, signatures,
    trusted::{Trusted, key_hash},
};
use crate::{
    TrustError,
    authority::{NODE_ROLE, Subject, User, subject_of, user},
    identity::LocalNode,
    replacement::Shown,
};

/// Looks up valid join tokens.
pub trait TokenLookup: fmt::Debug + Send + Sync {
    /// Returns true if a valid token has a public key with this SHA-256. A token is valid until it expires, or until
    /// the node that used it has started. Must not block: it is called during handshakes.
    fn is_valid(&self, key_hash: &[u8; 32]) -> bool;

    /// Returns true if this node may not know the newest tokens yet.
    fn may_be_behind(&self) -> bool {
        false
    }
}

/// Becomes the alert `certificate_unknown`, after which a joining host tries again.
#[derive(Debug, thiserror::Error)]
#[error("this node cannot check the token yet")]
struct Undecided;

/// The role of a connection's peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerRole {
    /// The node with this number.
    Node(u64),
    /// A user with a certificate of the cluster.
    User(User),
    /// The holder of a join token, who can only call `JoinService`.
    Joiner {
        /// SHA-256 of the token's public key.
        key_hash: [u8; 32],
    },
    /// A local user with access to the Unix socket, who counts as an administrator.
    Local,
}

/// The TLS configuration of a server, and the verifier that identifies peers.
#[derive(Debug, Clone)]
pub struct ServerTls {
    pub(super) config: Arc<ServerConfig>,
    pub(super) verifier: Arc<PeerVerifier>,
    pub(super) time: Arc<dyn TimeProvider>,
}

impl ServerTls {
    /// Configures the server of a node: TLS 1.3 and HTTP/2, with client certificates of the cluster or of join tokens.
    pub fn new(
        node: &LocalNode,
        own: Arc<OwnCertificate>,
        tokens: Arc<dyn TokenLookup>,
        time: Arc<dyn TimeProvider>,
    ) -> Result<Self, TrustError> {
        let verifier = Arc::new(PeerVerifier::new(
            node.identity.cluster,
            Arc::clone(&own.trusted),
            tokens,
        ));
        let mut config = ServerConfig::builder_with_details(provider(), Arc::clone(&time))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(own);
        config.alpn_protocols = vec![ALPN_BULK.to_vec(), ALPN_HTTP2.to_vec()];
        // Disable session resumption. A resumed session skips the verifier, so that a used token would stay valid.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Self {
            config: Arc::new(config),
            verifier,
            time,
        })
    }
}

/// Accepts certificates of the trusted authorities, and certificates whose key belongs to a valid join token.
pub(super) struct PeerVerifier {
    cluster: String,
    trusted: Arc<Trusted>,
    tokens: Arc<dyn TokenLookup>,
}

impl fmt::Debug for PeerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerVerifier")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl PeerVerifier {
    fn new(cluster: Ulid, trusted: Arc<Trusted>, tokens: Arc<dyn TokenLookup>) -> Self {
        Self {
            cluster: cluster.to_string(),
            trusted,
            tokens,
        }
    }

    /// Returns the peer's role, and the authority that vouches for its certificate (`None` for a join token). The
    /// handshake checks that the peer owns the key.
    pub(super) fn role(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(PeerRole, Option<Shown>), Error> {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return Err(Error::NoCertificatesPresented);
        };
        // A join token's certificate is self-signed: only its key counts, not its content.
        match self.trusted.verify_client(leaf, intermediates, now) {
            Ok(shown) => Ok((self.member_role(leaf)?, Some(shown))),
            Err(refused) => match key_hash(leaf) {
                Some(key_hash) if self.tokens.is_valid(&key_hash) => {
                    Ok((PeerRole::Joiner { key_hash }, None))
                }
                Some(_) if self.tokens.may_be_behind() && is_self_signed(leaf) => {
                    Err(CertificateError::Other(rustls::OtherError(Arc::new(Undecided))).into())
                }
                _ => Err(refused),
            },
        }
    }

    /// Returns the role in a certificate that a trusted authority signed.
    fn member_role(&self, leaf: &CertificateDer<'_>) -> Result<PeerRole, Error> {
        let (_, leaf) = X509Certificate::from_der(leaf).map_err(|_| not_a_member())?;
        let Subject { cluster, unit, .. } = subject_of(&leaf).ok_or_else(not_a_member)?;
        if cluster != self.cluster {
            return Err(not_a_member());
        }
        if unit == NODE_ROLE {
            return node_id(&leaf).map(PeerRole::Node).ok_or_else(not_a_member);
        }
        user(&leaf).map(PeerRole::User).ok_or_else(not_a_member)
    }
}

fn is_self_signed(leaf: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(leaf).is_ok_and(|(_, leaf)| leaf.issuer() == leaf.subject())
}

fn not_a_member() -> Error {
    Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain: Vec<_> = std::iter::once(end_entity)
            .chain(intermediates)
            .cloned()
            .collect();
        self.role(&chain, now)
            .map(|_| ClientCertVerified::assertion())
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

/// Returns the number in the server name `node-<id>.forkypig` of a node's certificate.
fn node_id(certificate: &X509Certificate<'_>) -> Option<u64> {
    let names = certificate.subject_alternative_name().ok()??;
    names
        .value
        .general_names
        .iter()
        .find_map(|name| match name {
            GeneralName::DNSName(name) => node_of_server_name(name),
            _ => None,
        })
}
