//! The folder of `fpagent run --volumes`, which several hosts mount.
//!
//! Each cluster has a subfolder, with a marker that holds a random id. An empty mount point has no marker, and another
//! file system has another id, so neither is taken for the folder in which a volume was created.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::blocking::blocking;
use domain::{ClusterId, State, VolumeLocation};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};
use ulid::Ulid;

use super::trash::Trash;

const MARKER: &str = "folder-id";
/// How long the file system may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct SharedFolder {
    /// The value of `--volumes`.
    pub mount: PathBuf,
    /// The cluster's subfolder.
    pub root: PathBuf,
    /// Held by the thread that reads the folder, so that a file system that hangs takes only one thread.
    reading: Arc<Mutex<()>>,
}

impl SharedFolder {
    /// Does not touch the folder: the agent must start without it.
    pub fn new(mount: &Path, cluster: ClusterId) -> io::Result<Self> {
        let mount = std::path::absolute(mount)?;
        Ok(Self {
            root: mount.join(cluster.to_string()),
            mount,
            reading: Arc::default(),
        })
    }

    /// The folder that the cluster may use. A trial has the id of its original, whose files it would change and delete.
    pub(super) fn for_cluster(&self, state: &State) -> Self {
        let mut folder = self.clone();
        if state.is_trial {
            folder.root.set_extension("trial");
        }
        folder
    }

    /// The id in the marker. `None` if there is no marker.
    pub async fn id(&self) -> io::Result<Option<u128>> {
        let marker = self.root.join(MARKER);
        match self.read(|| fs::read_to_string(marker)).await {
            Ok(text) => Ok(Some(
                text.trim().parse::<Ulid>().map_err(io::Error::other)?.0,
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// [`Self::root`] without links, or unchanged while the folder is missing or does not answer.
    pub(super) async fn real_root(&self) -> PathBuf {
        let root = self.root.clone();
        let real = self.read(|| fs::canonicalize(root)).await;
        real.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot resolve the path of the shared directory of volumes");
            self.root.clone()
        })
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let deadline = Instant::now() + TIMEOUT;
        let turn = timeout_at(deadline, Arc::clone(&self.reading).lock_owned()).await?;
        let result = blocking(move || {
            let _turn = turn;
            read()
        });
        timeout_at(deadline, result).await?
    }

    /// Like [`Self::id`], but first writes the marker if the cluster has no shared folder yet.
    pub(super) async fn identify(&self, state: &State) -> io::Result<Option<u128>> {
        if self.id().await?.is_none() && Self::known_ids(state).next().is_none() {
            let folder = self.clone();
            blocking(move || folder.mark()).await?;
        }
        self.id().await
    }

    /// The ids of the shared folders that nodes have reported, or that have volumes.
    pub fn known_ids(state: &State) -> impl Iterator<Item = u128> {
        let of_volumes = state
            .volumes
            .values()
            .filter_map(|volume| match volume.location {
                VolumeLocation::Shared { folder } => Some(folder),
                _ => None,
            });
        state
            .nodes
            .values()
            .filter_map(|node| node.shared_folder)
            .chain(of_volumes)
    }

    /// Of several hosts that do this at once, the first one chooses the id.
    fn mark(&self) -> io::Result<()> {
        let mount = fs::File::open(&self.mount)?;
        Trash::of(&self.root).create()?;
        mount.sync_all()?;

        let mut marker = tempfile::NamedTempFile::new_in(&self.root)?;
        writeln!(marker, "{}", Ulid::generate())?;
        marker.as_file().sync_all()?;
        match marker.persist_noclobber(self.root.join(MARKER)) {
            Err(failed) if failed.error.kind() != io::ErrorKind::AlreadyExists => Err(failed.error),
            _ => fs::File::open(&self.root)?.sync_all(),
        }
    }
}

#[cfg(test)]
mod tests {
    use domain::Node;

    use super::*;

    #[tokio::test]
    async fn resolving_the_root_does_not_wait_for_a_file_system_that_hangs() {
        let mount = tempfile::tempdir().unwrap();
        let link = mount.path().join("link");
        std::os::unix::fs::symlink(".", &link).unwrap();
        let folder = SharedFolder::new(&link, ClusterId(1)).unwrap();
        folder.mark().unwrap();
        assert_eq!(
            folder.real_root().await,
            folder.root.canonicalize().unwrap()
        );

        let _hanging_read = folder.reading.lock().await;
        tokio::time::pause();
        assert_eq!(folder.real_root().await, folder.root);
    }

    #[tokio::test]
    async fn each_cluster_marks_a_folder_once_and_never_an_empty_mount_point() {
        let mount = tempfile::tempdir().unwrap();
        let [one, other] =
            [1, 2].map(|cluster| SharedFolder::new(mount.path(), ClusterId(cluster)).unwrap());
        let mut state = State::default();

        let id = one.identify(&state).await.unwrap();
        assert!(id.is_some());
        one.mark().unwrap();
        assert_eq!(one.id().await.unwrap(), id);
        assert_ne!(other.identify(&state).await.unwrap(), id);

        state.nodes.insert(
            1,
            Arc::new(Node {
                shared_folder: id,
                ..Node::new(1, "node1", "", 0)
            }),
        );
        fs::remove_dir_all(&one.root).unwrap();
        assert_eq!(one.identify(&state).await.unwrap(), None);
        assert!(!one.root.exists());
    }
}
