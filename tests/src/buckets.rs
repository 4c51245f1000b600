//! Stores for test clusters: a folder, or SeaweedFS behind a relay that injects faults.

mod relay;
mod seaweed;

use std::{fs, path::PathBuf};

use domain::{BucketLocation, BucketSettings};
use store::{Credentials, Key, Listed, Objects, Secrets};

use self::seaweed::Seaweed;
pub use self::{
    relay::{Faults, Relay, Traffic},
    seaweed::{ACCESS_KEY, SECRET_KEY},
};
use crate::{
    cluster::{self, Cluster},
    fpagent::{self, Answer},
    network::Namespace,
};

/// A store and the file of its key. Both outlive the clusters that use them.
#[derive(Debug)]
pub struct TestBucket {
    service: Option<Service>,
    folder: tempfile::TempDir,
}

#[derive(Debug)]
struct Service {
    relay: Relay,
    _server: Seaweed,
}

impl TestBucket {
    pub fn folder() -> anyhow::Result<Self> {
        let bucket = Self {
            service: None,
            folder: cluster::folder()?,
        };
        fs::create_dir(bucket.path())?;
        Ok(bucket)
    }

    /// Moves the calling thread into a network namespace without a link out, and starts SeaweedFS there. Start clusters
    /// afterwards. The test's name must contain `s3`, by which `deploy/test.sh` skips it where the server is missing.
    pub fn seaweed() -> anyhow::Result<Self> {
        Namespace::new()?.enter()?;

        let folder = cluster::folder()?;
        let service = Service {
            _server: Seaweed::start(folder.path())?,
            relay: Relay::start(seaweed::ADDRESS)?,
        };
        Ok(Self {
            service: Some(service),
            folder,
        })
    }

    /// Like [`Self::seaweed`], with a bucket that keeps versions.
    pub fn seaweed_with_versions() -> anyhow::Result<Self> {
        let bucket = Self::seaweed()?;
        seaweed::keep_versions()?;
        Ok(bucket)
    }

    /// The folder of a store from [`Self::folder`].
    pub fn path(&self) -> PathBuf {
        self.folder.path().join("store")
    }

    pub fn key_file(&self) -> PathBuf {
        self.folder.path().join("store.key")
    }

    /// # Panics
    ///
    /// If the store is a folder.
    pub fn relay(&self) -> &Relay {
        let Some(service) = &self.service else {
            panic!("a folder has no relay");
        };
        &service.relay
    }

    /// The arguments with which `store set` and `store restore` find the store.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![
            self.url(),
            "--key-file".to_owned(),
            self.key_file().display().to_string(),
        ];
        if let Some(service) = &self.service {
            arguments.extend(["--endpoint".to_owned(), service.relay.url()]);
        }
        arguments
    }

    pub fn environment(&self) -> [(&'static str, &'static str); 2] {
        [
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ]
    }

    /// Runs `store set` with further options, through the first node.
    pub fn set(&self, cluster: &Cluster, options: &[&str]) -> anyhow::Result<()> {
        let mut command =
            fpagent::command(None, Some(&cluster.node(1).address()), &["store", "set"]);
        command
            .args(self.arguments())
            .args(options)
            .envs(self.environment());

        Answer::from(command.output()?).success()
    }

    /// Restores a cluster of new agents. `options` include `--yes` or `--trial`.
    pub fn rebuild(&self, nodes: usize, options: &[&str]) -> anyhow::Result<Cluster> {
        let mut arguments = self.arguments();
        arguments.extend(options.iter().map(|option| (*option).to_owned()));
        Cluster::rebuild(nodes, &arguments, &self.environment())
    }

    /// The objects of all clusters, with names such as `owner` and `files/UPLOAD/index`. Does not use the relay.
    pub fn objects(&self) -> anyhow::Result<Vec<Listed>> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(self.list())
    }

    async fn list(&self) -> anyhow::Result<Vec<Listed>> {
        let settings = BucketSettings {
            location: BucketLocation {
                url: self.url(),
                endpoint: Some(format!("http://{}", seaweed::ADDRESS)),
                region: None,
            },
            ..Default::default()
        };
        let secrets = Secrets {
            key: Key::generate()?,
            credentials: Credentials::Static {
                access_key_id: ACCESS_KEY.to_owned(),
                secret_access_key: SECRET_KEY.to_owned(),
                session_token: None,
            },
        };

        let mut all = Vec::new();
        for cluster in store::clusters(&settings.location, &secrets.credentials).await? {
            all.extend(
                Objects::open(cluster, &settings, &secrets)?
                    .list("")
                    .await?,
            );
        }
        Ok(all)
    }

    fn url(&self) -> String {
        match self.service {
            Some(_) => format!("s3://{}/clusters", seaweed::BUCKET),
            None => self.path().display().to_string(),
        }
    }
}

/// Waits until the store has everything, and a backup of it.
pub fn sync(cluster: &Cluster) -> anyhow::Result<()> {
    cluster
        .node(1)
        .fp(&["--timeout", "10m", "store", "sync"])?
        .success()
}
