//! What all transfers have in common, and downloads of single files.

use std::{
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::stream;
use parking_lot::Mutex;
use reqwest::{Body, Client, RequestBuilder, Response, header};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tokio::time::{Instant, timeout, timeout_at};

use crate::{archive::about, digest::Hashing, scratch::Scratch};

/// Time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for a server that neither sends nor takes any bytes. A transfer as a whole has no limit.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the answer after the last byte of an upload. Buffers on the way must drain, and the server must store
/// it.
const STORE_TIMEOUT: Duration = Duration::from_secs(300);
/// Bytes of an upload that count as progress.
const PIECE: usize = 16 << 10;
/// Seconds between the attempts of a request.
const PAUSES: [u64; 4] = [0, 1, 2, 5];
/// Where distributions keep their authorities.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Why a request got no complete answer.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error(transparent)]
    Broken(#[from] reqwest::Error),
    #[error("no bytes have moved for a minute or more")]
    Stalled,
}

/// Why a file was not downloaded.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The connection failed.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// The server refused the request.
    #[error(transparent)]
    Request(#[from] reqwest::Error),
    /// The file cannot be stored.
    #[error(transparent)]
    Store(#[from] io::Error),
    /// The file is not the expected one.
    #[error("the file has another checksum: {0}")]
    Checksum(String),
}

impl DownloadError {
    fn may_pass(&self) -> bool {
        match self {
            Self::Transfer(TransferError::Broken(error)) => !error.is_builder(),
            Self::Transfer(TransferError::Stalled) => true,
            Self::Request(error) => error
                .status()
                .is_some_and(|status| is_temporary(status.into())),
            Self::Store(_) | Self::Checksum(_) => false,
        }
    }
}

/// Returns a client that trusts the authorities for `host`. It has no time limits: use [`send`] and [`chunk`].
pub(crate) fn client(host: &str) -> io::Result<Client> {
    #[expect(deprecated, reason = "see `rustls` in the workspace's Cargo.toml")]
    let _selected_earlier = rustls::crypto::ring::default_provider().install_default();
    let authorities = more_authorities(host)?
        .iter()
        .map(|one| reqwest::Certificate::from_der(one))
        .collect::<Result<Vec<_>, _>>()
        .map_err(io::Error::other)?;

    Client::builder()
        .user_agent("fpagent")
        .tls_certs_merge(authorities)
        .connect_timeout(CONNECT_TIMEOUT)
        .build()
        .map_err(io::Error::other)
}

/// Sends a request, and returns when the head of the answer is there. Waits as long as the server takes the body.
pub(crate) async fn send(
    request: RequestBuilder,
    body: Option<&Bytes>,
) -> Result<Response, TransferError> {
    let watchdog = Watchdog::new();
    let request = match body {
        None => request,
        Some(body) if body.len() <= PIECE => request
            .header(header::CONTENT_LENGTH, body.len())
            .body(body.clone()),
        Some(body) => {
            let pieces = watchdog.clone().pieces(body.clone()).map(io::Result::Ok);
            request
                .header(header::CONTENT_LENGTH, body.len())
                .body(Body::wrap_stream(stream::iter(pieces)))
        }
    };

    Ok(watchdog.watch(request.send()).await??)
}

/// Returns the next bytes of an answer, or `None` at its end.
pub(crate) async fn chunk(answer: &mut Response) -> Result<Option<Bytes>, TransferError> {
    let next = timeout(STALL_TIMEOUT, answer.chunk()).await;
    Ok(next.map_err(|_| TransferError::Stalled)??)
}

/// Reads a whole answer. Returns `None` if it has more than `limit` bytes.
pub(crate) async fn body(
    mut answer: Response,
    limit: usize,
) -> Result<Option<Vec<u8>>, TransferError> {
    let mut body = Vec::new();
    while let Some(bytes) = chunk(&mut answer).await? {
        if body.len() + bytes.len() > limit {
            return Ok(None);
        }
        body.extend_from_slice(&bytes);
    }
    Ok(Some(body))
}

/// The time that a server asks its client to wait.
pub(crate) fn retry_after(answer: &Response) -> Option<Duration> {
    let text = answer.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }

    let date = httpdate::parse_http_date(text).ok()?;
    Some(date.duration_since(SystemTime::now()).unwrap_or_default())
}

/// The deadline of a request, which each piece of its body postpones.
#[derive(Clone)]
struct Watchdog(Arc<Mutex<Instant>>);

impl Watchdog {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now() + STALL_TIMEOUT)))
    }

    fn deadline(&self) -> Instant {
        *self.0.lock()
    }

    fn pieces(self, mut body: Bytes) -> impl Iterator<Item = Bytes> {
        std::iter::from_fn(move || {
            let piece = body.split_to(body.len().min(PIECE));
            let limit = if body.is_empty() {
                STORE_TIMEOUT
            } else {
                STALL_TIMEOUT
            };
            *self.0.lock() = Instant::now() + limit;
            (!piece.is_empty()).then_some(piece)
        })
    }

    async fn watch<T>(&self, work: impl Future<Output = T>) -> Result<T, TransferError> {
        let mut work = std::pin::pin!(work);
        while Instant::now() < self.deadline() {
            if let Ok(result) = timeout_at(self.deadline(), &mut work).await {
                return Ok(result);
            }
        }
        Err(TransferError::Stalled)
    }
}

/// Returns the authorities that a client must add to trust `host`: those of Docker's and Podman's `certs.d`, and those
/// of the system if `SSL_CERT_FILE` or `SSL_CERT_DIR` would replace them.
fn more_authorities(host: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let mut all = Vec::new();
    if env::var_os("SSL_CERT_FILE")
        .or(env::var_os("SSL_CERT_DIR"))
        .is_some()
    {
        let mut files = SYSTEM_AUTHORITIES.into_iter().map(Path::new);
        all = files
            .find(|file| file.exists())
            .map_or(Ok(all), read_certificates)?;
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
                all.extend(read_certificates(&file)?);
            }
        }
    }
    Ok(all)
}

fn read_certificates(file: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    all.map_err(|error| about(file, &io::Error::other(error)))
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
    let client = client("")?;
    let path = repeat(DownloadError::may_pass, async || {
        let mut answer = send(client.get(url), None).await?.error_for_status()?;
        let (file, path) = scratch.create()?;
        while let Some(bytes) = chunk(&mut answer).await? {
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

fn digest_of(file: &Path) -> io::Result<String> {
    let mut content = Hashing::new(File::open(file)?);
    io::copy(&mut content, &mut io::sink())?;
    Ok(content.digest())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uploads a hundred pieces to a server that pauses after each.
    async fn upload(pause: Duration) -> Result<(), TransferError> {
        let watchdog = Watchdog::new();
        let server = async {
            for _piece in watchdog.clone().pieces(vec![0; 100 * PIECE].into()) {
                tokio::time::sleep(pause).await;
            }
        };
        watchdog.watch(server).await
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lack_of_progress_ends_an_upload() {
        assert!(upload(STALL_TIMEOUT / 2).await.is_ok());
        assert!(upload(STALL_TIMEOUT * 2).await.is_err());
    }
}
