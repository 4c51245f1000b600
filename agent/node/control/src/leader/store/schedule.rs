//! The leader's rounds: release files, write a backup if something changed, expire backups, and delete garbage.

use std::{io, sync::Arc, time::Duration};

use common::{blocking::blocking, cluster::Cluster, store_contents};
use domain::{Bucket, BucketIds, BucketSettings, Collector, ReleaseFiles, ReportBackups};
use os::ticks::next_tick;
use store::BucketError;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{
    errors::UpkeepError,
    session::{SavedState, Session, propose},
};
use crate::node::Node;

const TICK: Duration = Duration::from_secs(1);
/// Longest pause after a round that has failed or left work.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Longest time between two listings.
const LISTING_PAUSE: Duration = Duration::from_secs(24 * 3600);
/// Least number of rounds for each listing, within [`LISTING_PAUSE`].
const ROUNDS_PER_LISTING: u64 = 10;

/// Looks after the bucket while this node is the leader. Can be dropped at any point.
pub async fn run(node: Arc<Node>) {
    let mut upkeep: Option<Upkeep> = None;
    loop {
        next_tick(TICK).await;

        let Some(bucket) = bucket_to_keep(&node.cluster) else {
            upkeep = None;
            continue;
        };
        upkeep.take_if(|upkeep| upkeep.settings != bucket.settings);
        let upkeep = upkeep.get_or_insert_with(|| Upkeep::new(Arc::clone(&bucket.settings)));

        if let Err(error) = upkeep.tick(&node.cluster, &bucket).await {
            tracing::debug!(%error, "cannot record the upkeep of the store yet");
        }
    }
}

fn bucket_to_keep(cluster: &Cluster) -> Option<Bucket> {
    let state = cluster.state();
    let bucket = state.bucket.as_ref()?;
    (cluster.raft.status().leader == Some(cluster.here()) && !bucket.settings.is_read_only)
        .then(|| bucket.clone())
}

/// What a leader remembers between rounds. The next leader learns it again from the bucket.
struct Upkeep {
    settings: Arc<BucketSettings>,
    collector: Collector,
    newest: Option<SavedState>,
    last_round: Option<Instant>,
    last_listing: Option<Instant>,
    /// A listing that has not ended yet. It can take longer than many rounds.
    listing: Option<AbortOnDropHandle<Result<BucketIds, BucketError>>>,
    /// The log index at the start of the last round, if that round left nothing to do.
    settled_at: Option<u64>,
}

impl Upkeep {
    fn new(settings: Arc<BucketSettings>) -> Self {
        Self {
            settings,
            collector: Collector::default(),
            newest: None,
            last_round: None,
            last_listing: None,
            listing: None,
            settled_at: None,
        }
    }

    async fn tick(&mut self, cluster: &Cluster, bucket: &Bucket) -> Result<(), UpkeepError> {
        // An upload may be abandoned before the next round.
        self.collector
            .seen
            .uploads
            .extend(bucket.uploads.values().map(|upload| upload.id));

        let index = cluster.raft.published().borrow().index;
        if !self.is_round_due(cluster, bucket, index) {
            return Ok(());
        }

        self.last_round = Some(Instant::now());
        self.settled_at = None;
        let outcome = self.round(cluster).await;

        report(cluster, bucket, outcome.as_ref().err()).await?;
        self.settled_at = matches!(outcome, Ok(true)).then_some(index);
        Ok(())
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.settings.backup_every)
    }

    fn is_round_due(&self, cluster: &Cluster, bucket: &Bucket, index: u64) -> bool {
        // Ticks are not exact, and a round must not slip to the next one.
        let waited = self
            .last_round
            .map_or(Duration::MAX, |at| at.elapsed() + TICK / 2);
        let Some(settled_at) = self.settled_at else {
            return waited >= self.interval().min(RETRY_PAUSE);
        };

        let has_expired = || {
            !bucket
                .backups
                .expired(cluster.clock.cautious_now(), self.settings.keep_backups)
                .is_empty()
        };
        waited >= self.interval() && (settled_at != index || self.is_listing_due() || has_expired())
    }

    /// Only late and broken writes need a listing. Their remains stay about as long as deleted data does.
    fn is_listing_due(&self) -> bool {
        let rounds = self
            .settings
            .backup_every
            .saturating_mul(ROUNDS_PER_LISTING);
        let pause =
            Duration::from_millis(self.settings.keep_backups.max(rounds)).min(LISTING_PAUSE);
        self.last_listing.is_none_or(|at| at.elapsed() >= pause)
    }

    /// Returns false if garbage is left for the next round.
    async fn round(&mut self, cluster: &Cluster) -> Result<bool, UpkeepError> {
        let session = Session::open(cluster).await?;
        if session.settings != self.settings {
            return Err(UpkeepError::SettingsChanged);
        }
        session.adopt().await?;
        session.objects.check_owner().await?;

        self.collector.note_state(&session.latest().await?);
        let state = cluster.state();
        if !blocking(move || Ok(state.unneeded_bucket_files()))
            .await?
            .is_empty()
        {
            propose(cluster, ReleaseFiles.into()).await?;
        }

        // A full bucket takes no backup until something is deleted.
        let backed_up = self.back_up_changes(&session).await;
        let collected = self.collect(&session).await;
        backed_up.and(collected)
    }

    async fn back_up_changes(&mut self, session: &Session<'_>) -> Result<(), UpkeepError> {
        self.read_newest(session).await?;

        if let Some(newest) = &self.newest {
            let saved = Arc::clone(&newest.state);
            let state = session.cluster.state();
            if blocking(move || Ok(state.is_backed_up_by(&saved))).await? {
                return Ok(());
            }
        }

        self.set_newest(session.back_up().await?);
        Ok(())
    }

    /// Reads the newest backup if somebody else wrote it, and with each listing. A damaged one counts as none.
    async fn read_newest(&mut self, session: &Session<'_>) -> Result<(), UpkeepError> {
        let id = session.latest().await?.backups.newest().map(|(id, _)| id);
        let is_due = self.is_listing_due() && self.listing.is_none();
        self.newest
            .take_if(|newest| is_due || Some(newest.id) != id);

        if let Some(id) = id
            && self.newest.is_none()
        {
            match store_contents::read_backup(&session.objects, id).await {
                Ok(backup) => self.set_newest(SavedState {
                    id,
                    state: Arc::new(backup.state),
                }),
                Err(error) if error.is_damage() => tracing::warn!(%error, "writing a new backup"),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn set_newest(&mut self, saved: SavedState) {
        self.collector.note_backup(saved.id, &saved.state);
        self.newest = Some(saved);
    }

    async fn collect(&mut self, session: &Session<'_>) -> Result<bool, UpkeepError> {
        // No backup in the store names the latest uploads, which a newer backup from elsewhere may need.
        let cluster = session.cluster;
        if cluster
            .state()
            .has_second_chance(cluster.clock.cautious_now())
        {
            return Ok(true);
        }

        let backups = session.latest().await?.backups;
        session
            .expire(backups.expired(
                session.cluster.clock.cautious_now(),
                self.settings.keep_backups,
            ))
            .await?;

        // Listing and deleting each get a part of the time until the next backup.
        let limit = self.interval() / 3;
        let is_listed = !self.is_listing_due() || self.list(session, limit).await?;

        // The state must be newer than the listing, or a new upload would look like garbage.
        let bucket = session.latest().await?;
        for id in self.collector.unread(&bucket) {
            match store_contents::read_backup(&session.objects, id).await {
                Ok(backup) => self.collector.note_backup(id, &backup.state),
                Err(error) if error.is_damage() => {
                    return Err(UpkeepError::DeletionStopped(error));
                }
                Err(error) => return Err(error.into()),
            }
        }

        let Some(garbage) = self.collector.garbage(&bucket) else {
            return Ok(false);
        };
        let is_deleted = session
            .delete(garbage, &mut self.collector.seen, limit)
            .await?;
        Ok(is_listed && is_deleted)
    }

    /// Starts a listing, or waits for the one that runs. Returns false if it has not ended within `limit`.
    async fn list(&mut self, session: &Session<'_>, limit: Duration) -> Result<bool, UpkeepError> {
        let listing = self.listing.get_or_insert_with(|| {
            let objects = Arc::clone(&session.objects);
            AbortOnDropHandle::new(tokio::spawn(async move {
                store_contents::list_ids(&objects).await
            }))
        });
        let Ok(ended) = timeout(limit, listing).await else {
            return Ok(false);
        };

        self.listing = None;
        let listed = ended.map_err(io::Error::from)??;
        self.collector.seen.backups.extend(listed.backups);
        self.collector.seen.uploads.extend(listed.uploads);
        self.last_listing = Some(Instant::now());
        Ok(true)
    }
}

/// Records a round's error in the state, where every node's status and metrics find it.
async fn report(
    cluster: &Cluster,
    bucket: &Bucket,
    error: Option<&UpkeepError>,
) -> Result<(), UpkeepError> {
    use UpkeepError::{OldAuthority, Overtaken, Propose, Read, SettingsChanged};

    let problem = match error {
        Some(error @ (Propose(_) | Read(_) | SettingsChanged | OldAuthority | Overtaken)) => {
            tracing::info!(%error, "the upkeep of the store was interrupted");
            return Ok(());
        }
        Some(error) => error.to_string(),
        None => String::new(),
    };
    if problem == bucket.backups.problem {
        return Ok(());
    }

    if problem.is_empty() {
        tracing::info!("the upkeep of the store works again");
    } else {
        tracing::error!(problem, "the upkeep of the store fails");
    }
    propose(
        cluster,
        ReportBackups {
            owner: bucket.settings.owner,
            problem,
        }
        .into(),
    )
    .await
}
