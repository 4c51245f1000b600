//! Asks Git what it ignores. Only Git knows all of its rules, and which files are tracked in spite of them.
//!
//! The rules that count are those after the apply, which has not been written yet. So Git gets the real repository, but a
//! temporary working tree that contains nothing but the future `.gitignore` files.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    ffi::{OsStr, OsString},
    fs,
    io::{self, Write as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use crate::message::IgnoreFiles;

pub const IGNORE_FILE: &str = ".gitignore";

/// Returns for each path below `root` whether Git would ignore it, if the files in `planned` replaced those on the disk.
/// The nearest repository above a path decides. Outside a working tree, Git ignores nothing.
pub fn ignored(root: &Path, paths: &[Vec<u8>], planned: &IgnoreFiles) -> io::Result<Vec<bool>> {
    let absolute = |path: &[u8]| root.join(OsStr::from_bytes(path));
    let planned = BTreeMap::from_iter(planned.iter().map(|(path, text)| (absolute(path), text)));
    let paths = Vec::from_iter(paths.iter().map(|path| absolute(path)));

    let is_top = |directory: &&Path| {
        directory.join(".git").is_file() || directory.join(".git/HEAD").exists()
    };
    let mut tops = BTreeMap::new();
    let mut by_top = BTreeMap::<&Path, Vec<&Path>>::new();
    for path in &paths {
        if let Some(top) = tops
            .entry(path.parent())
            .or_insert_with(|| path.ancestors().skip(1).find(is_top))
        {
            by_top.entry(top).or_default().push(path);
        }
    }

    let mut ignored = BTreeSet::new();
    for (top, paths) in by_top {
        ignored.extend(ignored_in(top, &paths, &planned)?);
    }
    Ok(paths.iter().map(|path| ignored.contains(path)).collect())
}

/// Returns those of `paths` that the repository at `top` ignores. All paths are absolute.
fn ignored_in(
    top: &Path,
    paths: &[&Path],
    planned: &BTreeMap<PathBuf, &Vec<u8>>,
) -> io::Result<Vec<PathBuf>> {
    // Unlike `strip_prefix`, this keeps a final slash. Without `./`, a name that begins with a colon would be a pattern.
    let start = top.join("").as_os_str().len();
    let relative = |path: &Path| [b"./", &path.as_os_str().as_bytes()[start..]].concat();

    let work_tree = tempfile::tempdir()?;
    let directories = paths.iter().flat_map(|path| {
        path.ancestors()
            .skip(1)
            .take_while(|directory| directory.starts_with(top))
    });
    for directory in BTreeSet::from_iter(directories) {
        let file = directory.join(IGNORE_FILE);
        let text = match planned.get(&file) {
            Some(text) => text.to_vec(),
            None if file.symlink_metadata().is_ok_and(|found| found.is_file()) => fs::read(&file)?,
            None => continue,
        };
        let copy = work_tree.path().join(OsStr::from_bytes(&relative(&file)));
        copy.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(copy, text)?;
    }

    // In a guest, root works in the repositories of other users. Git refuses those only if it has to search for them, and
    // before 2.38 no option overrides that. A monitor is the only program that these commands would start.
    let mut options =
        Vec::from(["-c", "core.fsmonitor=", "--work-tree=.", "--git-dir"].map(OsString::from));
    options.push(top.join(".git").into());
    if let Some(file) = run(
        work_tree.path(),
        &options,
        &["config", "-z", "--path", "core.excludesFile"],
        b"",
    )?
    .pop_first()
    {
        // This path may be relative to the real working tree.
        let setting =
            [OsStr::new("core.excludesFile"), top.join(file).as_os_str()].join(OsStr::new("="));
        options.extend(["-c".into(), setting]);
    }

    // With the index, Git would search all of it for each path.
    let input = Vec::from_iter(
        paths
            .iter()
            .flat_map(|path| relative(path).into_iter().chain([0])),
    );
    let matches = run(
        work_tree.path(),
        &options,
        &["check-ignore", "--no-index", "-z", "--stdin"],
        &input,
    )?;
    if matches.is_empty() {
        return Ok(Vec::new());
    }
    let tracked = run(work_tree.path(), &options, &["ls-files", "-z"], b"")?;
    let tracked = BTreeSet::from_iter(tracked.iter().map(|path| top.join(path)));
    let matches = matches.iter().map(|path| top.join(path));
    let has_tracked = |path: &PathBuf| {
        let next = tracked.range::<PathBuf, _>(path..).next();
        next.is_some_and(|next| next.starts_with(path))
    };
    Ok(matches.filter(|path| !has_tracked(path)).collect())
}

/// Which paths [`files`] lists.
#[derive(Clone, Copy)]
pub enum Selection {
    TrackedOrNotIgnored,
    NeitherTrackedNorIgnored,
    /// An ignored directory is one path.
    Ignored,
}

/// Lists paths below `directory`. A nested repository is one path.
pub fn files(directory: &Path, selection: Selection) -> io::Result<Vec<Vec<u8>>> {
    let mut arguments = vec!["ls-files", "-z", "--others", "--exclude-standard"];
    match selection {
        Selection::TrackedOrNotIgnored => arguments.push("--cached"),
        Selection::NeitherTrackedNorIgnored => {}
        Selection::Ignored => arguments.extend(["--ignored", "--directory"]),
    }
    let output = call(directory, &[], &arguments, b"")?;
    let paths = output
        .split(|byte| *byte == 0)
        .filter(|path| !path.is_empty());
    Ok(paths
        .map(|path| path.strip_suffix(b"/").unwrap_or(path).to_vec())
        .collect())
}

/// Returns the commit that is checked out, unless a file below `directory` differs from it.
pub fn clean_commit(directory: &Path) -> io::Result<Option<String>> {
    let status = [
        "--no-optional-locks",
        "status",
        "--porcelain",
        "--untracked-files=normal",
        "--ignore-submodules=none",
        ".",
    ];
    if !call(directory, &[], &status, b"")?.is_empty() {
        return Ok(None);
    }
    // The status leaves out files that are marked as unchanged, or as skipped.
    let marks = call(directory, &[], &["ls-files", "-v", "-z"], b"")?;
    let mut entries = marks.split(|byte| *byte == 0);
    if entries.any(|entry| !matches!(entry, [] | [b'H', ..])) {
        return Ok(None);
    }

    let output = call(
        directory,
        &[],
        &["rev-parse", "--verify", "-q", "HEAD"],
        b"",
    )?;
    let commit = String::from_utf8_lossy(&output);
    Ok(commit.lines().next().map(str::to_owned))
}

/// True if the repository at `directory` declares a submodule at `path`.
pub fn is_submodule(directory: &Path, path: &[u8]) -> io::Result<bool> {
    let arguments = [
        "config",
        "-z",
        "--file",
        ".gitmodules",
        "--get-regexp",
        r"\.path$",
    ];
    let entry = [b"\n", path].concat();
    let output = call(directory, &[], &arguments, b"")?;
    Ok(output
        .split(|byte| *byte == 0)
        .any(|one| one.ends_with(&entry)))
}

/// True if `commit` is checked out, or is an ancestor of the one that is. False also if Git has deleted it.
pub fn has_in_history(directory: &Path, commit: &str) -> bool {
    let base = call(directory, &[], &["merge-base", commit, "HEAD"], b"");
    base.is_ok_and(|base| base.trim_ascii() == commit.as_bytes())
}

/// Returns the user's own file of ignore rules, which need not exist.
pub fn personal_ignore_file(directory: &Path) -> io::Result<PathBuf> {
    let home = PathBuf::from(env::var_os("HOME").unwrap_or_default());
    let config = env::var_os("XDG_CONFIG_HOME").map_or(home.join(".config"), PathBuf::from);
    let set = call(
        directory,
        &[],
        &["config", "--path", "core.excludesFile"],
        b"",
    )?;
    Ok(match set.trim_ascii_end() {
        [] => config.join("git/ignore"),
        path => directory.join(OsStr::from_bytes(path)),
    })
}

/// Where Git keeps its data for a directory of a worktree.
pub struct Directories {
    pub own: PathBuf,
    /// The same for all worktrees of the repository.
    pub common: PathBuf,
    /// The directory's path in the worktree.
    pub prefix: PathBuf,
}

pub fn directories(directory: &Path) -> io::Result<Directories> {
    let arguments = [
        "rev-parse",
        "--git-dir",
        "--git-common-dir",
        "--show-prefix",
    ];
    let output = call(directory, &[], &arguments, b"")?;
    let mut lines = output.split(|byte| *byte == b'\n').map(OsStr::from_bytes);
    let mut next = || lines.next().unwrap_or_default();
    Ok(Directories {
        own: directory.join(next()),
        common: directory.join(next()),
        prefix: next().into(),
    })
}

/// Makes `directory` an empty repository.
pub fn init(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    run(directory, &[], &["init", "--quiet", "--template="], b"").map(drop)
}

/// Returns the paths that Git prints.
fn run(
    directory: &Path,
    options: &[OsString],
    arguments: &[&str],
    input: &[u8],
) -> io::Result<BTreeSet<PathBuf>> {
    let output = call(directory, options, arguments, input).map_err(|problem| {
        io::Error::other(format!(
            "Git cannot say which files it ignores: {problem}; correct that, or pass --include-ignored"
        ))
    })?;
    let paths = output
        .split(|byte| *byte == 0)
        .filter(|path| !path.is_empty());
    Ok(paths.map(|path| OsStr::from_bytes(path).into()).collect())
}

/// Returns Git's output.
fn call(
    directory: &Path,
    options: &[OsString],
    arguments: &[&str],
    input: &[u8],
) -> io::Result<Vec<u8>> {
    // A hook's variables would name another repository.
    let mut git = Command::new("git")
        .args(options)
        .args(arguments)
        .env_remove("GIT_DIR")
        .env_remove("GIT_INDEX_FILE")
        .env_remove("GIT_WORK_TREE")
        .current_dir(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot start git: {error}")))?;

    let stdin = git.stdin.take();
    let output = thread::scope(|scope| {
        // If Git does not take its input, its exit code says so.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input)));
        git.wait_with_output()
    })?;

    // 1 means that nothing is ignored, or that a setting is absent.
    if !matches!(output.status.code(), Some(0 | 1)) {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr)
                .lines()
                .next()
                .unwrap_or("it was ended"),
        ));
    }
    Ok(output.stdout)
}
