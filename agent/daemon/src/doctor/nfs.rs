//! Checks the NFS mount options of `--volumes`. Wrong ones break locks or hide changes, without any error.

use std::{io, path::Path};

use proto::v1::{HostCheck, HostCheckResult};

use super::finding::result;

/// Returns a failed check if `folder` is on NFS with wrong options.
pub(super) async fn check(name: &str, folder: &Path) -> io::Result<Option<HostCheck>> {
    let folder = tokio::fs::canonicalize(folder).await?;
    let mounts = tokio::fs::read("/proc/self/mountinfo").await?;
    let mounts = String::from_utf8_lossy(&mounts);
    let wrong = nfs_options(&mounts, &folder)
        .map(wrong_options)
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
    Ok(Some(result(name, HostCheckResult::Failed, found, hint)))
}

/// Finds the mount of `folder` in the text of proc_pid_mountinfo(5). Returns `None` unless it is NFS.
fn nfs_options<'a>(mounts: &'a str, folder: &Path) -> Option<&'a str> {
    let above = mounts.lines().filter_map(|line| {
        let (places, file_system) = line.split_once(" - ")?;
        let point = unescape(places.split(' ').nth(4)?);
        folder
            .starts_with(&point)
            .then_some((point.len(), file_system))
    });
    // The last of several mounts at one point covers the others.
    let (_, file_system) = above.max_by_key(|(length, _)| *length)?;

    let mut fields = file_system.split(' ');
    match fields.next()? {
        "nfs" | "nfs4" => fields.nth(1),
        _ => None,
    }
}

fn unescape(path: &str) -> String {
    path.replace(r"\040", " ")
        .replace(r"\011", "\t")
        .replace(r"\012", "\n")
        .replace(r"\134", "\\")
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

    const MOUNTS: &str = r"1 0 8:1 / / rw - ext4 /dev/sda1 rw
2 1 0:2 / /old rw - autofs systemd-1 rw
3 2 0:3 / /old rw shared:1 - nfs s:/a rw,vers=3,nolock,local_lock=all
4 3 0:4 / /old/good rw - nfs4 s:/b rw,vers=4.1,lookupcache=none,local_lock=none
5 1 0:5 / /a\040b rw - nfs4 s:/c rw,vers=4.0,lookupcache=pos,local_lock=flock";

    #[test]
    fn the_wrong_options_of_the_innermost_mount_are_found() {
        for (folder, expected) in [
            ("/older", None),
            (
                "/old/x",
                Some("vers=3,nolock,local_lock=all,lookupcache=all"),
            ),
            ("/old/good", Some("")),
            ("/a b", Some("vers=4.0,lookupcache=pos,local_lock=flock")),
        ] {
            let wrong = nfs_options(MOUNTS, Path::new(folder))
                .map(|options| wrong_options(options).join(","));
            assert_eq!(wrong.as_deref(), expected, "{folder}");
        }
    }
}
