//! Stands in for an upgrade of QEMU: the host's own QEMU, which reports another version.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;

/// Returns the path of the host's QEMU.
pub fn installed() -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").context("no PATH")?;
    let all = std::env::split_paths(&path).map(|folder| folder.join("qemu-system-x86_64"));
    all.into_iter()
        .find(|file| file.exists())
        .context("QEMU is not installed")
}

/// Replaces a file by renaming a new one over it, as package managers do.
pub fn replace(file: &Path, make: impl FnOnce(&Path) -> std::io::Result<()>) -> anyhow::Result<()> {
    let new = file.with_extension("new");
    make(&new)?;
    Ok(fs::rename(new, file)?)
}

/// Installs the real QEMU at `qemu`, except for the version that it reports.
pub fn install_newer(qemu: &Path) -> anyhow::Result<()> {
    let newer = format!(
        "#!/bin/sh\n[ \"$1\" != --version ] || exec echo 'QEMU emulator version 99.1.0'\nexec '{}' \"$@\"\n",
        installed()?.display()
    );
    replace(qemu, |new| {
        fs::write(new, newer)?;
        fs::set_permissions(new, fs::Permissions::from_mode(0o755))
    })
}

/// Installs a copy of the real QEMU at `qemu` that lacks some devices and machine types. They get other names.
pub fn install_without(qemu: &Path, names: &[&str]) -> anyhow::Result<()> {
    let mut program = fs::read(installed()?)?;
    for name in names {
        let text = [name.as_bytes(), b"\0"].concat();
        let places: Vec<usize> = (0..program.len())
            .filter(|at| program[*at] == text[0] && program[*at..].starts_with(&text))
            .collect();
        anyhow::ensure!(!places.is_empty(), "QEMU has no {name}");
        for at in places {
            program[at] = b'x';
        }
    }
    replace(qemu, |new| {
        fs::write(new, program)?;
        fs::set_permissions(new, fs::Permissions::from_mode(0o755))
    })
}
