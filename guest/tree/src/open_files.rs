//! Finds the programs that have files open. They keep the old content when such a file is replaced.

use std::{collections::BTreeSet, os::unix::ffi::OsStrExt as _, path::Path};

use guest::processes;

/// Limit for the result.
const MAX_FOUND: usize = 100;

/// Returns those of `paths` that a program has open or mapped, each with the program. Finds none without `/proc`, and only
/// those of this user's programs unless it is root.
pub fn among(root: &Path, paths: &[Vec<u8>]) -> Vec<(Vec<u8>, String)> {
    let paths = BTreeSet::from_iter(paths.iter().map(Vec::as_slice));
    let mut found = Vec::new();

    for process in processes::all().into_iter().flatten() {
        // Only names are read: a look at the files themselves would block on an unreachable server.
        let open = process.descriptors().map(|(_, file)| file);
        let mapped = process.mappings().into_iter().map(|(file, _)| file);
        for file in BTreeSet::from_iter(open.chain(mapped)) {
            let relative = file
                .strip_prefix(root)
                .map(|path| path.as_os_str().as_bytes());
            if let Some(path) = relative.ok().filter(|path| paths.contains(path)) {
                let program = format!(
                    "{} (process {})",
                    process.read("comm").trim_end(),
                    process.0
                );
                found.push((path.to_vec(), program));
            }
        }
    }
    found.truncate(MAX_FOUND);
    found
}
