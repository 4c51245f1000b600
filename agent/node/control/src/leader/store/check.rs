//! `fpagent store check`: compares the bucket with the state and the kept backups, and repairs it on request.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::failure::chain;
use common::{cluster::Cluster, store_contents};
use domain::{
    Actor, BackupId, Bucket, BucketFile, BucketIds, Collector, Owned as _, State, UploadId,
    UploadIds,
};
use futures::{StreamExt as _, stream};
use proto::v1::{CheckStoreRequest, StoreCheck};
use storage::transfer::{Depth, check_upload};
use store::BucketError;
use tokio::sync::watch;

use super::{errors::UpkeepError, session::Session};

/// Maximum number of problems that are described.
const LISTED_PROBLEMS: usize = 100;
/// Maximum number of images and snapshots that one problem names.
const LISTED_USERS: usize = 3;
/// Number of files whose content is read at a time.
const READS: usize = 4;

const VERSIONS_NOTE: &str = "the bucket keeps versions, so deleted data stays unless a lifecycle rule removes it: the rule \
    needs NoncurrentVersionExpiration and ExpiredObjectDeleteMarker; see docs/guides/store.md";

/// Updates `report` as the check proceeds. Damage is a finding; a bucket that does not answer is an error.
pub async fn check(
    cluster: &Cluster,
    request: CheckStoreRequest,
    report: &watch::Sender<StoreCheck>,
) -> Result<(), UpkeepError> {
    let session = Session::open(cluster).await?;
    if request.repair || !session.settings.is_read_only {
        session.adopt().await?;
    }
    let mut check = Check {
        session,
        report,
        collector: Collector::default(),
        bad_backups: BTreeMap::new(),
        bad_uploads: BTreeMap::new(),
    };
    check.require_bucket().await?;

    check.collector.seen = store_contents::list_ids(&check.session.objects).await?;
    let bucket = check.session.latest().await?;
    check.read_backups(&bucket).await?;
    check.read_uploads(&bucket, request.read_data).await?;

    let garbage = check.collector.garbage(&bucket).unwrap_or_default();
    check.measure(&garbage).await?;

    // What was deleted during the check is not missing.
    check.require_bucket().await?;
    let bucket = check.session.latest().await?;
    check
        .bad_backups
        .retain(|id, _| bucket.backups.kept.contains_key(id));
    check.report_problems(&bucket);
    check.report_incomplete_backups(&bucket);
    check.report_versions(&bucket).await?;

    if request.repair {
        check.repair(&bucket, garbage).await?;
    }
    Ok(())
}

struct Check<'a> {
    session: Session<'a>,
    report: &'a watch::Sender<StoreCheck>,
    collector: Collector,
    /// What is missing or damaged, each with the error's text.
    bad_backups: BTreeMap<BackupId, String>,
    bad_uploads: BTreeMap<UploadId, String>,
}

impl Check<'_> {
    /// Fails for a folder that is not mounted, in which everything would seem lost.
    async fn require_bucket(&self) -> Result<(), BucketError> {
        let objects = &self.session.objects;
        if self.session.settings.is_read_only {
            objects
                .owner()
                .await?
                .map(drop)
                .ok_or(BucketError::Unclaimed)
        } else {
            objects.check_owner().await
        }
    }

    async fn read_backups(&mut self, bucket: &Bucket) -> Result<(), UpkeepError> {
        for id in self.collector.unread(bucket) {
            match store_contents::read_backup(&self.session.objects, id).await {
                Ok(backup) => self.collector.note_backup(id, &backup.state),
                Err(error) if error.is_damage() => {
                    self.bad_backups.insert(id, error.to_string());
                }
                Err(error) => return Err(error.into()),
            }
            self.report.send_modify(|report| report.backups += 1);
        }
        Ok(())
    }

    async fn read_uploads(&mut self, bucket: &Bucket, read_data: bool) -> Result<(), UpkeepError> {
        let mut ids: BTreeSet<UploadId> =
            bucket.files.values().map(|uploaded| uploaded.id).collect();
        ids.extend(self.collector.needs().values().flatten());
        self.report
            .send_modify(|report| report.total_files = ids.len() as u64);

        let objects = &self.session.objects;
        let depth = if read_data {
            Depth::Content
        } else {
            Depth::Sizes
        };
        let mut outcomes = stream::iter(ids)
            .map(|id| async move { (id, check_upload(objects, id, depth).await) })
            .buffer_unordered(if read_data {
                READS
            } else {
                store_contents::REQUESTS
            });

        while let Some((id, outcome)) = outcomes.next().await {
            match outcome {
                Ok(bytes) => self.report.send_modify(|report| report.bytes += bytes),
                Err(error) if error.is_damage() => {
                    self.bad_uploads.insert(id, chain(&error));
                }
                Err(error) => return Err(error.into()),
            }
            self.report.send_modify(|report| report.files += 1);
        }
        Ok(())
    }

    async fn measure(&self, garbage: &BucketIds) -> Result<(), BucketError> {
        let mut folders: Vec<String> = garbage
            .backups
            .iter()
            .copied()
            .map(store_contents::backup_folder)
            .collect();
        folders.extend(
            garbage
                .uploads
                .iter()
                .copied()
                .map(store_contents::upload_folder),
        );

        let mut sizes = stream::iter(folders)
            .map(|folder| store_contents::folder_bytes(&self.session.objects, folder))
            .buffer_unordered(store_contents::REQUESTS);
        while let Some(bytes) = sizes.next().await.transpose()? {
            self.report
                .send_modify(|report| report.unreferenced_bytes += bytes);
        }
        Ok(())
    }

    fn bad_files(&self, bucket: &Bucket) -> UploadIds {
        let files = bucket
            .files
            .iter()
            .map(|(file, uploaded)| (*file, uploaded.id));
        files
            .filter(|(_, id)| self.bad_uploads.contains_key(id))
            .collect()
    }

    fn report_problems(&self, bucket: &Bucket) {
        let state = self.session.cluster.state();
        let files = self.bad_files(bucket);

        let of_files = files
            .iter()
            .map(|(file, id)| format!("{}: {}", users_of(&state, *file), self.bad_uploads[id]));
        let problems = self
            .bad_backups
            .values()
            .cloned()
            .chain(of_files)
            .take(LISTED_PROBLEMS)
            .collect();

        self.report.send_modify(|report| {
            report.problems = problems;
            report.problem_count = (self.bad_backups.len() + files.len()) as u64;
        });
    }

    /// Such a backup cannot be repaired, and still restores the rest.
    fn report_incomplete_backups(&self, bucket: &Bucket) {
        for (id, needs) in self.collector.needs() {
            let lacking = needs
                .iter()
                .filter(|upload| self.bad_uploads.contains_key(upload))
                .count();
            if lacking > 0 && bucket.backups.kept.contains_key(id) {
                let note = format!(
                    "the backup {id} lacks {lacking} of its {} files",
                    needs.len()
                );
                self.report.send_modify(|report| report.notes.push(note));
            }
        }
    }

    /// Looks at the newest backup, because older objects may be from before the bucket kept versions.
    async fn report_versions(&self, bucket: &Bucket) -> Result<(), BucketError> {
        let Some((newest, _)) = bucket.backups.newest() else {
            return Ok(());
        };
        match self
            .session
            .objects
            .has_version(&store_contents::backup_object(newest))
            .await
        {
            Ok(true) => self
                .report
                .send_modify(|report| report.notes.push(VERSIONS_NOTE.to_owned())),
            Ok(false) | Err(BucketError::Missing(_) | BucketError::Denied(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Forgets bad files, so that nodes upload them again. Replaces bad backups, and deletes garbage.
    async fn repair(&mut self, bucket: &Bucket, garbage: BucketIds) -> Result<(), UpkeepError> {
        self.session.lose(self.bad_files(bucket)).await?;

        if !self.bad_backups.is_empty() {
            self.session.back_up().await?;
            self.session
                .expire(self.bad_backups.keys().copied().collect())
                .await?;
        }

        self.session
            .delete(garbage, &mut self.collector.seen, Duration::MAX)
            .await?;
        self.report
            .send_modify(|report| report.repaired = report.problem_count);
        Ok(())
    }
}

/// Names the images, snapshots and VMs that have a file.
fn users_of(state: &State, file: BucketFile) -> String {
    let by = Actor::cluster();
    let images = state
        .images
        .values()
        .filter(|image| image.bucket_files().any(|own| own == file));
    let mut users: Vec<String> = images
        .map(|image| format!("image {}", image.name_for(&by)))
        .collect();

    for snapshot in state.snapshots.values() {
        if snapshot
            .content
            .as_ref()
            .is_some_and(|content| content.bucket_files().any(|own| own == file))
        {
            users.push(match state.vms.get(&snapshot.vm.vm) {
                Some(vm) if !snapshot.is_named() => {
                    format!("a saved state of VM {}", vm.name_for(&by))
                }
                _ => format!("snapshot {}", snapshot.name_for(&by)),
            });
        }
    }

    match users.len() {
        0 => "a file that no image or snapshot needs".to_owned(),
        1..=LISTED_USERS => users.join(", "),
        count => format!(
            "{} and {} more",
            users[..LISTED_USERS].join(", "),
            count - LISTED_USERS
        ),
    }
}
