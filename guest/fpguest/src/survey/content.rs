//! Reads the contents of files, as checksums or as text.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, Read, Write},
    os::unix::ffi::OsStringExt as _,
    path::Path,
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
    let mut hasher = crc32fast::Hasher::new();
    let mut content = io::BufReader::with_capacity(64 << 10, content);
    while let piece @ [_, ..] = content.fill_buf()? {
        hasher.update(piece);
        let length = piece.len();
        content.consume(length);
    }
    Ok(hasher.finalize().to_string())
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
