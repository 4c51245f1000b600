//! The gateway's certificate, which is reloaded when its files change.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use domain::Millis;
use rustls::{
    ServerConfig,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject as _},
    },
};
use tokio::{sync::watch, time::sleep};
use tokio_rustls::TlsAcceptor;
use trust::{TrustError, authority::expiry_millis};

/// Interval at which the files are read. Unlike inotify, this also notices replaced links and folders.
const PAUSE: Duration = Duration::from_secs(2);

/// Why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("{0} holds no {1} in PEM format: {2}")]
    Format(PathBuf, &'static str, pem::Error),
    #[error("--http-cert and --http-key are no valid pair: {0}")]
    Pair(#[from] rustls::Error),
    #[error("cannot use {0}: {1}")]
    Expiry(PathBuf, TrustError),
}

/// Loads a certificate and its key, and starts a task that follows their files. The task keeps calling `report` with the
/// end of the certificate that is served.
pub fn follow(
    certificate: &Path,
    key: &Path,
    report: impl Fn(Millis) + Send + 'static,
) -> Result<watch::Receiver<TlsAcceptor>, TlsError> {
    let files = [certificate.to_owned(), key.to_owned()];
    let mut known = contents(&files);
    let (acceptor, mut expires_at) = load(&files)?;
    let (sender, current) = watch::channel(acceptor);

    tokio::spawn(async move {
        loop {
            report(expires_at);
            sleep(PAUSE).await;
            if std::mem::replace(&mut known, contents(&files)) == known {
                continue;
            }
            match load(&files) {
                Ok((acceptor, end)) => {
                    expires_at = end;
                    sender.send_replace(acceptor);
                    tracing::info!("the HTTP gateway has a new certificate");
                }
                Err(error) => {
                    tracing::warn!(%error, "the HTTP gateway keeps its previous certificate")
                }
            }
        }
    });
    Ok(current)
}

fn contents(files: &[PathBuf; 2]) -> [Option<Vec<u8>>; 2] {
    files.each_ref().map(|file| fs::read(file).ok())
}

fn load([certificate, key]: &[PathBuf; 2]) -> Result<(TlsAcceptor, Millis), TlsError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text(certificate)?).collect();
    let chain = chain.and_then(|all| {
        Some(all)
            .filter(|all| !all.is_empty())
            .ok_or(pem::Error::NoItemsFound)
    });
    let chain =
        chain.map_err(|error| TlsError::Format(certificate.clone(), "certificate", error))?;
    let end =
        expiry_millis(&chain[0]).map_err(|error| TlsError::Expiry(certificate.clone(), error))?;
    let private = PrivateKeyDer::from_pem_slice(&text(key)?)
        .map_err(|error| TlsError::Format(key.clone(), "unencrypted private key", error))?;

    let mut config = ServerConfig::builder_with_provider(credentials::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, private)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok((Arc::new(config).into(), end))
}

/// Reads a text file as UTF-8. It may have a byte order mark, also that of UTF-16.
fn text(file: &Path) -> Result<Vec<u8>, TlsError> {
    let bytes = fs::read(file).map_err(|error| TlsError::Read(file.to_owned(), error))?;
    Ok(encoding_rs::UTF_8.decode(&bytes).0.into_owned().into())
}
