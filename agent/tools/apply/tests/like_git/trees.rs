//! Trees as values, in directories and in Git.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, Permissions},
    io::Write as _,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, PermissionsExt as _, symlink},
    },
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU64, Ordering},
};

use apply::{Handle, PatchOptions, Plan, Source, Target};
use client::failure::Failure;
use proto::v1::{ApplyOptions, ApplyResponse, OnConflict};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// Numbers the applies. It begins after those in the samples of records.
static CLOCK: AtomicU64 = AtomicU64::new(2000);

pub const ALL: ApplyOptions = ApplyOptions {
    on_conflict: 0,
    dry_run: false,
    include_ignored: true,
    again: false,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    File = 0o100_644,
    Executable = 0o100_755,
    Link = 0o120_000,
}

/// Files and links by their paths.
pub type Tree = BTreeMap<Vec<u8>, (Mode, Vec<u8>)>;

pub fn write(root: &Path, tree: &Tree) {
    fs::create_dir_all(root).unwrap();
    for (path, (mode, content)) in tree {
        let path = root.join(OsStr::from_bytes(path));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        if *mode == Mode::Link {
            symlink(OsStr::from_bytes(content), path).unwrap();
        } else {
            fs::write(&path, content).unwrap();
            fs::set_permissions(path, Permissions::from_mode(*mode as u32)).unwrap();
        }
    }
}

/// All paths below `root`, with their permissions and types.
fn walk(root: &Path) -> BTreeMap<Vec<u8>, fs::Metadata> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = entry.file_name().as_bytes().to_vec();
        if entry.file_type().unwrap().is_dir() {
            all.extend(
                walk(&entry.path())
                    .into_iter()
                    .map(|(path, found)| (tree::names::join(&name, &path), found)),
            );
        }
        all.insert(name, entry.metadata().unwrap());
    }
    all
}

pub fn read(root: &Path) -> Tree {
    let leaves = walk(root)
        .into_iter()
        .filter(|(_, found)| found.is_file() || found.is_symlink());
    let read = leaves.map(|(name, found)| {
        let path = root.join(OsStr::from_bytes(&name));
        let entry = match found.permissions().mode() & 0o100 {
            _ if found.is_symlink() => (
                Mode::Link,
                fs::read_link(path).unwrap().as_os_str().as_bytes().to_vec(),
            ),
            0 => (Mode::File, fs::read(path).unwrap()),
            _ => (Mode::Executable, fs::read(path).unwrap()),
        };
        (name, entry)
    });
    read.collect()
}

pub fn show(trees: &[Tree; 3]) -> String {
    let paths = BTreeSet::from_iter(trees.iter().flat_map(Tree::keys));
    let changed = paths.into_iter().filter(|path| {
        trees
            .iter()
            .any(|tree| tree.get(*path) != trees[0].get(*path))
    });
    let lines = changed.map(|path| {
        let versions = trees.each_ref().map(|tree| {
            tree.get(path)
                .map(|(mode, content)| format!("{mode:?} {}", content.escape_ascii()))
        });
        format!("{}: {versions:#?}\n", path.escape_ascii())
    });
    lines.collect()
}

/// The three directories of an apply.
pub struct Triple {
    pub base: PathBuf,
    pub target: PathBuf,
    pub source: PathBuf,
    pub home: TempDir,
    /// True if the target follows the rules for a VM, and the source has a record of it.
    pub in_vm: bool,
    /// See [`Source::mounts`]. Real mounts are tested with guests.
    pub mounts: Vec<&'static str>,
}

impl Triple {
    pub fn new(trees: [&Tree; 3]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let [base, target, source] =
            ["base", "target", "source"].map(|name| home.path().join(name));
        for (directory, tree) in [&base, &target, &source].into_iter().zip(trees) {
            write(directory, tree);
        }
        Self {
            base,
            target,
            source,
            home,
            in_vm: false,
            mounts: Vec::new(),
        }
    }

    /// Lists the changes as a `diff` does.
    pub async fn open_source(&self) -> Source {
        let sides = [&self.base, &self.source].map(|root| (walk(root), read(root)));
        let [old, new] = sides.each_ref().map(|(all, leaves)| {
            move |path| {
                all.get(path).map(|found: &fs::Metadata| {
                    (found.mode(), found.uid(), found.gid(), leaves.get(path))
                })
            }
        });
        let all = sides.iter().flat_map(|(all, _)| all);
        let changed = all
            .filter(|(path, _)| old(*path) != new(*path))
            .map(|(path, found)| (path.clone(), found.is_dir()));

        let (mut before, mut after) = (handle(&self.base), handle(&self.source));
        before.open(self.base.as_os_str().as_bytes()).await.unwrap();
        after
            .open(self.source.as_os_str().as_bytes())
            .await
            .unwrap();
        Source {
            before,
            after,
            changed: changed.collect(),
            root: self.source.as_os_str().as_bytes().to_vec(),
            name: "fork".to_owned(),
            vm: name(&self.source),
            at: CLOCK.fetch_add(1, Ordering::Relaxed).into(),
            mounts: self
                .mounts
                .iter()
                .map(|mount| mount.as_bytes().to_vec())
                .collect(),
            ..Source::default()
        }
    }

    pub fn apply(&self, options: ApplyOptions) -> ApplyResponse {
        self.apply_around(options, || {}).unwrap()
    }

    /// Runs `meanwhile` between the plan and the write.
    pub fn apply_around(
        &self,
        options: ApplyOptions,
        meanwhile: impl FnOnce(),
    ) -> Result<ApplyResponse, Failure> {
        block_on(async {
            let mut source = self.open_source().await;
            let mut target =
                Target::open(handle(&self.target), self.target.as_os_str().as_bytes()).await?;
            target.vm = self.in_vm.then(|| name(&self.target));
            let mut plan = Plan::new(&mut source, &mut target, options).await?;
            meanwhile();
            plan.write(&mut source, &mut target.handle).await?;
            Ok(plan.report())
        })
    }

    pub fn undo(&self, options: ApplyOptions) -> Result<ApplyResponse, Failure> {
        block_on(apply::undo(&self.target, records(&self.target), options))
    }

    /// The patch, as `diff --git` prints it in the target.
    pub fn patch(&self) -> Result<Vec<u8>, Failure> {
        let mut patch = Vec::new();
        let options = PatchOptions::for_directory(&self.target, false);
        block_on(async {
            apply::write_patch(&mut self.open_source().await, &options, &mut patch).await
        })?;
        Ok(patch)
    }
}

/// Where a side keeps its records. As in a VM, each side has its own.
pub fn records(side: &Path) -> PathBuf {
    side.with_extension("records")
}

fn name(side: &Path) -> String {
    side.file_name().unwrap().display().to_string()
}

fn handle(side: &Path) -> Handle {
    Handle::local(records(side))
}

pub fn copy(from: &Path, to: &Path) {
    write(to, &read(from));
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: Runtime = Builder::new_current_thread().build().unwrap();
    }
    RUNTIME.with(|runtime| runtime.block_on(work))
}

fn try_git(directory: &Path, arguments: &[&str], input: &[u8]) -> Output {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input).unwrap();
    std::io::Seek::rewind(&mut file).unwrap();

    let mut git = Command::new("git");
    git.args(arguments)
        .current_dir(directory)
        .env("GIT_CONFIG_GLOBAL", "/dev/null");
    git.stdin(Stdio::from(file)).output().unwrap()
}

pub fn git(directory: &Path, arguments: &[&str], input: &[u8]) -> Vec<u8> {
    let output = try_git(directory, arguments, input);
    assert!(
        output.status.success(),
        "git {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

pub struct Git {
    directory: PathBuf,
    temporary: Option<TempDir>,
}

impl Git {
    pub fn new() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        git(temporary.path(), &["init", "--bare"], b"");
        Self {
            directory: temporary.path().to_owned(),
            temporary: Some(temporary),
        }
    }

    pub fn existing(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            temporary: None,
        }
    }

    pub fn text(&self, arguments: &[&str]) -> String {
        String::from_utf8_lossy(&git(&self.directory, arguments, b""))
            .trim()
            .to_owned()
    }

    /// Makes a commit of each tree. Of each three, the first is the parent of the others.
    pub fn import<'a>(&self, trees: impl Iterator<Item = &'a Tree>) -> Vec<String> {
        let mut script = Vec::new();
        for (mark, tree) in (1..).zip(trees) {
            writeln!(
                script,
                "commit refs/heads/all\nmark :{mark}\ncommitter t <t> 0 +0000\ndata 0"
            )
            .unwrap();
            if mark % 3 == 0 {
                writeln!(script, "from :{}", mark - 2).unwrap();
            }
            writeln!(script, "deleteall").unwrap();
            for (path, (mode, content)) in tree {
                let path = String::from_iter(path.iter().map(|byte| format!("\\{byte:03o}")));
                writeln!(
                    script,
                    "M {:o} inline \"{path}\"\ndata {}",
                    *mode as u32,
                    content.len()
                )
                .unwrap();
                script.extend(content.iter().chain(b"\n"));
            }
            writeln!(script, "\nget-mark :{mark}").unwrap();
        }
        let commits = git(
            &self.directory,
            &["fast-import", "--quiet", "--force"],
            &script,
        );
        String::from_utf8(commits)
            .unwrap()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Returns the merged tree, and whether it has no conflict. A policy, or a foreign repository, needs Git 2.43.
    pub fn merge(
        &self,
        base: &str,
        target: &str,
        source: &str,
        policy: OnConflict,
    ) -> (String, bool) {
        let mut arguments = vec!["merge-tree", "--write-tree", target, source];
        if self.temporary.is_none() {
            arguments.extend(["-Xno-renames", "--merge-base", base]);
        }
        match policy {
            OnConflict::Target => arguments.insert(2, "-Xours"),
            OnConflict::Source => arguments.insert(2, "-Xtheirs"),
            _ => {}
        }

        let output = try_git(&self.directory, &arguments, b"");
        assert!(
            matches!(output.status.code(), Some(0 | 1)),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        (
            String::from_utf8_lossy(&output.stdout[..40]).into_owned(),
            output.status.success(),
        )
    }

    /// Reads a tree without its submodules.
    pub fn tree(&self, id: &str) -> Tree {
        let listing = git(&self.directory, &["ls-tree", "-rlz", id], b"");
        let mut entries = Vec::new();
        let mut ids = String::new();
        for line in listing
            .split(|byte| *byte == 0)
            .filter(|line| line.starts_with(b"10") || line.starts_with(b"12"))
        {
            let (fields, path) =
                line.split_at(line.iter().position(|byte| *byte == b'\t').unwrap());
            let fields = Vec::from_iter(str::from_utf8(fields).unwrap().split_whitespace());
            let mode = [Mode::File, Mode::Executable, Mode::Link]
                .into_iter()
                .find(|mode| format!("{:o}", *mode as u32) == fields[0]);
            entries.push((
                path[1..].to_vec(),
                mode.unwrap(),
                fields[3].parse::<usize>().unwrap(),
            ));
            ids += &format!("{}\n", fields[2]);
        }

        // Each content is between two line feeds.
        let contents = git(&self.directory, &["cat-file", "--batch="], ids.as_bytes());
        let mut rest = contents.as_slice();
        let mut take = |size| &rest.split_off(..size + 2).unwrap()[1..=size];
        entries
            .into_iter()
            .map(|(path, mode, size)| (path, (mode, take(size).to_vec())))
            .collect()
    }
}
