//! Opens the TLS of hosts that have header rules: the proxy is the server for the guest, and a client of the real
//! server.

use std::{io, sync::Arc};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use ring::rand::{SystemRandom, generate};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, pem::PemObject as _},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::control::{Hidden, SignerKeys};

/// Creates the authority that the guests of a cluster trust. It does not expire, because it lives on in snapshots.
pub fn create_signer() -> Result<SignerKeys, rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut params = params("Forky Pig egress proxy", Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(SignerKeys {
        certificate: params.self_signed(&key)?.pem(),
        key: Hidden(key.serialize_pem()),
    })
}

/// The organization is random, so that the authorities of two clusters have different names.
fn params(common_name: &str, hosts: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let random: [u8; 16] = generate(&SystemRandom::new())
        .map_err(|_| rcgen::Error::RingUnspecified)?
        .expose();
    let mut params = CertificateParams::new(hosts)?;
    params.serial_number = Some(random.to_vec().into());
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.distinguished_name.push(
        DnType::OrganizationName,
        format!("{:x}", u128::from_ne_bytes(random)),
    );
    Ok(params)
}

/// Reads the certificates of a PEM file. There must be at least one, unless the text is empty.
pub fn authorities(pem: &str) -> io::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.trim_start_matches('\u{feff}').as_bytes())
    {
        roots
            .add(certificate.map_err(io::Error::other)?)
            .map_err(io::Error::other)?;
    }
    if roots.is_empty() && !pem.is_empty() {
        return Err(io::Error::other("it has no certificate in PEM form"));
    }
    Ok(roots)
}

pub(crate) fn client_config(roots: RootCertStore) -> Result<ClientConfig, rustls::Error> {
    let builder =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

#[derive(Debug)]
pub(crate) struct Interceptor {
    issuer: Issuer<'static, KeyPair>,
    /// The key of all certificates that guests are shown.
    key: KeyPair,
    connector: Arc<ClientConfig>,
}

impl Interceptor {
    /// `extra` are authorities of servers, in PEM, in addition to those of the host.
    pub fn new(signer: &SignerKeys, extra: &str) -> io::Result<Self> {
        let mut roots = authorities(extra)?;
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let issuer = KeyPair::from_pem(&signer.key.0)
            .and_then(|key| Issuer::from_ca_cert_pem(&signer.certificate, key));
        Ok(Self {
            issuer: issuer.map_err(io::Error::other)?,
            key: KeyPair::generate().map_err(io::Error::other)?,
            connector: client_config(roots).map_err(io::Error::other)?.into(),
        })
    }

    /// Verifies the real server, and offers it those of the guest's protocols that the proxy speaks.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        server: S,
        name: &str,
        mut protocols: Vec<Vec<u8>>,
    ) -> io::Result<client::TlsStream<S>> {
        protocols.retain(|protocol| matches!(&protocol[..], b"h2" | b"http/1.1"));
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(&self.connector))
            .with_alpn(protocols)
            .connect(name, server)
            .await
    }

    /// Answers the guest as the host `name`, with the protocol that the real server has chosen.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        guest: S,
        name: &str,
        protocol: Option<&[u8]>,
    ) -> io::Result<server::TlsStream<S>> {
        let certificate = self.issue(name).map_err(io::Error::other)?;
        let key = PrivatePkcs8KeyDer::from(self.key.serialize_der());
        let builder =
            ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let config = builder.and_then(|builder| {
            builder
                .with_no_client_auth()
                .with_single_cert(vec![certificate], key.into())
        });
        let mut config = config.map_err(io::Error::other)?;
        config.alpn_protocols.extend(protocol.map(<[u8]>::to_vec));
        TlsAcceptor::from(Arc::new(config)).accept(guest).await
    }

    fn issue(&self, name: &str) -> Result<CertificateDer<'static>, rcgen::Error> {
        let mut params = params("Forky Pig", vec![name.to_owned()])?;
        // Python 3.13 and newer insist on these.
        params.use_authority_key_identifier_extension = true;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        Ok(params.signed_by(&self.key, &self.issuer)?.into())
    }
}

#[expect(deprecated, reason = "see `rustls` in the workspace's Cargo.toml")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
