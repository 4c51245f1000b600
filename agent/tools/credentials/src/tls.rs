//! The TLS settings of a user's connections to agents.

use std::{path::Path, sync::Arc};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::{Resumption, WantsClientCert},
    crypto::CryptoProvider,
    pki_types::CertificateDer,
};

use crate::{TrustError, certificate::load_certificates, keys::Credentials};

/// The application protocol of both sides.
pub const ALPN_HTTP2: &[u8] = b"h2";

#[expect(deprecated, reason = "see `rustls` in the workspace's Cargo.toml")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Configures TLS for a user's calls to agents. `folder` contains `ca.pem` (with one or more authorities), `cert.pem`
/// and `key.pem`, as written by `fpagent init`.
pub fn for_user(folder: &Path) -> Result<Arc<ClientConfig>, TrustError> {
    let authorities = load_certificates(&folder.join("ca.pem"))?;
    let own = Credentials::load(&folder.join("cert.pem"), &folder.join("key.pem"))?;
    let config = trusting(authorities)?.with_client_auth_cert(vec![own.certificate], own.key)?;
    Ok(finish(config))
}

/// Begins settings that trust only `authorities`.
pub fn trusting(
    authorities: Vec<CertificateDer<'static>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TrustError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority)?;
    }
    Ok(ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots))
}

/// Adds what all connections to agents have in common.
pub fn finish(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}
