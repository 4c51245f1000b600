//! Implements openraft's state machine: applies committed entries, publishes the state, and stores snapshots.

use std::{
    error::Error,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    app::{App, AppError},
    replica::{self, Encoder, Outlets, Replica},
    snapshots::Snapshots,
};
use crate::{
    log::Durable,
    types::{
        Batch, Entry, LogId, Outcomes, Snapshot, SnapshotBytes, SnapshotMeta, StorageError,
        StoredMembership, TypeConfig,
    },
};

/// Interval at which writing a snapshot is retried while the disk is full.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// The openraft instance.
pub(super) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The state machine, as used by openraft.
pub struct StateMachine {
    replica: Box<dyn Replica>,
    last: Option<LogId>,
    membership: StoredMembership,
    snapshots: Arc<Snapshots>,
    durable: Durable,
}

impl StateMachine {
    /// Creates the state machine from a snapshot, or from the application's default. It applies only entries that
    /// `durable` reports as on disk.
    pub fn new<A: App>(
        snapshots: Arc<Snapshots>,
        newest: Option<(SnapshotMeta, Bytes)>,
        durable: Durable,
    ) -> Result<(Self, Outlets<A>), AppError> {
        let (app, last, membership) = match newest {
            Some((meta, state)) => (A::restore(&state)?, meta.last_log_id, meta.last_membership),
            None => (A::default(), None, StoredMembership::default()),
        };

        let (replica, outlets) = replica::of(app, last.map_or(0, |id| id.index));
        let machine = Self {
            replica,
            last,
            membership,
            snapshots,
            durable,
        };
        Ok((machine, outlets))
    }

    fn apply_entry(&mut self, entry: Entry) -> Result<Outcomes, StorageError> {
        let id = entry.log_id;
        let outcomes = match entry.payload {
            EntryPayload::Blank => Outcomes::default(),
            EntryPayload::Normal(batch) => self.apply_batch(id, &batch)?,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(id), membership);
                Outcomes::default()
            }
        };
        self.last = Some(id);
        Ok(outcomes)
    }

    fn apply_batch(&mut self, id: LogId, batch: &Batch) -> Result<Outcomes, StorageError> {
        let mut outcomes = Vec::with_capacity(batch.0.len());
        for proposal in &batch.0 {
            // Catch the panic, because openraft would notice only at the next entry that its task has ended. The state
            // is not used afterwards.
            let outcome = catch_unwind(AssertUnwindSafe(|| self.replica.apply(proposal)))
                .map_err(|_| "the application panicked".into())
                .and_then(|applied| applied.map_err(|e| described(&e)))
                .map_err(|reason| StorageError::other(format!("entry {id}: {reason}")))?;
            outcomes.push(outcome.into());
        }
        Ok(Outcomes(outcomes))
    }

    fn publish(&self) {
        self.replica.publish(self.last.map_or(0, |id| id.index));
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotBytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), StorageError>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, StorageError>> + Unpin + OptionalSend,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        if let Some((last, _)) = entries.last() {
            self.durable.until(last.log_id.index).await?;
        }
        self.replica.take_substitute();

        let mut answers = Vec::new();
        for (entry, responder) in entries {
            let outcomes = self.apply_entry(entry)?;
            answers.extend(responder.map(|responder| (responder, outcomes)));
        }

        // Publish first, because a caller reads the state as soon as it has its answer.
        self.publish();
        for (responder, outcomes) in answers {
            responder.send(outcomes);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: self.membership.clone(),
            },
            encoder: self.replica.encoder(),
            snapshots: Arc::clone(&self.snapshots),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        SnapshotBytes(state): SnapshotBytes,
    ) -> Result<(), StorageError> {
        // Restore first, because a saved snapshot that cannot be decoded would prevent the next start.
        self.replica
            .restore(&state)
            .map_err(|e| StorageError::other(described(&e)))?;
        save(&self.snapshots, meta.clone(), state).await?;
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let snapshots = Arc::clone(&self.snapshots);
        let newest = spawn_blocking(move || snapshots.newest())
            .await?
            .map_err(|e| StorageError::other(described(&e)))?;
        Ok(newest.map(|(meta, state)| Snapshot {
            meta,
            snapshot: SnapshotBytes(state),
        }))
    }
}

/// Builds a snapshot while the state machine continues.
pub struct Builder {
    meta: SnapshotMeta,
    encoder: Encoder,
    snapshots: Arc<Snapshots>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotBytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let encoder = Arc::clone(&self.encoder);
        let state = Bytes::from(spawn_blocking(move || encoder()).await?);
        save(&self.snapshots, self.meta.clone(), state.clone()).await?;
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: SnapshotBytes(state),
        })
    }
}

async fn save(
    snapshots: &Arc<Snapshots>,
    meta: SnapshotMeta,
    state: Bytes,
) -> Result<(), StorageError> {
    let mut reported = false;
    loop {
        let snapshots = Arc::clone(snapshots);
        let meta = meta.clone();
        let state = state.clone();
        match spawn_blocking(move || snapshots.save(&meta, &state)).await? {
            Ok(()) => return Ok(()),
            // Retry, because an error would stop openraft. Waiting loses nothing: the log still has all entries.
            Err(error) if error.is_full() => {
                if !reported {
                    tracing::error!(
                        "the disk is full: writing a snapshot of the state waits for space"
                    );
                    reported = true;
                }
                sleep(FULL_PAUSE).await;
            }
            Err(error) => return Err(StorageError::other(described(&error))),
        }
    }
}

/// Joins an error and its causes into one text, because openraft keeps only text.
fn described(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
