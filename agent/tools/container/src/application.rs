//! Turns a folder into an application layer: an EROFS file system, followed by an index of its files.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Permissions},
    io::{self, BufReader, BufWriter, Seek as _, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::{Duration, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use tar::EntryType;

use crate::{
    archive::{self, about},
    digest::Hashing,
    scratch::Scratch,
};

/// Why a layer cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// `mkfs.erofs` cannot be started.
    #[error("cannot run mkfs.erofs (install the package erofs-utils)")]
    Start(#[source] io::Error),
    /// `mkfs.erofs` has failed, with this output.
    #[error("mkfs.erofs failed ({0}): {1}")]
    Tool(ExitStatus, String),
    /// The layer would contain itself.
    #[error(
        "the directory contains the place for temporary files: set TMPDIR to a directory outside of it"
    )]
    ContainsItself,
    /// A file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// One line of an index.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    /// Relative to the layer's root.
    path: String,
    /// Type and permissions, as in inode(7).
    mode: u32,
    /// User id and group id.
    owner: (u32, u32),
    /// The digest of a file, or the target of a link.
    content: String,
}

/// Builds a layer whose files all have one owner, and returns its path.
pub fn build(scratch: &Scratch, folder: &Path, owner: (u32, u32)) -> Result<PathBuf, BuildError> {
    let folder = folder
        .canonicalize()
        .map_err(|error| about(folder, &error))?;
    if scratch.folder().canonicalize()?.starts_with(&folder) {
        return Err(BuildError::ContainsItself);
    }

    let (index, index_path) = scratch.create()?;
    let before = scratch.done();
    write_index(scratch, &folder, owner, index)?;
    scratch.check_room(scratch.done() - before)?;

    let (_, path) = scratch.create()?;
    // Without compression, guests start programs fastest. Transfers between hosts are compressed anyway.
    let output = Command::new("mkfs.erofs")
        .args([
            "--quiet",
            "-x-1",
            &format!("--force-uid={}", owner.0),
            &format!("--force-gid={}", owner.1),
        ])
        .args([&path, &folder])
        .output()
        .map_err(BuildError::Start)?;
    if !output.status.success() {
        return Err(BuildError::Tool(
            output.status,
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ));
    }

    let mut layer = File::options().append(true).open(&path)?;
    let length = io::copy(&mut File::open(index_path)?, &mut layer)?;
    layer.write_all(&guest::layers::trailer(length))?;
    Ok(path)
}

fn write_index(scratch: &Scratch, root: &Path, owner: (u32, u32), to: File) -> io::Result<()> {
    let mut to = BufWriter::new(to);
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).map_err(|error| about(&folder, &error))? {
            let path = entry?.path();
            let (metadata, content) = describe(&path).map_err(|error| about(&path, &error))?;
            scratch.advance(metadata.len())?;
            let relative = path
                .strip_prefix(root)
                .unwrap_or(&path)
                .display()
                .to_string();
            serde_json::to_writer(
                &mut to,
                &Entry {
                    path: relative,
                    mode: metadata.mode(),
                    owner,
                    content,
                },
            )?;
            to.write_all(b"\n")?;
            folders.extend(metadata.is_dir().then_some(path));
        }
    }
    to.flush()
}

fn describe(path: &Path) -> io::Result<(fs::Metadata, String)> {
    let metadata = path.symlink_metadata()?;
    let content = if metadata.is_file() {
        let mut file = Hashing::new(File::open(path)?);
        io::copy(&mut file, &mut io::sink())?;
        file.digest()
    } else if metadata.is_symlink() {
        path.read_link()?.display().to_string()
    } else {
        String::new()
    };
    Ok((metadata, content))
}

/// Unpacks a tar archive from a guest, and returns the new folder. Writes nothing outside of it, and no set-user-id
/// bits.
pub fn unpack(scratch: &Scratch, mut archive: File) -> io::Result<PathBuf> {
    let folder = scratch.folder().join("files");
    fs::create_dir(&folder)?;
    fs::set_permissions(&folder, Permissions::from_mode(0o755))?;

    archive.rewind()?;
    archive::for_each(&mut BufReader::new(archive), |path, entry| {
        scratch.check_room(entry.header.size)?;
        scratch.advance(entry.header.size)?;
        if path.file_name().is_none() {
            return Ok(());
        }
        unpack_entry(&folder, path, entry)
    })?;
    Ok(folder)
}

fn unpack_entry(root: &Path, path: &Path, entry: &mut archive::Entry<'_, '_>) -> io::Result<()> {
    let archive::Header { kind, mode, .. } = entry.header;
    let place = below(root, path)?;
    fs::create_dir_all(place.parent().unwrap_or(root))?;
    match place.symlink_metadata() {
        Ok(old) if old.is_symlink() && kind.is_dir() => {
            return Err(archive::invalid("is both a link and a directory"));
        }
        Ok(_) if !is_listed(&place)? => {
            return Err(archive::invalid(
                "differs from another path only in case: set TMPDIR to a directory on a case-sensitive volume",
            ));
        }
        Ok(_) if !kind.is_dir() => fs::remove_file(&place)?,
        _ => {}
    }

    match kind {
        EntryType::Directory => {
            fs::create_dir_all(&place)?;
            // Its files must still be written, and deleted at the end.
            fs::set_permissions(&place, Permissions::from_mode(mode & 0o1777 | 0o700))
        }
        EntryType::Regular => {
            let mut file = File::create_new(&place)?;
            io::copy(entry, &mut file)?;
            file.set_permissions(Permissions::from_mode(mode & 0o777))?;
            let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header.modified));
            file.set_modified(modified.unwrap_or(UNIX_EPOCH))
        }
        EntryType::Symlink => symlink(&entry.header.target, &place),
        EntryType::Link => fs::hard_link(
            below(root, &archive::inside(&entry.header.target)?)?,
            &place,
        ),
        _ => Err(archive::invalid(
            "only files, directories and links can be copied from a VM",
        )),
    }
}

/// True if the folder has an entry with exactly this name. On macOS, other spellings usually exist too.
fn is_listed(path: &Path) -> io::Result<bool> {
    let mut entries = fs::read_dir(path.parent().unwrap_or(path))?.flatten();
    Ok(entries.any(|entry| Some(&*entry.file_name()) == path.file_name()))
}

/// Joins a clean `path` to `root`. Fails if the way there leads through a link.
fn below(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let mut folders = path.ancestors().skip(1);
    if folders.any(|folder| root.join(folder).is_symlink()) {
        return Err(archive::invalid("the path leads through a link"));
    }
    Ok(root.join(path))
}

/// How a path differs between two layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    /// Only the second layer has it.
    Added,
    /// Only the first layer has it.
    Removed,
    /// Its content, type, permissions or owner differ.
    Changed,
}

/// Compares two indexes. Returns the paths that differ, in order.
pub fn compare(old: &[u8], new: &[u8]) -> serde_json::Result<Vec<(String, Difference)>> {
    let old = parse_index(old)?;
    let new = parse_index(new)?;
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let differences = paths.into_iter().filter_map(|path| {
        let difference = match (old.get(path), new.get(path)) {
            (None, _) => Difference::Added,
            (_, None) => Difference::Removed,
            (old, new) => (old != new).then_some(Difference::Changed)?,
        };
        Some((path.clone(), difference))
    });
    Ok(differences.collect())
}

/// The entries of an index, by path.
fn parse_index(index: &[u8]) -> serde_json::Result<BTreeMap<String, Entry>> {
    let entries = serde_json::Deserializer::from_slice(index).into_iter::<Entry>();
    entries
        .map(|entry| entry.map(|entry| (entry.path.clone(), entry)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_changes_nothing_through_its_links() {
        for (kind, name) in [
            (EntryType::Regular, "link/file"),
            (EntryType::Directory, "link"),
        ] {
            let outside = tempfile::tempdir().unwrap();
            let mode = || outside.path().metadata().unwrap().mode();
            let (before, mut header) = (mode(), tar::Header::new_gnu());
            let mut archive = tar::Builder::new(tempfile::tempfile().unwrap());
            header.set_size(0);
            header.set_mode(0o777);
            header.set_entry_type(EntryType::Symlink);
            archive
                .append_link(&mut header.clone(), "link", outside.path())
                .unwrap();
            header.set_entry_type(kind);
            archive.append_data(&mut header, name, io::empty()).unwrap();
            assert!(unpack(&Scratch::new().unwrap(), archive.into_inner().unwrap()).is_err());
            assert_eq!(
                (mode(), fs::read_dir(&outside).unwrap().count()),
                (before, 0)
            );
        }
    }
}
