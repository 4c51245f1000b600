//! Compares two VMs or snapshots, for `HistoryService.Diff`. Both guests list their files in one order, and the lists
//! are merged as they arrive, so memory does not grow with the number of files. Related guests list only the
//! [`suspects`].

mod entry;
mod survey;
mod suspects;

use std::{collections::BTreeSet, os::unix::ffi::OsStrExt as _, path::PathBuf, time::Duration};

use proto::v1::{DiffRequest, Difference};
use similar::TextDiff;
use tokio::{sync::mpsc, try_join};

use self::{
    entry::Pair,
    survey::{Sides, Survey, garbled},
    suspects::NoSuspects,
};
use crate::{failure::Failure, map::lease::Lease, reach::Reach, throwaway};

const TIME_LIMIT: Duration = Duration::from_secs(3600);
/// Number of files whose contents one request reads.
const BATCH: usize = 2000;
/// Time after which the search for the shortest patch of a file settles for a longer one.
const PATCH_TIME: Duration = Duration::from_secs(1);

pub struct Comparison {
    /// Both sides must be sources of a fork.
    pub request: DiffRequest,
    /// The time up to which both sides have the same history, in seconds since the epoch. 0 if they are not related.
    pub parted: u64,
    /// The node's `fpguest`.
    pub guest_program: PathBuf,
    /// Closing the receiver ends the comparison.
    pub results: mpsc::Sender<Difference>,
}

impl Comparison {
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        // Two forks of one state could differ by what their programs do before they are stopped.
        if self.request.before == self.request.after {
            return Ok(());
        }

        throwaway::with_lease(reach, async |lease| {
            tokio::select! {
                compared = self.compare(reach, lease) => compared,
                () = self.results.closed() => Ok(()),
                () = tokio::time::sleep(TIME_LIMIT) => {
                    Err(Failure::refused("the comparison has taken an hour", "narrow it with a path"))
                }
            }
        }).await
    }

    async fn compare(&self, reach: &Reach, lease: &Lease<'_>) -> Result<(), Failure> {
        let DiffRequest {
            before,
            after,
            path,
            ..
        } = &self.request;
        let (old, new) = try_join!(
            Survey::begin(reach, lease, before, &self.guest_program),
            Survey::begin(reach, lease, after, &self.guest_program)
        )?;

        let mut sides = Sides { old, new };

        if !path.is_empty() {
            return self.files(&mut sides, path).await;
        }
        self.files(&mut sides, "/").await?;
        self.activity(&sides.old.activity, &sides.new.activity)
            .await;
        Ok(())
    }

    /// Sends the programs and listening ports that only one side has.
    async fn activity(&self, old: &BTreeSet<String>, new: &BTreeSet<String>) {
        for kind in ["program", "port"] {
            for line in old.symmetric_difference(new) {
                let Some(name) = line.strip_prefix(kind) else {
                    continue;
                };
                let change = if new.contains(line) {
                    "added"
                } else {
                    "removed"
                };
                self.send(Difference {
                    kind: kind.into(),
                    change: change.into(),
                    name: name.trim().into(),
                    ..Default::default()
                })
                .await;
            }
        }
    }

    /// Tells the guests which files to list. Returns true if these are all files below `root`.
    async fn select(&self, sides: &mut Sides, root: &str) -> Result<bool, Failure> {
        let suspects = match self.parted {
            0 => Err(NoSuspects::Unavailable),
            parted => suspects::find(sides, root, parted).await,
        };
        match suspects {
            Ok(places) => sides.ask("places", &places).await.and(Ok(false)),
            Err(NoSuspects::Unavailable) => sides.ask("root", &[root.into()]).await.and(Ok(true)),
            Err(NoSuspects::Failed(failure)) => Err(failure),
        }
    }

    async fn files(&self, sides: &mut Sides, root: &str) -> Result<(), Failure> {
        let lists_all = self.select(sides, root).await?;
        let (mut old, mut new) = try_join!(sides.old.next_file(), sides.new.next_file())?;
        if lists_all && old.is_none() && new.is_none() {
            return Err(Failure::refused(format!("neither side has {root:?}"), ""));
        }

        let mut batch = Vec::new();
        loop {
            let order = old
                .as_ref()
                .zip(new.as_ref())
                .map(|(old, new)| old.path.cmp(&new.path));
            let pair = match (
                old.take_if(|_| order.is_none_or(|order| order.is_le())),
                new.take_if(|_| order.is_none_or(|order| order.is_ge())),
            ) {
                (Some(old), Some(new)) => Pair::Both(old, new),
                (Some(old), None) => Pair::Removed(old),
                (None, Some(new)) => Pair::Added(new),
                (None, None) => return self.report(sides, batch).await,
            };

            match pair {
                Pair::Both(..) => {
                    (old, new) = try_join!(sides.old.next_file(), sides.new.next_file())?
                }
                Pair::Removed(_) => old = sides.old.next_file().await?,
                Pair::Added(_) => new = sides.new.next_file().await?,
            }

            if pair.differs(self.parted) != Some(false) {
                batch.push(pair);
            }
            if batch.len() == BATCH {
                self.report(sides, std::mem::take(&mut batch)).await?;
            }
        }
    }

    /// Sends those of `batch` that really differ.
    async fn report(&self, sides: &mut Sides, mut batch: Vec<Pair>) -> Result<(), Failure> {
        let undecided = paths(
            batch
                .iter()
                .filter(|pair| pair.differs(self.parted).is_none()),
        );
        let [old, new] = sides.ask("sums", &undecided).await?.ok_or_else(garbled)?;
        let mut are_equal = old.iter().zip(&new).map(|(old, new)| old == new);
        batch.retain(|pair| pair.differs(self.parted).is_some() || are_equal.next() != Some(true));

        if self.request.patch {
            return self.send_patches(sides, &batch).await;
        }
        for pair in batch {
            self.send(pair.describe()).await;
        }
        Ok(())
    }

    async fn send_patches(&self, sides: &mut Sides, changed: &[Pair]) -> Result<(), Failure> {
        let paths = paths(changed.iter());
        sides.old.request("texts", &paths).await;
        sides.new.request("texts", &paths).await;

        let mut changed = changed.iter();
        loop {
            match (
                changed.next(),
                sides.old.record().await?,
                sides.new.record().await?,
            ) {
                (Some(pair), Some(old), Some(new)) => {
                    let patch = patch(&old, &new);
                    self.send(Difference {
                        patch,
                        ..pair.describe()
                    })
                    .await;
                }
                (None, None, None) => return Ok(()),
                _ => return Err(garbled()),
            }
        }
    }

    async fn send(&self, difference: Difference) {
        let _run_notices = self.results.send(difference).await;
    }
}

fn paths<'a>(pairs: impl Iterator<Item = &'a Pair>) -> Vec<Vec<u8>> {
    pairs
        .map(|pair| pair.entry().path.as_os_str().as_bytes().to_vec())
        .collect()
}

fn patch(old: &[u8], new: &[u8]) -> String {
    match [old, new].map(|record| str::from_utf8(record).ok()?.strip_prefix('=')) {
        [Some(old), Some(new)] => TextDiff::configure()
            .timeout(PATCH_TIME)
            .diff_lines(old, new)
            .unified_diff()
            .to_string(),
        _ => "The file is binary, or larger than 1 MiB.\n".to_owned(),
    }
}
