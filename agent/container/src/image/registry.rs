//! Downloads the parts of an image from a registry or a mirror, unless the cache has them.

use std::{fs::File, net::IpAddr, path::Path};

use docker_credential::DockerCredential;
use futures::TryStreamExt as _;
use oci_client::{
    Client, Reference, RegistryOperation,
    client::{BlobResponse, Certificate, CertificateEncoding, ClientConfig, ClientProtocol},
    manifest,
    secrets::RegistryAuth,
};
use tokio::sync::OnceCell;

use super::{
    cache::Cache,
    documents::Descriptor,
    errors::{ImageError, LoginError},
    files::Blob,
};
use crate::{digest, http, scratch::Scratch};

const MANIFEST_TYPES: [&str; 4] = [
    manifest::OCI_IMAGE_INDEX_MEDIA_TYPE,
    manifest::OCI_IMAGE_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_MEDIA_TYPE,
];

/// How images are pulled.
#[derive(Clone)]
pub struct Pull {
    /// Whether to ask the registry for a tag that was pulled before.
    pub refreshes: bool,
    pub login: Login,
    /// URLs of mirrors of Docker Hub, in the order in which they are tried.
    pub mirrors: Vec<String>,
    /// Tells the user of a problem that the pull gets around.
    pub warn: fn(&str, &dyn std::error::Error),
}

/// Where the credentials for a registry come from.
#[derive(Clone)]
pub enum Login {
    /// From `docker login` or `podman login`.
    Stored,
    /// A user and a password, or none.
    Given(Option<(String, String)>),
}

impl Login {
    fn find(&self, registry: &str) -> Result<RegistryAuth, LoginError> {
        match self.clone() {
            Self::Stored => stored_login(registry),
            Self::Given(Some((user, password))) => Ok(RegistryAuth::Basic(user, password)),
            Self::Given(None) => Ok(RegistryAuth::Anonymous),
        }
    }

    /// Given credentials are meant for the image's own registry only.
    fn for_mirror(&self) -> Self {
        match self {
            Self::Stored => Self::Stored,
            Self::Given(_) => Self::Given(None),
        }
    }
}

/// One image's repository in a registry.
pub(super) struct Registry {
    image: Reference,
    pull: Pull,
    cache: Cache,
    /// Opened when the cache lacks something.
    connection: OnceCell<Connection>,
}

impl Registry {
    /// Returns also the image's manifest or index.
    pub async fn open(
        reference: &str,
        pull: &Pull,
        scratch: &Scratch,
    ) -> Result<(Self, Vec<u8>), ImageError> {
        let cache = Cache::of_user().or_else(|error| {
            (pull.warn)("downloads are not kept", &error);
            Cache::open(&scratch.folder().join("cache"))
        });
        let registry = Self {
            image: reference.parse()?,
            pull: pull.clone(),
            cache: cache?,
            connection: OnceCell::new(),
        };
        let key = registry.image.whole();
        if let Some(top) = registry.cache.document(&key).filter(|_| !pull.refreshes) {
            return Ok((registry, top));
        }
        let top = registry.connection().await?.top.clone();
        registry.cache.store(&key, &top)?;
        Ok((registry, top))
    }

    async fn connection(&self) -> Result<&Connection, ImageError> {
        let connect = async || {
            let is_on_hub = self.image.registry() == "docker.io";
            for mirror in self.pull.mirrors.iter().filter(|_| is_on_hub) {
                let (scheme, host) = mirror.split_once("://").unwrap_or(("https", mirror));
                let mut image = self.image.clone();
                image.set_mirror_registry(host.trim_end_matches('/').to_owned());
                match Connection::open(
                    &image,
                    scheme == "http",
                    &self.pull.login.for_mirror(),
                    RegistryOperation::Pull,
                )
                .await
                {
                    Ok(connection) => return Ok(connection),
                    Err(error) => (self.pull.warn)(&format!("{mirror} is skipped"), &error),
                }
            }
            let attempt = async || {
                Connection::open(
                    &self.image,
                    false,
                    &self.pull.login,
                    RegistryOperation::Pull,
                )
                .await
            };
            http::repeat(ImageError::may_pass, attempt).await
        };
        self.connection.get_or_try_init(connect).await
    }

    pub async fn manifest(&self, wanted: &Descriptor) -> Result<Vec<u8>, ImageError> {
        let kept = self.cache.document(&wanted.digest);
        if let Some(document) = kept.filter(|kept| digest::of(kept) == wanted.digest) {
            return Ok(document);
        }
        let connection = self.connection().await?;
        let image = connection.image.clone_with_digest(wanted.digest.clone());
        let attempt = async || connection.document(&image).await;
        let document = http::repeat(ImageError::may_pass, attempt).await?;
        self.cache.store(&wanted.digest, &document)?;
        Ok(document)
    }

    /// Continues where an earlier download has stopped.
    pub async fn download(
        &self,
        wanted: &Descriptor,
        scratch: &Scratch,
    ) -> Result<Blob, ImageError> {
        let (file, path) = self.cache.lock(&wanted.digest).await?;
        let length = || file.metadata().map(|about| about.len());
        if length()? >= wanted.size && !is_whole(&path, wanted)? {
            file.set_len(0)?;
        }
        scratch.advance(length()?)?;
        while length()? < wanted.size {
            let (connection, before) = (self.connection().await?, length()?);
            let attempt = async || connection.append(wanted, &file, scratch).await;
            match http::repeat(ImageError::may_pass, attempt).await {
                // A slow link may break more often, as long as the file grows.
                Err(error) if error.may_pass() && length()? > before => {}
                Err(error) => return Err(error),
                Ok(())
                    if !wanted.digest.starts_with(digest::PREFIX) || is_whole(&path, wanted)? => {}
                Ok(()) => {
                    file.set_len(0)?;
                    return Err(ImageError::Damaged("a layer does not match its digest"));
                }
            }
        }
        Ok(Blob::whole(path)?)
    }
}

fn is_whole(file: &Path, wanted: &Descriptor) -> std::io::Result<bool> {
    Ok(http::digest_of(file)? == wanted.digest && file.metadata()?.len() == wanted.size)
}

/// A registry that has or takes the image.
pub(super) struct Connection {
    pub client: Client,
    pub image: Reference,
    pub login: RegistryAuth,
    /// The image's manifest or index. Empty if it is yet to be pushed.
    pub top: Vec<u8>,
}

impl Connection {
    /// Like Docker, accepts a registry without TLS on loopback, and else only if `is_plain`.
    pub async fn open(
        image: &Reference,
        is_plain: bool,
        source: &Login,
        operation: RegistryOperation,
    ) -> Result<Self, ImageError> {
        http::prepare_tls();
        let host = image.resolve_registry();
        let (login, authorities) = (source.find(host), http::more_authorities(host)?);
        let attempt = async |protocol| {
            let authorities = authorities.iter().map(|one| Certificate {
                encoding: CertificateEncoding::Der,
                data: one.to_vec(),
            });
            let mut connection = Self {
                client: Client::try_from(ClientConfig {
                    protocol,
                    use_monolithic_push: true,
                    extra_root_certificates: authorities.collect(),
                    connect_timeout: Some(http::CONNECT_TIMEOUT),
                    read_timeout: Some(http::READ_TIMEOUT),
                    ..ClientConfig::default()
                })?,
                image: image.clone(),
                // Public images need no credentials.
                login: login.as_ref().cloned().unwrap_or(RegistryAuth::Anonymous),
                top: Vec::new(),
            };
            // Other calls would hide a failure of the token server.
            let Self { client, login, .. } = &connection;
            client.auth(image, login, operation).await?;
            connection.top = match connection.document(image).await {
                Err(ImageError::Unknown) if operation == RegistryOperation::Push => Vec::new(),
                top => top?,
            };
            Ok(connection)
        };
        let connected = match is_plain {
            true => attempt(ClientProtocol::Http).await,
            false => match attempt(ClientProtocol::Https).await {
                Err(ImageError::Unreachable(_)) if is_loopback(host) => {
                    attempt(ClientProtocol::Http).await
                }
                other => other,
            },
        };
        match connected {
            Err(ImageError::Denied(_)) if matches!(source, Login::Given(_)) => {
                Err(ImageError::WrongLogin)
            }
            Err(ImageError::Denied(_)) => Err(ImageError::Denied(login.err())),
            other => other,
        }
    }

    /// The library compares a document with the digest in `image`.
    pub async fn document(&self, image: &Reference) -> Result<Vec<u8>, ImageError> {
        let pulled = self
            .client
            .pull_manifest_raw(image, &self.login, &MANIFEST_TYPES);
        Ok(pulled.await?.0.into())
    }

    /// Appends the rest of a blob to `file`.
    async fn append(
        &self,
        wanted: &Descriptor,
        file: &File,
        scratch: &Scratch,
    ) -> Result<(), ImageError> {
        let (client, image, name) = (&self.client, &self.image, wanted.digest.as_str());
        let mut size = file.metadata()?.len();
        // Only the library can check other digests than SHA-256, and only of a whole download.
        let answer = match 0 < size && size < wanted.size && name.starts_with(digest::PREFIX) {
            true => {
                client
                    .pull_blob_stream_partial(image, name, size, None)
                    .await?
            }
            false => BlobResponse::Full(client.pull_blob_stream(image, name).await?),
        };
        let mut stream = match answer {
            BlobResponse::Partial(rest) => rest.stream,
            BlobResponse::Full(whole) => {
                size = 0;
                file.set_len(0)?;
                whole.stream
            }
        };
        loop {
            match stream.try_next().await {
                Ok(Some(bytes)) if size + bytes.len() as u64 <= wanted.size => {
                    size += bytes.len() as u64;
                    scratch.append(file, &bytes)?;
                }
                Ok(None) if size == wanted.size => return Ok(()),
                Ok(_) => {
                    return Err(ImageError::Damaged(
                        "a layer has another size than its manifest says",
                    ));
                }
                Err(error) => {
                    if size == wanted.size {
                        // The library has found a wrong digest.
                        file.set_len(0)?;
                    }
                    return Err(ImageError::Interrupted(error));
                }
            }
        }
    }
}

/// Finds the credentials of `docker login`, or else of `podman login`.
fn stored_login(registry: &str) -> Result<RegistryAuth, LoginError> {
    let key = match registry {
        // Credential helpers know Docker Hub only under this name.
        "index.docker.io" => "https://index.docker.io/v1/",
        other => other,
    };
    let found = docker_credential::get_credential(key)
        .or_else(|error| docker_credential::get_podman_credential(registry).map_err(|_| error));
    match found.map_err(LoginError::Lookup)? {
        DockerCredential::UsernamePassword(user, password) => {
            Ok(RegistryAuth::Basic(user, password))
        }
        DockerCredential::IdentityToken(_) => Err(LoginError::IdentityToken),
    }
}

fn is_loopback(registry: &str) -> bool {
    let host = registry.split_once(':').map_or(registry, |(host, _)| host);
    host == "localhost" || host.parse().is_ok_and(|host: IpAddr| host.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_loopback;

    #[test]
    fn only_this_machine_may_answer_without_tls() {
        assert!(
            ["localhost", "localhost:5000", "127.0.0.2:1"]
                .into_iter()
                .all(is_loopback)
        );
        let others = ["localhost.example", "127.0.0.1.example:5000", "192.0.2.1"];
        assert!(!others.into_iter().any(is_loopback));
    }
}
