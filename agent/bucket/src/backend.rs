//! Requests to the S3 service or the folder at a location.

use std::{fs, io, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use domain::{BucketLocation, ClusterId};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{
    BackoffConfig, ClientConfigKey, GetOptions, ObjectStore, ObjectStoreExt as _, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    local::LocalFileSystem,
    path::Path,
};
use reqwest::Url;
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

use crate::{errors::BucketError, secrets::Credentials, transport::Connector};

/// Time limit for a request about one object in a folder.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for listing or deleting many objects in a folder.
const BULK_TIMEOUT: Duration = Duration::from_secs(1800);
/// Maximum number of threads that a folder whose server hangs can block.
const FOLDER_THREADS: usize = 64;

/// For a service that refuses requests or connections. Callers that can wait longer repeat their request.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(20),
        max_backoff: Duration::from_millis(500),
        base: 3.0,
    },
    max_retries: 100,
    retry_timeout: Duration::from_secs(5),
};

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    pub name: String,
    pub bytes: u64,
}

enum Address<'a> {
    Folder(Path),
    S3 { bucket: &'a str, prefix: Path },
}

/// Checks the form of a location, without any request.
pub fn check_location(location: &BucketLocation) -> Result<(), BucketError> {
    parse(location).map(drop)
}

fn parse(location: &BucketLocation) -> Result<Address<'_>, BucketError> {
    if !location.endpoint.as_deref().is_none_or(is_endpoint) {
        return Err(BucketError::BadEndpoint);
    }
    if !location.region.as_deref().is_none_or(is_label) {
        return Err(BucketError::BadRegion);
    }

    if location.url.starts_with('/') {
        return Path::parse(&location.url)
            .map(Address::Folder)
            .map_err(|_| BucketError::BadLocation);
    }

    let rest = location
        .url
        .strip_prefix("s3://")
        .ok_or(BucketError::BadLocation)?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    match Path::parse(prefix) {
        Ok(prefix) if bucket.split('.').all(is_label) => Ok(Address::S3 { bucket, prefix }),
        _ => Err(BucketError::BadLocation),
    }
}

fn is_label(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn is_endpoint(text: &str) -> bool {
    let is_http = text.starts_with("http://") || text.starts_with("https://");
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/[]".contains(&byte));
    is_http && is_plain && Url::parse(text).is_ok()
}

/// The clusters that have objects at a location.
pub async fn clusters(
    location: &BucketLocation,
    credentials: &Credentials,
) -> Result<Vec<ClusterId>, BucketError> {
    let folders = Backend::open(location, credentials, "")?
        .folders("")
        .await?;
    Ok(folders
        .iter()
        .filter_map(|name| name.parse().ok())
        .collect())
}

/// The objects below one prefix. Names are relative to it.
pub(crate) struct Backend {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    kind: Kind,
}

enum Kind {
    S3,
    Folder { threads: Arc<Semaphore> },
}

impl Backend {
    /// Sends no request. The prefix is `folder` at the location.
    pub(crate) fn open(
        location: &BucketLocation,
        credentials: &Credentials,
        folder: &str,
    ) -> Result<Self, BucketError> {
        Ok(match parse(location)? {
            Address::Folder(path) => Self {
                store: Arc::new(LocalFileSystem::new().with_fsync(true)),
                prefix: join(&path, folder),
                kind: Kind::Folder {
                    threads: Arc::new(Semaphore::new(FOLDER_THREADS)),
                },
            },
            Address::S3 { bucket, prefix } => Self {
                store: s3_client(bucket, location, credentials)?,
                prefix: join(&prefix, folder),
                kind: Kind::S3,
            },
        })
    }

    pub(crate) async fn put(&self, name: &str, content: Bytes) -> Result<(), BucketError> {
        self.request(name, OBJECT_TIMEOUT, |store, path| {
            let payload = content.clone().into();
            async move { store.put(&path, payload).await.map(drop) }
        })
        .await
    }

    pub(crate) async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Bytes, BucketError> {
        self.request(name, OBJECT_TIMEOUT, |store, path| {
            let options = GetOptions::new().with_range(range.clone());
            async move { store.get_opts(&path, options).await?.bytes().await }
        })
        .await
    }

    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<Listed>, BucketError> {
        let prefix_length = self.prefix.as_ref().len() + 1;

        self.request(folder, BULK_TIMEOUT, |store, path| {
            let objects = store.list(Some(&path)).map_ok(move |object| Listed {
                name: object
                    .location
                    .as_ref()
                    .get(prefix_length..)
                    .unwrap_or_default()
                    .to_owned(),
                bytes: object.size,
            });
            objects.try_collect()
        })
        .await
    }

    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        let listing = self
            .request(folder, BULK_TIMEOUT, |store, path| async move {
                store.list_with_delimiter(Some(&path)).await
            })
            .await?;

        Ok(listing
            .common_prefixes
            .iter()
            .filter_map(Path::filename)
            .map(str::to_owned)
            .collect())
    }

    pub(crate) async fn delete_folder(&self, folder: &str) -> Result<(), BucketError> {
        match self.kind {
            Kind::S3 => self.request(folder, BULK_TIMEOUT, delete_objects).await,
            Kind::Folder { .. } => {
                self.request(folder, BULK_TIMEOUT, |_, path| remove_directory(path))
                    .await
            }
        }
    }

    async fn request<
        T: Send + 'static,
        Answer: Future<Output = object_store::Result<T>> + Send + 'static,
    >(
        &self,
        name: &str,
        limit: Duration,
        send: impl Fn(Arc<dyn ObjectStore>, Path) -> Answer,
    ) -> Result<T, BucketError> {
        let send = || send(Arc::clone(&self.store), join(&self.prefix, name));

        let answer = match &self.kind {
            Kind::S3 => send().await,
            Kind::Folder { threads } => timeout(limit, holding_thread(Arc::clone(threads), send()))
                .await
                .map_err(|_| BucketError::Silent)?,
        };
        answer.map_err(|error| BucketError::of(name, &error))
    }
}

fn join(prefix: &Path, name: &str) -> Path {
    prefix.parts().chain(Path::from(name).parts()).collect()
}

/// A call of the file system cannot be cancelled, so it keeps its permit after the caller has given up.
async fn holding_thread<T: Send + 'static>(
    threads: Arc<Semaphore>,
    call: impl Future<Output = object_store::Result<T>> + Send + 'static,
) -> object_store::Result<T> {
    let permit = threads.acquire_owned().await;

    tokio::spawn(async move {
        let _permit = permit;
        call.await
    })
    .await?
}

async fn delete_objects(store: Arc<dyn ObjectStore>, folder: Path) -> object_store::Result<()> {
    let objects: Vec<_> = store.list(Some(&folder)).try_collect().await?;

    let paths = stream::iter(objects).map(|object| Ok(object.location));
    store
        .delete_stream(paths.boxed())
        .map_ok(drop)
        .try_collect()
        .await
}

/// Also removes the temporary files of interrupted writes, which `object_store` neither lists nor deletes.
async fn remove_directory(folder: Path) -> object_store::Result<()> {
    let path = PathBuf::from(format!("/{folder}"));

    match spawn_blocking(|| fs::remove_dir_all(path)).await? {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(object_store::Error::Generic {
                store: "folder",
                source: error.into(),
            })
        }
        _ => Ok(()),
    }
}

fn s3_client(
    bucket: &str,
    location: &BucketLocation,
    credentials: &Credentials,
) -> Result<Arc<dyn ObjectStore>, BucketError> {
    // Fails only if the process has a provider already.
    let _installed = rustls::crypto::ring::default_provider().install_default();

    let mut builder = with_credentials(credentials)?
        .with_bucket_name(bucket)
        .with_retry(RETRIES)
        .with_config(
            AmazonS3ConfigKey::Client(ClientConfigKey::ConnectTimeout),
            "3s",
        )
        .with_http_connector(Connector)
        // Objects are authenticated by their encryption, so hashing them for the signature would add nothing.
        .with_unsigned_payload(true);

    if let Some(region) = &location.region {
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = &location.endpoint {
        builder = builder
            .with_config(
                AmazonS3ConfigKey::S3Endpoint,
                endpoint.trim_end_matches('/'),
            )
            .with_allow_http(endpoint.starts_with("http://"));
    }

    Ok(Arc::new(
        builder
            .build()
            .map_err(|error| BucketError::of(bucket, &error))?,
    ))
}

fn with_credentials(credentials: &Credentials) -> Result<AmazonS3Builder, BucketError> {
    match credentials {
        Credentials::None => Err(BucketError::NoCredentials),
        Credentials::OfHost => Ok(AmazonS3Builder::from_env()),
        Credentials::Static {
            access_key_id,
            secret_access_key,
            session_token,
        } => {
            let mut values = [access_key_id, secret_access_key]
                .into_iter()
                .chain(session_token);
            if values
                .any(|value| value.is_empty() || !value.bytes().all(|byte| byte.is_ascii_graphic()))
            {
                return Err(BucketError::BadCredentials);
            }

            let mut builder = AmazonS3Builder::new()
                .with_access_key_id(access_key_id)
                .with_secret_access_key(secret_access_key);
            if let Some(token) = session_token {
                builder = builder.with_token(token);
            }
            Ok(builder)
        }
    }
}
