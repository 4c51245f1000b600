//! Finds the files for guests, which a release has beside the program.

use std::path::PathBuf;

/// What to do if the files are missing, as after `cargo install`.
pub const HOW_TO_GET: &str = "the package fpagent has the files for guests. Without it, copy usr/share/fpagent from this \
     version's archive to /usr/share. In a checkout, `deploy/build-image.sh tiny DIR` builds them for --guest DIR";

/// The files of the tiny image that container images need.
pub const CONTAINER_FILES: [&str; 4] = ["image.env", "vmlinuz", "initrd", "modules.tar.zst"];

/// Whether `text` can be the digest of a set of [`CONTAINER_FILES`].
pub fn is_digest(text: &str) -> bool {
    text.len() == 64
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The folder of the tiny image.
pub fn tiny_image() -> PathBuf {
    folder().join("tiny")
}

/// The program `fpguest`.
pub fn guest_program() -> PathBuf {
    folder().join("fpguest")
}

/// Prefers the folder beside the program's own, so that an archive works wherever it is unpacked.
fn folder() -> PathBuf {
    beside_program().unwrap_or_else(|| PathBuf::from("/usr/share/fpagent"))
}

fn beside_program() -> Option<PathBuf> {
    let program = portable::sys::program::own_path().ok()?;
    let prefix = program.parent()?.parent()?;
    Some(prefix.join("share/fpagent")).filter(|folder| folder.is_dir())
}
