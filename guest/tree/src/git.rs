//! Asks Git what it ignores. Only Git knows all of its rules, and which files are tracked in spite of them.

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    path::Path,
    process::{Command, Stdio},
    thread,
};

use crate::{
    message::Kind,
    names,
    root::{Root, kind_of},
};

#[derive(Default)]
pub struct Git {
    /// Read when the first path matches a rule.
    tracked: Option<BTreeSet<Vec<u8>>>,
}

impl Git {
    /// Returns for each path whether Git ignores it. Outside a working tree, it ignores nothing.
    pub fn ignored(&mut self, root: &mut Root, paths: &[Vec<u8>]) -> io::Result<Vec<bool>> {
        let is_repository = |git: &Path| git.is_file() || git.join("HEAD").exists();
        if !root
            .path()
            .ancestors()
            .any(|directory| is_repository(&directory.join(".git")))
        {
            return Ok(vec![false; paths.len()]);
        }

        // Without `./`, a name that begins with a colon would be a pattern.
        let questions = paths
            .iter()
            .map(|path| Ok([b"./", up_to_link(root, path)?].concat()));
        let questions = questions.collect::<io::Result<Vec<_>>>()?;
        let input = Vec::from_iter(
            questions
                .iter()
                .flat_map(|path| path.iter().copied().chain([0])),
        );

        // With the index, Git would search all of it for each path, and would fail inside submodules.
        let matches = run(
            root.path(),
            &["check-ignore", "--no-index", "-z", "--stdin"],
            &input,
        )?;
        if !matches.is_empty() && self.tracked.is_none() {
            self.tracked = Some(run(
                root.path(),
                &["ls-files", "-z", "--recurse-submodules"],
                b"",
            )?);
        }

        let is_tracked = |path| {
            self.tracked
                .as_ref()
                .is_some_and(|tracked| tracked.contains(path))
        };
        Ok(paths
            .iter()
            .zip(&questions)
            .map(|(path, question)| matches.contains(question) && !is_tracked(path))
            .collect())
    }
}

/// Git refuses a path that leads through a link, so it is asked about the link.
fn up_to_link<'a>(root: &mut Root, path: &'a [u8]) -> io::Result<&'a [u8]> {
    let parent = names::split(path).0;
    if root.directory(parent)?.is_none() {
        for ancestor in names::with_ancestors(parent) {
            if root
                .entry(ancestor)?
                .is_some_and(|entry| kind_of(&entry.stat) == Kind::Link)
            {
                return Ok(ancestor);
            }
        }
    }
    Ok(path)
}

/// Returns the paths that Git prints.
fn run(directory: &Path, arguments: &[&str], input: &[u8]) -> io::Result<BTreeSet<Vec<u8>>> {
    let failure = |problem: &str| {
        io::Error::other(format!(
            "the target is in a Git working tree, but Git cannot say what it ignores: {problem}; \
             correct that, or pass --include-ignored"
        ))
    };

    // In a guest, root works in the repositories of other users. A monitor is the only program that these commands start.
    let mut git = Command::new("git")
        .args(["-c", "core.fsmonitor=", "-c", "safe.directory=*"])
        .args(arguments)
        .current_dir(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| failure(&format!("cannot start git: {error}")))?;

    let stdin = git.stdin.take();
    let output = thread::scope(|scope| {
        // If Git does not take its input, its exit code says so.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input)));
        git.wait_with_output()
    })?;

    // 1 means that nothing is ignored.
    if !matches!(output.status.code(), Some(0 | 1)) {
        return Err(failure(
            String::from_utf8_lossy(&output.stderr)
                .lines()
                .next()
                .unwrap_or("it was ended"),
        ));
    }
    let paths = output.stdout.split(|byte| *byte == 0);
    Ok(paths
        .filter(|path| !path.is_empty())
        .map(<[u8]>::to_vec)
        .collect())
}
