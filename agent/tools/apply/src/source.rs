//! The base and the source of an apply, and the paths in which they differ.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    time::Duration,
};

use client::{
    diff::{OLD_GUEST_ADVICE, mounts_of_old},
    failure::Failure,
    map::lease::Lease,
    reach::Reach,
};
use proto::v1::{ChangeSource, FrozenForks, OpenChangesRequest, OpenChangesResponse};
use tokio::try_join;
use tonic::Streaming;
use tree::{Kind, names};
use ulid::Ulid;

use crate::handle::{Handle, garbled};

/// Limits for the changed paths, including those that are then left out: their number, and their bytes.
const MAX_LISTED: usize = 500_000;
const MAX_LISTED_BYTES: usize = 64 << 20;

#[derive(Default)]
pub struct Source {
    /// The base's directory.
    pub before: Handle,
    /// The source's directory.
    pub after: Handle,
    /// The paths that differ, each with whether it is a directory. The empty path is the root.
    pub changed: BTreeMap<Vec<u8>, bool>,
    /// The mount points at which the two sides have different file systems. The empty path is one at or above the root.
    pub mounts: BTreeSet<Vec<u8>>,
    /// Deleted files that are known to have moved to paths which are not among the changes.
    pub moved_away: BTreeSet<Vec<u8>>,
    /// The absolute path of the root in both guests.
    pub root: Vec<u8>,
    /// Set if the root is the parent of what the user has named: that name.
    pub only: Option<Vec<u8>>,
    /// The source as the user has named it.
    pub name: String,
    /// The id of the base.
    pub base: String,
    /// The id of the source's VM, also if the source is a snapshot of it.
    pub vm: String,
    /// The VMs between the source and the base, nearest first. Each has the [`Self::at`] of the moment when it was left.
    pub ancestors: Vec<(String, u128)>,
    /// Greater than for all earlier applies.
    pub at: u128,
    /// What the changes include against the user's expectation.
    pub warnings: Vec<String>,
}

/// Runs `work` with the frozen forks of `changes`, and then deletes them. `target_vm` is empty for a local target.
pub async fn with_source<T>(
    reach: &Reach,
    changes: &ChangeSource,
    target_vm: &str,
    work: impl AsyncFnOnce(&mut Source) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let request = OpenChangesRequest {
        changes: Some(changes.clone()),
        target_vm: target_vm.to_owned(),
    };
    let mut answers = reach
        .call(async |attempt| attempt.history().open_changes(request.clone()).await)
        .await?;
    let forks = answers
        .message()
        .await?
        .and_then(|first| first.forks)
        .ok_or_else(garbled)?;

    let outcome = match Source::read(reach, changes, &forks, &mut answers).await {
        Ok(mut source) => work(&mut source).await,
        Err(failure) => Err(failure),
    };

    // The end of the call deletes the forks too, but the user's next command could still find them in its quota.
    let _else_the_agent_does = Lease::existing(reach, forks.lease, String::new(), Duration::ZERO)
        .end()
        .await;
    outcome
}

impl Source {
    async fn read(
        reach: &Reach,
        changes: &ChangeSource,
        forks: &FrozenForks,
        answers: &mut Streaming<OpenChangesResponse>,
    ) -> Result<Self, Failure> {
        let root = forks.path.as_bytes();
        let starting = async {
            try_join!(
                Handle::start(reach, &forks.before_vm, &forks.before_program, ""),
                Handle::start(reach, &forks.after_vm, &forks.after_program, ""),
            )
        };
        // A comparison that fails deletes its forks before it reports why. So its error comes before that of a start.
        let (started, changed) =
            try_join!(async { Ok(starting.await) }, read_paths(answers, root))?;
        let (before, after) = started?;
        if before.is_old() || after.is_old() {
            check_same_mounts(reach, forks).await?;
        }

        Ok(Self {
            before,
            after,
            changed,
            mounts: BTreeSet::new(),
            root: root.to_vec(),
            name: changes.source.clone(),
            base: forks.base.clone(),
            vm: forks.source_vm.clone(),
            ancestors: forks
                .ancestors
                .iter()
                .map(|one| Ok((one.vm.clone(), moment(&one.snapshot)?)))
                .collect::<Result<_, Failure>>()?,
            at: moment(&forks.lease)?,
            moved_away: BTreeSet::new(),
            only: None,
            warnings: forks.warnings.clone(),
        })
    }

    /// The key of the record of applies from `vm` with this base.
    pub(crate) fn key(&self, vm: &str) -> String {
        format!("{vm} {}", self.base)
    }

    /// Opens both directories. If the source has a file at the root, or if `wants_parent`, opens their parents instead
    /// and makes the paths relative to that.
    pub async fn open(&mut self, wants_parent: bool) -> Result<(), Failure> {
        let ((before, _), (after, _)) =
            try_join!(self.before.open(&self.root), self.after.open(&self.root))?;
        if after == Kind::Missing && before != Kind::File {
            let root = names::show(&self.root);
            return Err(Failure::refused(
                format!("{} has no {root}", self.name),
                "to apply its deletion, name the directory above it",
            ));
        }
        if after == Kind::Directory && !wants_parent {
            self.compare_mounts().await?;
            if before != Kind::Directory {
                self.before = Handle::Empty;
            }
            self.changed.remove(b"".as_slice());
            return Ok(());
        }

        let (parent, name) = parent_and_name(&self.root).ok_or_else(garbled)?;
        let ((before, _), _) = try_join!(self.before.open(&parent), self.after.open(&parent))?;
        self.compare_mounts().await?;
        if before != Kind::Directory {
            self.before = Handle::Empty;
        }
        let changed = std::mem::take(&mut self.changed).into_iter();
        self.changed = changed
            .map(|(path, is_directory)| (names::join(&name, &path), is_directory))
            .collect();
        self.root = parent;
        self.only = Some(name);
        Ok(())
    }

    async fn compare_mounts(&mut self) -> Result<(), Failure> {
        if self.before.is_old() || self.after.is_old() {
            return Ok(());
        }
        let ((_, before), (root, after)) = try_join!(self.before.mounts(), self.after.mounts())?;
        let root = Path::new(OsStr::from_bytes(&root));
        let points = before.keys().chain(after.keys());
        for point in
            points.filter(|point| before.get(*point) != after.get(*point) && *point != b"/")
        {
            let point = Path::new(OsStr::from_bytes(point));
            if let Ok(below) = point.strip_prefix(root) {
                self.mounts.insert(below.as_os_str().as_bytes().to_vec());
            } else if root.starts_with(point) {
                self.mounts.insert(Vec::new());
            }
        }
        Ok(())
    }
}

/// An old guest cannot say where the links in a path lead, so any mount that only one side has could hide files of the source.
async fn check_same_mounts(reach: &Reach, forks: &FrozenForks) -> Result<(), Failure> {
    let (before, after) = try_join!(
        mounts_of_old(reach, &forks.before_vm),
        mounts_of_old(reach, &forks.after_vm)
    )?;
    // Systems mount and unmount these all the time, and nobody keeps work there.
    let is_volatile = |point: &[u8]| {
        [&b"/proc/"[..], b"/sys/", b"/run/user/"]
            .iter()
            .any(|top| point.starts_with(top))
    };
    let mut points = before
        .keys()
        .chain(after.keys())
        .filter(|point| !is_volatile(point));
    match points.find(|point| before.get(*point) != after.get(*point) && *point != b"/") {
        None => Ok(()),
        Some(point) => Err(Failure::refused(
            format!(
                "the source and its base have different mounts at {}, and their guest agent is too old to tell what that hides",
                names::show(point)
            ),
            OLD_GUEST_ADVICE,
        )),
    }
}

/// Ids begin with the time at which they were made.
fn moment(id: &str) -> Result<u128, Failure> {
    Ok(Ulid::from_string(id).map_err(|_| garbled())?.0)
}

/// Splits a path that a user has named. `None` if it does not end with a name.
pub(crate) fn parent_and_name(path: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let path = Path::new(OsStr::from_bytes(path));
    let parent = path.parent().map(|parent| parent.as_os_str().as_bytes())?;
    let parent = if parent.is_empty() { b"." } else { parent };
    Some((parent.to_vec(), path.file_name()?.as_bytes().to_vec()))
}

async fn read_paths(
    answers: &mut Streaming<OpenChangesResponse>,
    root: &[u8],
) -> Result<BTreeMap<Vec<u8>, bool>, Failure> {
    let root = Path::new(OsStr::from_bytes(root));
    let mut changed = BTreeMap::new();
    let mut bytes = 0;

    loop {
        let answer = answers.message().await?.ok_or_else(garbled)?;
        for path in &answer.paths {
            let relative = Path::new(OsStr::from_bytes(path))
                .strip_prefix(root)
                .map_err(|_| garbled())?;
            let relative = relative.as_os_str().as_bytes();
            if !relative.is_empty() && !names::is_valid(relative) {
                return Err(garbled());
            }
            bytes += path.len();
            changed.insert(relative.to_vec(), path.ends_with(b"/"));
        }

        if changed.len() > MAX_LISTED || bytes > MAX_LISTED_BYTES {
            let problem = "the source has more than 500,000 changed paths, or their names have more than 64 MiB";
            return Err(Failure::refused(problem, "name a smaller directory"));
        }
        if answer.complete {
            return Ok(changed);
        }
    }
}
