//! Fetches the Git repositories of `ADD`, with the user's own `git`.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::{archive::inside, scratch::Scratch};

/// True if a source of `ADD` is a URL or a repository.
pub fn is_remote(source: &str) -> bool {
    source.contains("://") || is_repository(source)
}

/// Returns whether a source of `ADD` is a repository.
pub fn is_repository(url: &str) -> bool {
    let address = url.split('#').next().unwrap_or(url);
    let starts = |starts: &[&str]| starts.iter().any(|start| url.starts_with(start));
    starts(&["git@", "git://", "ssh://"])
        || starts(&["http://", "https://"]) && address.ends_with(".git")
}

/// Checks out `URL[#REFERENCE[:FOLDER]]` with its submodules. Returns the checkout, and the folder in it. The commit's
/// id must begin with `commit`.
pub fn check_out(url: &str, commit: &str, scratch: &Scratch) -> io::Result<(PathBuf, PathBuf)> {
    let (address, rest) = url.split_once('#').unwrap_or((url, ""));
    let (reference, folder) = rest.split_once(':').unwrap_or((rest, ""));
    let reference = if reference.is_empty() {
        "HEAD"
    } else {
        reference
    };

    let root = scratch.create()?.1.with_extension("git");
    fs::create_dir(&root)?;
    git(&root, &["init", "--quiet"])?;
    git(&root, &["remote", "add", "--", "origin", address])?;
    git(
        &root,
        &["fetch", "--quiet", "--depth=1", "--", "origin", reference],
    )?;
    git(&root, &["checkout", "--quiet", "FETCH_HEAD"])?;
    git(
        &root,
        &["submodule", "update", "--init", "--recursive", "--depth=1"],
    )?;

    match git(&root, &["rev-parse", "HEAD"])? {
        found if found.starts_with(commit) => Ok((root, inside(folder.as_ref())?)),
        found => Err(io::Error::other(format!("it has another commit: {found}"))),
    }
}

/// Runs git in `root`, and returns what it prints.
fn git(root: &Path, arguments: &[&str]) -> io::Result<String> {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(root).stdin(Stdio::null());
    // Neither a submodule nor the variables of a calling `git` may lead to the user's own repositories.
    git.env("GIT_ALLOW_PROTOCOL", "http:https:ssh:git");
    for name in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        git.env_remove(name);
    }
    let output = git.output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run git: {error}")))?;

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("git failed: {:?}", stderr.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
