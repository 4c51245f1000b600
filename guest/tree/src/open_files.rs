//! Finds the programs that have files open. They keep the old content when such a file is replaced.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// Limit for the result.
const MAX_FOUND: usize = 100;

/// Returns those of `paths` that a program has open or mapped, each with the program. Finds none without `/proc`, and only
/// those of this user's programs unless it is root. Processes come and go, so errors are expected.
pub fn among(root: &Path, paths: &[Vec<u8>]) -> Vec<(Vec<u8>, String)> {
    let paths = BTreeSet::from_iter(paths.iter().map(Vec::as_slice));
    let mut found = Vec::new();

    for process in entries(Path::new("/proc")) {
        let Some(pid) = process
            .file_name()
            .and_then(|name| name.to_str()?.parse::<u32>().ok())
        else {
            continue;
        };
        for file in files_of(&process) {
            let relative = file
                .strip_prefix(root)
                .map(|path| path.as_os_str().as_bytes());
            if let Some(path) = relative.ok().filter(|path| paths.contains(path)) {
                let name = fs::read_to_string(process.join("comm")).unwrap_or_default();
                found.push((
                    path.to_vec(),
                    format!("{} (process {pid})", name.trim_end()),
                ));
            }
        }
    }
    found.truncate(MAX_FOUND);
    found
}

/// Reads only names: a look at the files themselves would block on an unreachable server.
fn files_of(process: &Path) -> BTreeSet<PathBuf> {
    let open = entries(&process.join("fd")).filter_map(|descriptor| fs::read_link(descriptor).ok());

    let maps = fs::read(process.join("maps")).unwrap_or_default();
    let mapped = maps.split(|byte| *byte == b'\n').filter_map(|line| {
        let start = line.iter().position(|byte| *byte == b'/')?;
        Some(PathBuf::from(OsStr::from_bytes(&line[start..])))
    });
    open.chain(mapped).collect()
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}
