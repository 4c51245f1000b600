//! Implements `StoreService`.

mod nodes;
mod request;
mod setup;
mod sync;

use std::time::Duration;

use common::cluster::clock::timestamp;
use domain::{Bucket, SecondCopies, SetSecondCopies, State, UnsetBucket};
use futures::{StreamExt as _, stream};
use proto::{
    rpc::Answers,
    v1::{
        self, CheckStoreRequest, GetStoreRequest, SetSecondCopiesRequest, SetStoreRequest, Store,
        StoreCheck, StoreSync, SyncStoreRequest, UnsetStoreRequest,
        store_service_server::StoreService,
    },
};
use store::Credentials;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};
use trust::audit;

pub(crate) use self::nodes::StoreNodes;
use common::{blocking::blocking, cluster::vault::OpenVault, tasks::TaskTracker};
use control::leader;

use self::{
    nodes::in_time,
    request::StoreChange,
    setup::StoreSetup,
    sync::{Backlog, StoreSyncer},
};
use crate::{
    calls::{
        call::{asked, deadline, request_key},
        cluster_access::ClusterAccess,
    },
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Time between two messages about progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

from_node! {
    /// Implements `StoreService`.
    StoreApi {
        cluster: ClusterAccess,
        nodes: StoreNodes,
        setup: StoreSetup,
        syncer: StoreSyncer,
        cancel: CancellationToken,
        tasks: TaskTracker,
    }
}

impl StoreService for StoreApi {
    async fn set_store(&self, request: Request<SetStoreRequest>) -> Result<Store, Status> {
        let (by, deadline) = asked(&request)?;
        let change = StoreChange::parse(request.into_inner())?;
        audit::about(|| format!("store {}", change.location.url));

        self.setup.set(&by, change, deadline).await?;
        Ok(self.describe().await?)
    }

    async fn get_store(&self, request: Request<GetStoreRequest>) -> Result<Store, Status> {
        self.cluster.read(deadline(&request)).await?;

        let mut store = self.describe().await?;
        if store.location.is_some() {
            store.nodes = self.nodes.test_access().await;
        }
        Ok(store)
    }

    async fn sync_store(
        &self,
        request: Request<SyncStoreRequest>,
    ) -> Result<Answers<StoreSync>, Status> {
        self.cluster.read(deadline(&request)).await?;
        let objects = self.cluster.bucket().map_err(ApiError::from)?;

        // After a move or a restore, the state may list files that the store lacks, until the leader has adopted the store.
        // After a restore, it also belongs to the former cluster until then.
        let mut checked = in_time(objects.check_owner()).await;
        if matches!(checked, Ok(()) | Err(store::BucketError::TakenOver)) {
            let is_settled = |bucket: &Bucket| {
                bucket.backups.is_adopted
                    || bucket.settings.is_read_only
                    || !bucket.backups.problem.is_empty()
            };
            let adopted = self.cluster.wait_for(deadline(&request), |state| {
                state.bucket.as_ref().is_none_or(is_settled).then_some(())
            });
            adopted
                .await
                .ok_or(ApiError::from(store::BucketError::Silent))?;
            checked = in_time(objects.check_owner()).await;
        }
        checked.map_err(ApiError::from)?;

        let state = self.cluster.state();
        let syncer = self.syncer.clone();
        let (progress, latest) = watch::channel(StoreSync::default());
        Ok(self.stream_progress(latest, async move {
            syncer.sync(state, &progress).await?;
            Ok(StoreSync {
                done: true,
                ..StoreSync::default()
            })
        }))
    }

    async fn check_store(
        &self,
        request: Request<CheckStoreRequest>,
    ) -> Result<Answers<StoreCheck>, Status> {
        self.cluster.read(deadline(&request)).await?;
        let request = request.into_inner();
        audit::about(|| {
            if request.repair {
                "store, repair"
            } else {
                "store"
            }
            .to_owned()
        });

        // The requests of the check itself would wait for minutes for a silent store.
        let objects = self.cluster.bucket().map_err(ApiError::from)?;
        in_time(objects.owner()).await.map_err(ApiError::from)?;

        let cluster = self.cluster.clone();
        let (progress, latest) = watch::channel(StoreCheck::default());
        Ok(self.stream_progress(latest, async move {
            leader::store::check(&cluster, request, &progress)
                .await
                .map_err(sync::upkeep_failed)?;
            let found = progress.borrow().clone();
            Ok(StoreCheck {
                done: true,
                ..found
            })
        }))
    }

    async fn unset_store(&self, request: Request<UnsetStoreRequest>) -> Result<Store, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();

        let key = request_key(&request, |request| &mut request.request_id);
        let command = UnsetBucket {
            force: request.force,
        };
        self.cluster
            .change(&by, key, command.into(), deadline)
            .await?;
        Ok(self.describe().await?)
    }

    async fn set_second_copies(
        &self,
        request: Request<SetSecondCopiesRequest>,
    ) -> Result<Store, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let scope = match request.second_copies() {
            v1::SecondCopies::Off => SecondCopies::Off,
            v1::SecondCopies::Sandboxes => SecondCopies::Sandboxes,
            v1::SecondCopies::All => SecondCopies::All,
            v1::SecondCopies::Unspecified => {
                return Err(invalid("secondCopies", "must be off, sandboxes or all").into());
            }
        };

        let key = request_key(&request, |request| &mut request.request_id);
        self.cluster
            .change(&by, key, SetSecondCopies { scope }.into(), deadline)
            .await?;
        Ok(self.describe().await?)
    }
}

impl StoreApi {
    /// Describes the store from the state alone. This visits all files and snapshots, so it must not block other calls.
    async fn describe(&self) -> Result<Store, ApiError> {
        let cluster = self.cluster.clone();
        blocking(move || Ok(store_message(&cluster)))
            .await
            .map_err(|error| ApiError::Internal(error.to_string()))
    }

    /// Streams the `latest` progress of `work`, and then its result. The work ends with the stream, or with the agent.
    fn stream_progress<T: Clone + Send + Sync + 'static>(
        &self,
        latest: watch::Receiver<T>,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Answers<T> {
        let (answers, mut receiver) = mpsc::channel(1);
        self.tasks
            .spawn(self.cancel.clone().run_until_cancelled_owned(async move {
                tokio::select! {
                    result = work => drop(answers.send(result.map_err(Status::from)).await),
                    () = send_progress(latest, &answers) => {}
                }
            }));
        stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
    }
}

/// Returns when the caller has disconnected.
async fn send_progress<T: Clone>(
    latest: watch::Receiver<T>,
    answers: &mpsc::Sender<Result<T, Status>>,
) {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let progress = latest.borrow().clone();
        if answers.send(Ok(progress)).await.is_err() {
            return;
        }
    }
}

fn store_message(cluster: &ClusterAccess) -> Store {
    let state = cluster.state();
    let mut store = state
        .bucket
        .as_ref()
        .map(|bucket| bucket_message(cluster, &state, bucket))
        .unwrap_or_default();
    store.set_second_copies(match state.second_copies {
        SecondCopies::Off => v1::SecondCopies::Off,
        SecondCopies::Sandboxes => v1::SecondCopies::Sandboxes,
        SecondCopies::All => v1::SecondCopies::All,
    });
    store
}

fn bucket_message(cluster: &ClusterAccess, state: &State, bucket: &Bucket) -> Store {
    let settings = &bucket.settings;
    let secrets = OpenVault::open(state, &cluster.authority())
        .and_then(|vault| vault.bucket_secrets(settings));
    let backlog = Backlog::new(state, state.awaiting_upload().collect());

    Store {
        location: Some(request::location_message(&settings.location)),
        key_id: settings.key_id.clone(),
        host_credentials: secrets
            .is_some_and(|secrets| matches!(secrets.credentials, Credentials::OfHost)),
        read_only: settings.is_read_only,
        backup_every_ms: settings.backup_every,
        keep_backups_ms: settings.keep_backups,
        files: bucket.files.len() as u64,
        stored_bytes: bucket.files.values().map(|file| file.stored_bytes).sum(),
        waiting_objects: backlog.objects.len() as u64,
        waiting_bytes: backlog.bytes,
        backups: bucket.backups.kept.len() as u32,
        last_backup_at: bucket
            .backups
            .newest()
            .map(|(_, backup)| timestamp(backup.taken_at)),
        problem: bucket.backups.problem.clone(),
        ..Store::default()
    }
}
