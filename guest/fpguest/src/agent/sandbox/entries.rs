//! Describes files and folders.

use std::{collections::BTreeMap, fs, io, os::unix::fs::MetadataExt as _, path::Path};

use fp_guest::sandbox::Pairs;
use rustix::fs::{getxattr, listxattr};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::errors::{at, invalid};

/// Prefix of the extended attributes that hold a file's metadata.
pub const METADATA: &str = "user.e2b.";
/// Size of the buffer for extended attributes: ext4 stores those of a file in one block.
const ATTRIBUTES: usize = 8 << 10;
/// Maximum number of entries in a list, which is built in the guest's memory.
const MOST: usize = 20_000;

/// The names of the guest's users and groups.
pub struct Names {
    users: BTreeMap<u32, String>,
    groups: BTreeMap<u32, String>,
}

impl Names {
    pub fn load() -> Self {
        Self {
            users: read_names("/etc/passwd"),
            groups: read_names("/etc/group"),
        }
    }

    /// Describes a path. A link has the type and mode of its target.
    pub fn describe(&self, path: &Path) -> io::Result<Value> {
        let own = fs::symlink_metadata(path).map_err(at(path))?;
        let followed = own.is_symlink().then(|| fs::metadata(path).ok()).flatten();
        let shown = followed.as_ref().unwrap_or(&own);
        let target = own
            .is_symlink()
            .then(|| fs::canonicalize(path).or_else(|_| fs::read_link(path)))
            .transpose()?;

        let modified = i128::from(own.mtime()) * 1_000_000_000 + i128::from(own.mtime_nsec());
        let modified = OffsetDateTime::from_unix_timestamp_nanos(modified).ok();
        Ok(json!({
            "name": path.file_name().unwrap_or(path.as_os_str()).to_string_lossy(),
            "path": path.to_string_lossy(),
            "type": kind(shown).0,
            "size": own.len(),
            "mode": shown.mode() & 0o777,
            "permissions": permissions(&own),
            "owner": name_or_id(&self.users, own.uid()),
            "group": name_or_id(&self.groups, own.gid()),
            "modifiedTime": modified.and_then(|time| time.format(&Rfc3339).ok()),
            "symlinkTarget": target.as_deref().map(Path::to_string_lossy),
            "isSymlink": own.is_symlink(),
            "metadata": metadata(path),
        }))
    }

    fn walk(&self, folder: &Path, depth: u32, all: &mut Vec<Value>) -> io::Result<()> {
        let mut entries = fs::read_dir(folder)
            .map_err(at(folder))?
            .take(MOST + 1)
            .collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        for entry in entries {
            if all.len() == MOST {
                return Err(invalid(format!(
                    "more than {MOST} entries: list fewer levels, or run `find`"
                )));
            }
            let walked = self.describe(&entry.path()).and_then(|described| {
                all.push(described);
                if depth > 1 && entry.file_type()?.is_dir() {
                    self.walk(&entry.path(), depth - 1, all)?;
                }
                Ok(())
            });
            match walked {
                // The entry was deleted meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        Ok(())
    }
}

pub fn stat(path: &Path) -> io::Result<Value> {
    Ok(json!({"entry": Names::load().describe(path)?}))
}

pub fn list(folder: &Path, depth: u32) -> io::Result<Value> {
    let mut all = Vec::new();
    Names::load().walk(folder, depth, &mut all)?;
    Ok([("entries", all)].into_iter().collect())
}

/// Reads the metadata of a file. A file system without extended attributes has none.
pub fn metadata(path: &Path) -> Pairs {
    let mut names = [0; ATTRIBUTES];
    let length = listxattr(path, &mut names).unwrap_or(0);
    names[..length]
        .split(|byte| *byte == 0)
        .filter_map(|name| metadata_entry(path, name))
        .collect()
}

fn metadata_entry(path: &Path, attribute: &[u8]) -> Option<(String, String)> {
    let attribute = str::from_utf8(attribute).ok()?;
    let key = attribute.strip_prefix(METADATA)?.to_owned();
    let mut value = [0; ATTRIBUTES];
    let length = getxattr(path, attribute, &mut value).ok()?;
    Some((key, String::from_utf8_lossy(&value[..length]).into_owned()))
}

/// Reads the names of users or groups by their ids. The first line with an id counts.
fn read_names(file: &str) -> BTreeMap<u32, String> {
    fs::read_to_string(file)
        .unwrap_or_default()
        .lines()
        .rev()
        .filter_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next()?.to_owned();
            Some((fields.nth(1)?.parse().ok()?, name))
        })
        .collect()
}

fn name_or_id(names: &BTreeMap<u32, String>, id: u32) -> String {
    names.get(&id).cloned().unwrap_or_else(|| id.to_string())
}

fn kind(file: &fs::Metadata) -> (&'static str, char) {
    match (file.is_dir(), file.is_symlink()) {
        (true, _) => ("FILE_TYPE_DIRECTORY", 'd'),
        (_, true) => ("FILE_TYPE_SYMLINK", 'l'),
        _ => ("FILE_TYPE_FILE", '-'),
    }
}

/// The permissions as `ls -l` shows them.
fn permissions(file: &fs::Metadata) -> String {
    let mut text = String::from(kind(file).1);
    for (index, letter) in "rwxrwxrwx".char_indices() {
        let is_set = file.mode() & (0o400 >> index) != 0;
        text.push(if is_set { letter } else { '-' });
    }
    text
}
