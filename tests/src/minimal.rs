//! The image of the minimal guest, `tests/guest/minimal.c`. It has no Linux and no guest agent, and runs only on a
//! `microvm`. It prints the ready line, obeys the power button, and writes records if its command line has `fp.pulse`.

use std::{fs, path::Path, process::Command};

use crate::timeouts;

const KERNEL: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/minimal"));

/// Size of the disk. It has room for all pages of records.
const DISK_SIZE: &str = "4M";

/// Writes the image's files to `folder`, and returns the options of `fpagent image import` for them. `words` are the
/// kernel's command line.
pub(crate) fn import_options(folder: &Path, words: &str) -> anyhow::Result<Vec<String>> {
    let (kernel, disk) = (folder.join("kernel"), folder.join("disk.qcow2"));
    fs::write(&kernel, KERNEL)?;
    let created = Command::new("qemu-img")
        .args(["create", "-f", "qcow2"])
        .arg(&disk)
        .arg(DISK_SIZE)
        .output()?;
    anyhow::ensure!(created.status.success(), "{created:?}");
    let options = [
        ["--kernel", &kernel.display().to_string()],
        ["--disk", &disk.display().to_string()],
        ["--cmdline", words],
        ["--ready-line", "forkypig-guest ready"],
        ["--boot-timeout", timeouts::BOOT],
        ["--guest-agent", "none"],
    ]
    .map(|pair| pair.map(str::to_owned));
    Ok(options.concat())
}
