//! Compares two VMs or snapshots, for `HistoryService.Diff`. Both guests list their files in one order, and the lists
//! are merged as they arrive, so memory does not grow with the number of files.

mod entry;
mod survey;

use std::{collections::BTreeSet, os::unix::ffi::OsStrExt as _, path::PathBuf, time::Duration};

use proto::v1::{DiffRequest, Difference};
use similar::TextDiff;
use tokio::{sync::mpsc, try_join};

use self::{
    entry::{Entry, Pair},
    survey::{Records, Survey, garbled},
};
use crate::{failure::Failure, map::lease::Lease, reach::Reach};

/// The forks are deleted this long after their agent was lost.
const LEASE: Duration = Duration::from_secs(30);
const TIME_LIMIT: Duration = Duration::from_secs(3600);
/// Number of files whose contents one program reads.
const BATCH: usize = 2000;
/// Time after which the search for the shortest patch of a file settles for a longer one.
const PATCH_TIME: Duration = Duration::from_secs(1);

pub struct Comparison {
    /// Both sides must be sources of a fork.
    pub request: DiffRequest,
    /// The time up to which both sides have the same history, in seconds since the epoch.
    pub parted: u64,
    /// The node's `fpguest`.
    pub guest_program: PathBuf,
    /// Closing the receiver ends the comparison.
    pub results: mpsc::Sender<Difference>,
}

impl Comparison {
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        let lease = Lease::take(reach, LEASE).await?;
        let compared = tokio::select! {
            compared = self.compare(reach, &lease) => compared,
            lost = lease.keep() => Err(lost),
            () = self.results.closed() => Ok(()),
            () = tokio::time::sleep(TIME_LIMIT) => {
                Err(Failure::refused("the comparison has taken an hour", "narrow it with a path"))
            }
        };
        compared.and(lease.end().await)
    }

    async fn compare(&self, reach: &Reach, lease: &Lease<'_>) -> Result<(), Failure> {
        let DiffRequest {
            before,
            after,
            path,
            ..
        } = &self.request;
        let sides = try_join!(
            Survey::begin(reach, lease, before, &self.guest_program),
            Survey::begin(reach, lease, after, &self.guest_program)
        )?;

        if !path.is_empty() {
            return self.files(&sides, path).await;
        }
        self.files(&sides, "/").await?;
        self.activity(&sides.0.activity, &sides.1.activity).await;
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

    async fn files(&self, sides: &(Survey<'_>, Survey<'_>), root: &str) -> Result<(), Failure> {
        let (mut olds, mut news) = run_both(sides, &["files", root], [].iter()).await?;
        let (mut old, mut new) = try_join!(next_entry(&mut olds), next_entry(&mut news))?;
        if old.is_none() && new.is_none() {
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

            if !matches!(pair, Pair::Added(_)) {
                old = next_entry(&mut olds).await?;
            }
            if !matches!(pair, Pair::Removed(_)) {
                new = next_entry(&mut news).await?;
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
    async fn report(
        &self,
        sides: &(Survey<'_>, Survey<'_>),
        batch: Vec<Pair>,
    ) -> Result<(), Failure> {
        let undecided = batch
            .iter()
            .filter(|pair| pair.differs(self.parted).is_none());
        let (mut olds, mut news) = run_both(sides, &["sums"], undecided).await?;
        let mut changed = Vec::new();
        for pair in batch {
            if pair.differs(self.parted).is_some()
                || olds.required().await? != news.required().await?
            {
                changed.push(pair);
            }
        }

        let mut texts = if self.request.patch {
            Some(run_both(sides, &["texts"], changed.iter()).await?)
        } else {
            None
        };
        for pair in changed {
            let mut difference = pair.describe();
            if let Some((olds, news)) = &mut texts {
                difference.patch = patch(&olds.required().await?, &news.required().await?);
            }
            self.send(difference).await;
        }
        Ok(())
    }

    async fn send(&self, difference: Difference) {
        let _run_notices = self.results.send(difference).await;
    }
}

async fn run_both(
    sides: &(Survey<'_>, Survey<'_>),
    words: &[&str],
    pairs: impl Iterator<Item = &Pair>,
) -> Result<(Records, Records), Failure> {
    let paths = pairs
        .flat_map(|pair| [pair.entry().path.as_os_str().as_bytes(), b"\0"])
        .collect::<Vec<_>>()
        .concat();
    try_join!(sides.0.run(words, &paths), sides.1.run(words, &paths))
}

async fn next_entry(records: &mut Records) -> Result<Option<Entry>, Failure> {
    records
        .next()
        .await?
        .map(|record| Entry::parse(&record).ok_or_else(garbled))
        .transpose()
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
