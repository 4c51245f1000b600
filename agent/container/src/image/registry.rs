//! Downloads the parts of an image from a registry or a mirror, unless the cache has them.

use std::{fs::File, path::Path};

use oci_spec::distribution::Reference;
use reqwest::{Method, StatusCode, header};
use tokio::sync::OnceCell;

use super::{
    cache::Cache,
    connection::{Access, Connection, Warn},
    documents::Descriptor,
    errors::ImageError,
    files::Blob,
    login::Login,
};
use crate::{digest, http, scratch::Scratch};

/// How images are pulled.
#[derive(Clone)]
pub struct Pull {
    /// Whether to ask the registry for a tag that was pulled before.
    pub refreshes: bool,
    pub login: Login,
    /// URLs of mirrors of Docker Hub, in the order in which they are tried.
    pub mirrors: Vec<String>,
    pub warn: Warn,
}

/// A registry or a mirror that has the image.
struct Source {
    connection: Connection,
    /// The image's manifest or index.
    top: Vec<u8>,
}

/// One image's repository in a registry.
pub(super) struct Registry {
    image: Reference,
    pull: Pull,
    cache: Cache,
    /// Opened when the cache lacks something.
    source: OnceCell<Source>,
}

impl Registry {
    /// Returns also the image's manifest or index.
    pub async fn open(
        reference: &str,
        pull: &Pull,
        scratch: &Scratch,
    ) -> Result<(Self, Vec<u8>), ImageError> {
        let cache = Cache::of_user("images").or_else(|error| {
            (pull.warn)("downloads are not kept", &error);
            Cache::open(&scratch.folder().join("cache"))
        });
        let registry = Self {
            image: reference.parse()?,
            pull: pull.clone(),
            cache: cache?,
            source: OnceCell::new(),
        };
        let key = registry.image.whole();
        if let Some(top) = registry.cache.document(&key).filter(|_| !pull.refreshes) {
            return Ok((registry, top));
        }
        let top = registry.source().await?.top.clone();
        registry.cache.store(&key, &top)?;
        Ok((registry, top))
    }

    async fn source(&self) -> Result<&Source, ImageError> {
        self.source.get_or_try_init(|| self.find_source()).await
    }

    async fn find_source(&self) -> Result<Source, ImageError> {
        let is_on_hub = self.image.registry() == "docker.io";
        for mirror in self.pull.mirrors.iter().filter(|_| is_on_hub) {
            let (scheme, host) = mirror.split_once("://").unwrap_or(("https", mirror));
            let mut image = self.image.clone();
            image.set_mirror_registry(host.trim_end_matches('/').to_owned());
            match self
                .ask(&image, scheme == "http", &self.pull.login.for_mirror())
                .await
            {
                Ok(source) => return Ok(source),
                Err(error) => (self.pull.warn)(&format!("{mirror} is skipped"), &error),
            }
        }

        http::repeat(ImageError::may_pass, async || {
            self.ask(&self.image, false, &self.pull.login).await
        })
        .await
    }

    async fn ask(
        &self,
        image: &Reference,
        is_plain: bool,
        login: &Login,
    ) -> Result<Source, ImageError> {
        let connection =
            Connection::open(image, is_plain, login, Access::Pull, self.pull.warn).await?;
        let top = connection.document(connection.version()).await?;
        Ok(Source { connection, top })
    }

    pub async fn manifest(&self, descriptor: &Descriptor) -> Result<Vec<u8>, ImageError> {
        let kept = self.cache.document(&descriptor.digest);
        if let Some(document) = kept.filter(|kept| digest::of(kept) == descriptor.digest) {
            return Ok(document);
        }
        let connection = &self.source().await?.connection;
        let document = http::repeat(ImageError::may_pass, async || {
            connection.document(&descriptor.digest).await
        })
        .await?;
        self.cache.store(&descriptor.digest, &document)?;
        Ok(document)
    }

    /// Continues where an earlier download has stopped.
    pub async fn download(
        &self,
        descriptor: &Descriptor,
        scratch: &Scratch,
    ) -> Result<Blob, ImageError> {
        let (file, path) = self.cache.lock(&descriptor.digest).await?;
        if file.metadata()?.len() >= descriptor.size && !is_whole(&path, descriptor)? {
            file.set_len(0)?;
        }
        scratch.advance(file.metadata()?.len())?;

        while file.metadata()?.len() < descriptor.size {
            let connection = &self.source().await?.connection;
            let before = file.metadata()?.len();
            let appended = http::repeat(ImageError::may_pass, async || {
                append(connection, descriptor, &file, scratch).await
            });
            match appended.await {
                // A slow link may break more often, as long as the file grows.
                Err(error) if error.may_pass() && file.metadata()?.len() > before => {}
                Err(error) => return Err(error),
                Ok(()) if is_whole(&path, descriptor)? => {}
                Ok(()) => {
                    file.set_len(0)?;
                    return Err(ImageError::Damaged("a layer does not match its digest"));
                }
            }
        }
        Ok(Blob::whole(path)?)
    }
}

fn is_whole(file: &Path, descriptor: &Descriptor) -> std::io::Result<bool> {
    Ok(digest::matches(&descriptor.digest, File::open(file)?)?
        && file.metadata()?.len() == descriptor.size)
}

/// Appends the rest of a blob to `file`.
async fn append(
    connection: &Connection,
    descriptor: &Descriptor,
    file: &File,
    scratch: &Scratch,
) -> Result<(), ImageError> {
    let mut size = file.metadata()?.len();
    let mut request = connection.request(Method::GET, &format!("blobs/{}", descriptor.digest));
    if 0 < size && size < descriptor.size {
        request.header = Some((header::RANGE, format!("bytes={size}-")));
    }

    let mut answer = connection.send(&request).await?;
    if answer.status() != StatusCode::PARTIAL_CONTENT {
        size = 0;
        file.set_len(0)?;
    }

    loop {
        match http::chunk(&mut answer).await? {
            Some(bytes) if size + bytes.len() as u64 <= descriptor.size => {
                size += bytes.len() as u64;
                scratch.append(file, &bytes)?;
            }
            None if size == descriptor.size => return Ok(()),
            _ => {
                return Err(ImageError::Damaged(
                    "a layer has another size than its manifest says",
                ));
            }
        }
    }
}
