//! Requests to the S3 service or the folder at a location.

use std::{fs, io, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use domain::{BucketLocation, ClusterId};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{
    GetOptions, ListResult, ObjectStore, ObjectStoreExt as _, local::LocalFileSystem, path::Path,
};
use reqwest::Url;
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

use crate::{
    credentials::Credentials,
    errors::{BucketError, Demand},
    s3::Service,
};

/// Time limit for a request about one object in a folder.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for listing or deleting many objects in a folder.
const BULK_TIMEOUT: Duration = Duration::from_secs(1800);
/// Maximum number of threads that a folder whose server hangs can block.
const FOLDER_THREADS: usize = 64;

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
    prefix: Path,
    kind: Kind,
}

enum Kind {
    S3(Service),
    Folder {
        store: Arc<dyn ObjectStore>,
        threads: Arc<Semaphore>,
    },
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
                prefix: join(&path, folder),
                kind: Kind::Folder {
                    store: Arc::new(LocalFileSystem::new().with_fsync(true)),
                    threads: Arc::new(Semaphore::new(FOLDER_THREADS)),
                },
            },
            Address::S3 { bucket, prefix } => Self {
                prefix: join(&prefix, folder),
                kind: Kind::S3(Service::open(bucket, location, credentials)?),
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
        let content = self.request(name, OBJECT_TIMEOUT, |store, path| {
            let options = GetOptions::new().with_range(range.clone());
            async move { store.get_opts(&path, options).await?.bytes().await }
        });

        match content.await {
            // Some services, such as Ceph with a policy for one prefix, deny access to an object that does not exist.
            Err(BucketError::Denied(_)) if self.is_unlisted(name).await => {
                Err(BucketError::Missing(name.to_owned()))
            }
            content => content,
        }
    }

    /// True if the folder of an object can be listed, and lacks the object.
    async fn is_unlisted(&self, name: &str) -> bool {
        let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
        let path = join(&self.prefix, name);
        let listing = self.list_one_level(folder).await;
        listing.is_ok_and(|listing| listing.objects.iter().all(|object| object.location != path))
    }

    /// Whether the service has given an object a version, which stays when the object is deleted.
    pub(crate) async fn has_version(&self, name: &str) -> Result<bool, BucketError> {
        let object = self.request(name, OBJECT_TIMEOUT, |store, path| async move {
            store.head(&path).await
        });
        Ok(object
            .await?
            .version
            .is_some_and(|version| version != "null"))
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

    async fn list_one_level(&self, folder: &str) -> Result<ListResult, BucketError> {
        self.request(folder, BULK_TIMEOUT, |store, path| async move {
            store.list_with_delimiter(Some(&path)).await
        })
        .await
    }

    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        let listing = self.list_one_level(folder).await?;
        Ok(listing
            .common_prefixes
            .iter()
            .filter_map(Path::filename)
            .map(str::to_owned)
            .collect())
    }

    pub(crate) async fn delete_folder(&self, folder: &str) -> Result<(), BucketError> {
        match self.kind {
            Kind::S3(_) => self.request(folder, BULK_TIMEOUT, delete_objects).await,
            Kind::Folder { .. } => {
                self.request(folder, BULK_TIMEOUT, |_, path| remove_directory(path))
                    .await
            }
        }
    }

    /// `limit` applies to a folder.
    async fn request<
        T: Send + 'static,
        Answer: Future<Output = object_store::Result<T>> + Send + 'static,
    >(
        &self,
        name: &str,
        limit: Duration,
        send: impl Fn(Arc<dyn ObjectStore>, Path) -> Answer,
    ) -> Result<T, BucketError> {
        let path = join(&self.prefix, name);
        match &self.kind {
            Kind::S3(service) => loop {
                let client = service.client();
                let error = match send(Arc::clone(&client.store), path.clone()).await {
                    Ok(answer) => return Ok(answer),
                    Err(error) => error,
                };
                match Demand::of(&error) {
                    Some(demand) if service.adapt(&client, demand)? => {}
                    _ => return Err(BucketError::of(name, &error, &service.credentials)),
                }
            },
            Kind::Folder { store, threads } => {
                let call = occupying_thread(Arc::clone(threads), send(Arc::clone(store), path));
                let answer = timeout(limit, call)
                    .await
                    .map_err(|_| BucketError::Silent)?;
                answer.map_err(|error| BucketError::of(name, &error, &Credentials::None))
            }
        }
    }
}

fn join(prefix: &Path, name: &str) -> Path {
    prefix.parts().chain(Path::from(name).parts()).collect()
}

/// A call of the file system cannot be cancelled, so it keeps its permit after the caller has given up.
async fn occupying_thread<T: Send + 'static>(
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
