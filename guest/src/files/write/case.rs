//! Keeps two files of a copy from becoming one in a folder that ignores case, as most do on macOS.

use std::{collections::BTreeMap, os::fd::OwnedFd};

use rustix::{
    fs::{AtFlags, OFlags, statat, unlinkat},
    io::Errno,
};

use crate::files::{no_follow, part};

/// The names that a copy has sent for one folder, by their lower case.
#[derive(Default)]
pub(super) struct Names(BTreeMap<String, String>);

impl Names {
    /// Adds a name. Returns an earlier one that differs from it only in case.
    pub(super) fn add(&mut self, name: &[u8]) -> Option<String> {
        // File systems fold only valid text.
        let name = str::from_utf8(name).ok()?;
        let earlier = self.0.insert(name.to_lowercase(), name.to_owned());
        earlier.filter(|earlier| earlier != name)
    }
}

/// Creates a file, and looks for it under another spelling. The copy's own files cannot tell, because their
/// content may still be on its way.
pub(super) fn is_ignored_in(folder: &OwnedFd) -> Result<bool, Errno> {
    let probe = part::part_name(format!("case-{}", std::process::id()).as_bytes());
    no_follow::open(folder, &probe, OFlags::WRONLY | OFlags::CREATE)?;

    let found = statat(
        folder,
        &probe.to_ascii_uppercase()[..],
        AtFlags::SYMLINK_NOFOLLOW,
    );
    unlinkat(folder, &probe[..], AtFlags::empty())?;
    Ok(found.is_ok())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn only_another_spelling_is_a_twin() {
        let mut names = Names::default();
        for name in ["Makefile", "Makefile", "Ärger", "other"] {
            assert_eq!(names.add(name.as_bytes()), None);
        }
        assert_eq!(names.add(b"makefile").as_deref(), Some("Makefile"));
        assert_eq!(names.add("ärger".as_bytes()).as_deref(), Some("Ärger"));
    }

    #[test]
    fn the_probe_agrees_with_the_file_system_and_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("a"), "").unwrap();

        let is_ignored = is_ignored_in(&File::open(folder.path()).unwrap().into()).unwrap();
        assert_eq!(is_ignored, folder.path().join("A").exists());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
