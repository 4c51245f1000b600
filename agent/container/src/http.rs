//! What all downloads have in common, and downloads of single files.

use std::{
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};

use crate::{archive::about, digest::Hashing, scratch::Scratch};

/// Time limit for opening a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for a server that sends nothing.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Seconds between the attempts of a request.
const PAUSES: [u64; 4] = [0, 1, 2, 5];
/// Where distributions keep their authorities.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Why a file was not downloaded.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The server or the connection failed.
    #[error(transparent)]
    Request(#[from] reqwest::Error),
    /// The file cannot be stored.
    #[error(transparent)]
    Store(#[from] io::Error),
    /// The file is not the expected one.
    #[error("the file has another checksum: {0}")]
    Checksum(String),
}

/// Selects the cryptography of HTTPS clients.
pub(crate) fn prepare_tls() {
    let _selected_earlier = rustls::crypto::ring::default_provider().install_default();
}

/// Returns the authorities that a client must add to trust `host`: those of Docker's and Podman's `certs.d`, and those of
/// the system if `SSL_CERT_FILE` or `SSL_CERT_DIR` would replace them.
pub(crate) fn more_authorities(host: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let read = |file: &Path| {
        let all =
            CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        all.map_err(|error| about(file, &io::Error::other(error)))
    };
    let mut all = Vec::new();
    if env::var_os("SSL_CERT_FILE")
        .or(env::var_os("SSL_CERT_DIR"))
        .is_some()
    {
        let mut files = SYSTEM_AUTHORITIES.into_iter().map(Path::new);
        all = files.find(|file| file.exists()).map_or(Ok(all), read)?;
        all.retain(|one| RootCertStore::empty().add(one.clone()).is_ok());
    }
    let home = env::home_dir().unwrap_or_default();
    let own = env::var_os("DOCKER_CONFIG").map_or(home.join(".docker"), PathBuf::from);
    let settings = [
        "/etc/docker".into(),
        "/etc/containers".into(),
        home.join(".config/containers"),
        own,
    ];
    for folder in settings.map(|folder| folder.join("certs.d").join(host)) {
        for entry in fs::read_dir(folder).into_iter().flatten() {
            let file = entry?.path();
            if file.extension().is_some_and(|ending| ending == "crt") {
                all.extend(read(&file)?);
            }
        }
    }
    Ok(all)
}

/// Repeats `attempt` a few times while its errors may pass.
pub(crate) async fn repeat<T, E>(
    may_pass: fn(&E) -> bool,
    attempt: impl AsyncFn() -> Result<T, E>,
) -> Result<T, E> {
    for seconds in PAUSES {
        match attempt().await {
            Err(error) if may_pass(&error) => {
                tokio::time::sleep(Duration::from_secs(seconds)).await
            }
            result => return result,
        }
    }
    attempt().await
}

/// Returns whether a server's answer means that it is overloaded or has failed.
pub(crate) fn is_temporary(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..)
}

/// Downloads a file, and compares it with `digest`.
pub async fn download(
    url: &str,
    digest: Option<&str>,
    scratch: &Scratch,
) -> Result<PathBuf, DownloadError> {
    prepare_tls();
    let authorities = more_authorities("")?.into_iter();
    let authorities = authorities.map(|one| reqwest::Certificate::from_der(&one));
    let client = reqwest::Client::builder()
        .user_agent("fpagent")
        .tls_certs_merge(authorities.collect::<Result<Vec<_>, _>>()?)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .build()?;
    let may_pass = |error: &DownloadError| match error {
        DownloadError::Request(error) => {
            !error.is_builder()
                && error
                    .status()
                    .is_none_or(|status| is_temporary(status.into()))
        }
        _ => false,
    };
    let path = repeat(may_pass, async || {
        let mut answer = client.get(url).send().await?.error_for_status()?;
        let (file, path) = scratch.create()?;
        while let Some(bytes) = answer.chunk().await? {
            scratch.append(&file, &bytes)?;
        }
        Ok(path)
    });
    let path = path.await?;
    if let Some(expected) = digest {
        let found = digest_of(&path)?;
        if !found.eq_ignore_ascii_case(expected) {
            return Err(DownloadError::Checksum(found));
        }
    }
    Ok(path)
}

pub(crate) fn digest_of(file: &Path) -> io::Result<String> {
    let mut content = Hashing::new(File::open(file)?);
    io::copy(&mut content, &mut io::sink())?;
    Ok(content.digest())
}
