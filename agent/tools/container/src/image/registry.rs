//! Downloads the parts of an image from a registry or a mirror, unless the cache has them.

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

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
    /// Archives of `docker save` that stand for images of registries, by their full names.
    pub saved: BTreeMap<String, PathBuf>,
    pub warn: Warn,
}

/// A mirror of Docker Hub.
struct Mirror {
    url: String,
    connection: OnceCell<Connection>,
    /// After a failure, the rest of the image comes from the next source.
    is_skipped: AtomicBool,
}

/// One image's repository in a registry. Connections are opened when the cache lacks something.
pub(super) struct Registry {
    image: Reference,
    pull: Pull,
    cache: Cache,
    mirrors: Vec<Mirror>,
    connection: OnceCell<Connection>,
}

impl Pull {
    /// Returns the digest that a reference stands for now, at the source from which it would be pulled.
    pub async fn digest(&self, reference: &str, scratch: &Scratch) -> Result<String, ImageError> {
        let registry = Registry::new(reference, self, scratch)?;
        registry.fetch(Connection::digest).await
    }
}

impl Registry {
    fn new(reference: &str, pull: &Pull, scratch: &Scratch) -> Result<Self, ImageError> {
        let cache = Cache::of_user("images").or_else(|error| {
            (pull.warn)("downloads are not kept", &error);
            Cache::open(&scratch.folder().join("cache"))
        });

        let image: Reference = reference.parse()?;
        let is_on_hub = image.registry() == "docker.io";
        let urls = if is_on_hub { &pull.mirrors[..] } else { &[] };
        let mirrors = urls.iter().map(|url| Mirror {
            url: url.clone(),
            connection: OnceCell::new(),
            is_skipped: AtomicBool::new(false),
        });
        Ok(Self {
            image,
            pull: pull.clone(),
            cache: cache?,
            mirrors: mirrors.collect(),
            connection: OnceCell::new(),
        })
    }

    /// Returns also the image's manifest or index.
    pub async fn open(
        reference: &str,
        pull: &Pull,
        scratch: &Scratch,
    ) -> Result<(Self, Vec<u8>), ImageError> {
        let registry = Self::new(reference, pull, scratch)?;
        let key = registry.image.whole();
        if !pull.refreshes
            && let Some(top) = registry.cache.document(&key)
        {
            return Ok((registry, top));
        }
        let top = registry
            .fetch(async |connection| document(connection, connection.version()).await)
            .await?;
        registry.cache.store(&key, &top)?;
        Ok((registry, top))
    }

    /// Calls `get` with each mirror and then with the registry itself, until it succeeds.
    async fn fetch<T>(
        &self,
        get: impl AsyncFn(&Connection) -> Result<T, ImageError>,
    ) -> Result<T, ImageError> {
        for mirror in &self.mirrors {
            if mirror.is_skipped.load(Relaxed) {
                continue;
            }
            let fetched = match self.connect_mirror(mirror).await {
                Ok(connection) => get(connection).await,
                Err(error) => Err(error),
            };
            match fetched {
                // A file of this machine has failed.
                Err(ImageError::Io(_)) if mirror.connection.initialized() => return fetched,
                Ok(_) => return fetched,
                Err(error) if !mirror.is_skipped.swap(true, Relaxed) => {
                    (self.pull.warn)(&format!("{} is skipped", mirror.url), &error);
                }
                Err(_) => {}
            }
        }

        get(self.connect().await?).await
    }

    async fn connect_mirror<'a>(&self, mirror: &'a Mirror) -> Result<&'a Connection, ImageError> {
        let (scheme, host) = mirror
            .url
            .split_once("://")
            .unwrap_or(("https", &mirror.url));
        let mut image = self.image.clone();
        image.set_mirror_registry(host.trim_end_matches('/').to_owned());

        let login = self.pull.login.for_other_host();
        let open = || {
            Connection::open(
                &image,
                scheme == "http",
                &login,
                Access::Pull,
                self.pull.warn,
            )
        };
        mirror.connection.get_or_try_init(open).await
    }

    async fn connect(&self) -> Result<&Connection, ImageError> {
        let Pull { login, warn, .. } = &self.pull;
        let open = async || Connection::open(&self.image, false, login, Access::Pull, *warn).await;
        self.connection
            .get_or_try_init(|| http::repeat(ImageError::may_pass, open))
            .await
    }

    pub async fn manifest(&self, descriptor: &Descriptor) -> Result<Vec<u8>, ImageError> {
        let kept = self.cache.document(&descriptor.digest);
        if let Some(document) = kept.filter(|kept| digest::of(kept) == descriptor.digest) {
            return Ok(document);
        }
        let document = self
            .fetch(async |connection| {
                let fetched = document(connection, &descriptor.digest).await;
                fetched.map_err(|error| about_part(descriptor, error))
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

        if file.metadata()?.len() < descriptor.size {
            self.fetch(async |connection| {
                complete(connection, descriptor, &file, &path, scratch).await
            })
            .await?;
        }
        Ok(Blob::whole(path)?)
    }
}

async fn document(connection: &Connection, version: &str) -> Result<Vec<u8>, ImageError> {
    http::repeat(ImageError::may_pass, async || {
        connection.document(version).await
    })
    .await
}

/// Downloads the rest of a blob into `file`, which is at `path`.
async fn complete(
    connection: &Connection,
    descriptor: &Descriptor,
    file: &File,
    path: &Path,
    scratch: &Scratch,
) -> Result<(), ImageError> {
    loop {
        let before = file.metadata()?.len();
        let appended = http::repeat(ImageError::may_pass, async || {
            append(connection, descriptor, file, scratch).await
        });
        match appended.await {
            // A slow link may break more often, as long as the file grows.
            Err(error) if error.may_pass() && file.metadata()?.len() > before => {}
            Err(error @ ImageError::Damaged(_)) => {
                file.set_len(0)?;
                return Err(error);
            }
            Err(error) => return Err(about_part(descriptor, error)),
            Ok(()) if is_whole(path, descriptor)? => return Ok(()),
            Ok(()) => {
                file.set_len(0)?;
                return Err(ImageError::Damaged("a layer does not match its digest"));
            }
        }
    }
}

fn about_part(descriptor: &Descriptor, error: ImageError) -> ImageError {
    match error {
        ImageError::Unknown => ImageError::Incomplete(descriptor.digest.clone()),
        other => other,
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
                    "the size of a layer differs from that in its manifest",
                ));
            }
        }
    }
}
