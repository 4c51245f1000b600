//! Compares two VMs or snapshots, for `Diff` and `OpenChanges` of `HistoryService`. Both guests list their files in one order, and the lists
//! are merged as they arrive, so memory does not grow with the number of files. Related guests list only the
//! [`suspects`].

mod entry;
mod old_guest;
mod program;
mod survey;
mod suspects;

use std::{collections::BTreeSet, os::unix::ffi::OsStrExt as _, path::PathBuf, time::Duration};

use proto::v1::{DiffRequest, Difference, FrozenForks, OpenChangesResponse};
use similar::TextDiff;
use tokio::{sync::mpsc, try_join};
use tree::Question;

use self::{
    entry::Pair,
    survey::{Sides, Survey},
    suspects::NoSuspects,
};
pub use self::{
    old_guest::ADVICE as OLD_GUEST_ADVICE,
    program::{Program, garbled, mounts_of_old, with_fpguest},
};
use crate::{failure::Failure, map::lease::Lease, reach::Reach, throwaway};

const TIME_LIMIT: Duration = Duration::from_secs(3600);
/// Number of files whose contents one request reads.
const BATCH: usize = 2000;
/// Number of texts in one answer. Each may have 1 MiB.
const TEXTS: usize = 30;
/// Time after which the search for the shortest patch of a file settles for a longer one.
const PATCH_TIME: Duration = Duration::from_secs(1);

pub struct Comparison {
    /// Both sides must be sources of a fork.
    pub request: DiffRequest,
    /// The time up to which both sides have the same history, in seconds since the epoch. 0 if they are not related.
    pub parted: u64,
    /// The node's `fpguest`.
    pub guest_program: PathBuf,
}

impl Comparison {
    /// Sends the differences to `results`. Closing the receiver ends the comparison.
    pub async fn describe(
        &self,
        reach: &Reach,
        results: &mpsc::Sender<Difference>,
    ) -> Result<(), Failure> {
        // Two forks of one state could differ by what their programs do before they are stopped.
        if self.request.before == self.request.after {
            return Ok(());
        }

        self.with_sides(reach, results, async |sides, _| {
            let path = &self.request.path;
            let root = if path.is_empty() { "/" } else { path };
            self.files(sides, root, async |sides, changed| {
                if self.request.patch {
                    return send_patches(sides, changed, results).await;
                }
                for pair in changed {
                    send(results, pair.describe()).await;
                }
                Ok(())
            })
            .await?;

            if path.is_empty() {
                send_activity(&sides.old.activity, &sides.new.activity, results).await;
            }
            Ok(())
        })
        .await
    }

    /// Sends `forks` with the names of the temporary forks, and then the paths that differ. The forks stay until the receiver
    /// is closed.
    pub async fn list(
        &self,
        reach: &Reach,
        forks: FrozenForks,
        results: &mpsc::Sender<OpenChangesResponse>,
    ) -> Result<(), Failure> {
        self.with_sides(reach, results, async |sides, lease| {
            let forks = Some(FrozenForks {
                before_vm: sides.old.vm.clone(),
                before_program: sides.old.fpguest.to_owned(),
                after_vm: sides.new.vm.clone(),
                after_program: sides.new.fpguest.to_owned(),
                lease: lease.id().to_owned(),
                ..forks
            });
            send(
                results,
                OpenChangesResponse {
                    forks,
                    ..Default::default()
                },
            )
            .await;

            self.files(sides, &self.request.path, async |_, changed| {
                let paths = changed
                    .iter()
                    .map(|pair| pair.entry().marked_path().into())
                    .collect();
                send(
                    results,
                    OpenChangesResponse {
                        paths,
                        ..Default::default()
                    },
                )
                .await;
                Ok(())
            })
            .await?;

            send(
                results,
                OpenChangesResponse {
                    complete: true,
                    ..Default::default()
                },
            )
            .await;
            std::future::pending().await
        })
        .await
    }

    /// Runs `work` with a frozen fork of each side, unless `results` is closed first.
    async fn with_sides<T>(
        &self,
        reach: &Reach,
        results: &mpsc::Sender<T>,
        work: impl AsyncFnOnce(&mut Sides, &Lease<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        throwaway::with_lease(reach, async |lease| {
            let working = async {
                let (old, new) = try_join!(
                    Survey::begin(reach, lease, &self.request.before, &self.guest_program),
                    Survey::begin(reach, lease, &self.request.after, &self.guest_program)
                )?;
                work(&mut Sides { old, new }, lease).await
            };
            tokio::select! {
                worked = working => worked,
                () = results.closed() => Ok(()),
                () = tokio::time::sleep(TIME_LIMIT) => {
                    Err(Failure::refused("the comparison has taken an hour", "narrow it with a path"))
                }
            }
        }).await
    }

    /// Tells the guests which files to list. Returns true if these are all files below `root`.
    async fn select(&self, sides: &mut Sides, root: &str) -> Result<bool, Failure> {
        let suspects = match self.parted {
            0 => Err(NoSuspects::Unavailable),
            parted => suspects::find(sides, root, parted).await,
        };
        match suspects {
            Ok(places) => sides.ask(Question::Places(places)).await.and(Ok(false)),
            Err(NoSuspects::Unavailable) => {
                sides.ask(Question::Root(root.into())).await.and(Ok(true))
            }
            Err(NoSuspects::Failed(failure)) => Err(failure),
        }
    }

    /// Calls `report` with each batch of the files that differ.
    async fn files(
        &self,
        sides: &mut Sides,
        root: &str,
        report: impl AsyncFn(&mut Sides, &[Pair]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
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
                (None, None) => break,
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
                self.keep_different(sides, &mut batch).await?;
                report(sides, &std::mem::take(&mut batch)).await?;
            }
        }
        self.keep_different(sides, &mut batch).await?;
        report(sides, &batch).await
    }

    /// Removes from `batch` the files whose contents turn out to be equal.
    async fn keep_different(
        &self,
        sides: &mut Sides,
        batch: &mut Vec<Pair>,
    ) -> Result<(), Failure> {
        let undecided = paths(
            batch
                .iter()
                .filter(|pair| pair.differs(self.parted).is_none()),
        );
        let [old, new] = sides
            .ask(Question::Sums(undecided))
            .await?
            .ok_or_else(garbled)?;
        let mut are_equal = old.iter().zip(&new).map(|(old, new)| old == new);
        batch.retain(|pair| pair.differs(self.parted).is_some() || are_equal.next() != Some(true));
        Ok(())
    }
}

async fn send_patches(
    sides: &mut Sides,
    changed: &[Pair],
    results: &mpsc::Sender<Difference>,
) -> Result<(), Failure> {
    for batch in changed.chunks(TEXTS) {
        let texts = sides.ask(Question::Texts(paths(batch.iter()))).await?;
        let [old, new] = texts
            .filter(|texts| texts.iter().all(|side| side.len() == batch.len()))
            .ok_or_else(garbled)?;

        for ((pair, old), new) in batch.iter().zip(old).zip(new) {
            let difference = Difference {
                patch: patch(&old, &new),
                ..pair.describe()
            };
            send(results, difference).await;
        }
    }
    Ok(())
}

/// Sends the programs and listening ports that only one side has.
async fn send_activity(
    old: &BTreeSet<String>,
    new: &BTreeSet<String>,
    results: &mpsc::Sender<Difference>,
) {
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
            let difference = Difference {
                kind: kind.into(),
                change: change.into(),
                name: name.trim().into(),
                ..Default::default()
            };
            send(results, difference).await;
        }
    }
}

async fn send<T>(results: &mpsc::Sender<T>, result: T) {
    let _with_sides_notices = results.send(result).await;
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
