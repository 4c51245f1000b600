//! Reads the contents of files, as hashes or as text.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::ffi::OsStringExt as _,
    path::Path,
};

use rustix::{
    fs::{lgetxattr, llistxattr},
    io::Errno,
};

/// Contains the fork's own name.
pub const HOSTS: &str = "/etc/hosts";
/// Limit for a file that is shown as text, bytes.
const MAX_TEXT: u64 = 1 << 20;

/// Prints what `describe` makes of a file.
pub fn print(
    path: &Path,
    describe: fn(Box<dyn Read>) -> io::Result<String>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let answer = content(path).and_then(describe);
    write!(out, "{}\0", answer.map_err(|error| about(path, &error))?)
}

pub fn unless_gone<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(None)
        }
        other => other.map(Some).map_err(|error| about(path, &error)),
    }
}

pub fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// The content of a file, or the target of a link. Empty for all else, also for a missing file.
pub fn content(path: &Path) -> io::Result<Box<dyn Read>> {
    let bytes = match unless_gone(path, path.symlink_metadata())? {
        Some(found) if found.is_symlink() => [
            fs::read_link(path)?.into_os_string().into_vec(),
            vec![b'\n'],
        ]
        .concat(),
        Some(found) if found.is_file() && path.as_os_str() == HOSTS => {
            let own = rustix::system::uname();
            String::from_utf8_lossy(&fs::read(path)?)
                .replace(&*own.nodename().to_string_lossy(), "HOSTNAME")
                .into()
        }
        Some(found) if found.is_file() => return Ok(Box::new(File::open(path)?)),
        _ => Vec::new(),
    };
    Ok(Box::new(io::Cursor::new(bytes)))
}

pub fn sum(content: Box<dyn Read>) -> io::Result<String> {
    let hash = blake3::Hasher::new().update_reader(content)?.finalize();
    Ok(hash.to_hex().to_string())
}

/// A hash of the names and values of a file's extended attributes, or `-` if it has none.
pub fn attributes(path: &Path) -> io::Result<String> {
    let mut names = read_attribute(|buffer| llistxattr(path, buffer))?;
    names.pop();
    if names.is_empty() {
        return Ok("-".to_owned());
    }

    let mut hasher = blake3::Hasher::new();
    for name in BTreeSet::from_iter(names.split(|byte| *byte == 0)) {
        let value = read_attribute(|buffer| lgetxattr(path, name, buffer))?;
        hasher
            .update(name)
            .update(b"\0")
            .update(blake3::hash(&value).as_bytes());
    }
    Ok(hasher.finalize().to_hex().to_string())
}

/// Calls `read` with a small buffer, and if necessary with one of the kernel's largest size.
fn read_attribute(read: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 256];
    let mut length = read(&mut bytes);
    if length == Err(Errno::RANGE) {
        bytes.resize(64 << 10, 0);
        length = read(&mut bytes);
    }

    match length {
        Err(Errno::NOTSUP | Errno::NODATA) => bytes.clear(),
        length => bytes.truncate(length?),
    }
    Ok(bytes)
}

/// Returns `=` and the text, or `-` for a binary or large file.
pub fn text(content: Box<dyn Read>) -> io::Result<String> {
    let mut bytes = vec![b'='];
    let is_text = content.take(MAX_TEXT + 1).read_to_end(&mut bytes)? as u64 <= MAX_TEXT
        && !bytes.contains(&0);
    if !is_text {
        return Ok("-".to_owned());
    }
    Ok(String::from_utf8(bytes).unwrap_or_else(|_| "-".to_owned()))
}

#[cfg(test)]
mod tests {
    use rustix::fs::{XattrFlags, setxattr};

    use super::*;

    #[test]
    fn each_name_and_value_of_an_attribute_counts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let long = "3".repeat(1000);
        let mut seen = BTreeSet::from([attributes(file.path()).unwrap()]);
        for (name, value) in [
            ("user.a", ""),
            ("user.a", "1"),
            ("user.a", "2"),
            ("user.b", "2"),
            ("user.b", &long),
        ] {
            setxattr(file.path(), name, value.as_bytes(), XattrFlags::empty()).unwrap();
            assert!(
                seen.insert(attributes(file.path()).unwrap()),
                "{name}={value}"
            );
        }
    }
}
