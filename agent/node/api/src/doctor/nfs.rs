//! Checks the NFS mount options of `--volumes`. Wrong ones break locks or hide changes, without any error.

use std::{io, path::Path};

use common::blocking::blocking;
use os::mounts;

use super::verdict::Verdict;

/// Returns a failed check if `folder` is on NFS with wrong options.
pub(super) async fn check(folder: &Path) -> io::Result<Option<Verdict>> {
    let folder = tokio::fs::canonicalize(folder).await?;
    let mounts = blocking(mounts::read).await?;
    let wrong = mounts::containing(&mounts, &folder)
        .filter(|mount| matches!(mount.file_system.as_str(), "nfs" | "nfs4"))
        .map(|mount| wrong_options(&mount.options))
        .unwrap_or_default();
    if wrong.is_empty() {
        return Ok(None);
    }

    let found = format!(
        "{} is on NFS with {}, so hosts can miss each other's locks or changes",
        folder.display(),
        wrong.join(",")
    );
    let hint = "unmount it, and mount it with lookupcache=none and vers=4.1 or newer, without nolock and local_lock";
    Ok(Some(Verdict::failed(found, hint)))
}

fn wrong_options(options: &str) -> Vec<&str> {
    let mut wrong: Vec<_> = options
        .split(',')
        .filter(|option| match option.split_once('=') {
            Some(("vers", version)) => matches!(version, "2" | "3" | "4" | "4.0"),
            Some(("local_lock" | "lookupcache", value)) => value != "none",
            _ => *option == "nolock",
        })
        .collect();
    // The kernel does not list this default.
    if !options.contains("lookupcache=") {
        wrong.push("lookupcache=all");
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_options_and_defaults_are_found() {
        for (options, expected) in [
            ("rw,vers=4.1,lookupcache=none,local_lock=none", ""),
            (
                "rw,vers=3,nolock,local_lock=all",
                "vers=3,nolock,local_lock=all,lookupcache=all",
            ),
            (
                "rw,vers=4.0,lookupcache=pos,local_lock=flock",
                "vers=4.0,lookupcache=pos,local_lock=flock",
            ),
        ] {
            assert_eq!(wrong_options(options).join(","), expected);
        }
    }
}
