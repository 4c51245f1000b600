//! Writes a file on the user's computer wholly or not at all.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

use tempfile::TempPath;

/// A complete file's way to its name. Dropping it leaves the old file.
pub struct Replacement {
    temporary: TempPath,
    path: PathBuf,
}

impl Replacement {
    pub fn finish(self, file: &File) -> io::Result<()> {
        apply::sync(file)?;
        Ok(self.temporary.persist(&self.path)?)
    }
}

/// Opens the file that will replace `path`, or the target of that link, with the same owner and mode. A new file gets
/// `mode` without the umask. A device or a pipe is opened itself, and needs no replacement.
pub fn create(path: &Path, mode: u32) -> io::Result<(File, Option<Replacement>)> {
    let old = fs::metadata(path).ok();
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return Ok((File::create(path)?, None));
    }

    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let (file, temporary) = tempfile::Builder::new()
        .prefix(".fpagent-partial")
        .permissions(Permissions::from_mode(mode))
        .tempfile_in(path.parent().unwrap_or(&path))?
        .into_parts();
    if let Some(old) = old {
        let _needs_root = fchown(&file, Some(old.uid()), Some(old.gid()));
        file.set_permissions(old.permissions())?;
    }
    Ok((file, Some(Replacement { temporary, path })))
}

/// Like [`fs::write`].
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let (mut file, replacement) = create(path, 0o666)?;
    io::Write::write_all(&mut file, content)?;
    replacement.map_or(Ok(()), |replacement| replacement.finish(&file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_behind_a_link_is_replaced_only_at_the_end_and_keeps_its_mode() {
        let folder = tempfile::tempdir().unwrap();
        let (path, link) = (folder.path().join("file"), folder.path().join("link"));
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink("file", &link).unwrap();

        let (mut file, replacement) = create(&link, 0o600).unwrap();
        io::Write::write_all(&mut file, b"ne").unwrap();
        drop(replacement);
        assert_eq!(fs::read(&path).unwrap(), b"old");

        write(&link, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }
}
