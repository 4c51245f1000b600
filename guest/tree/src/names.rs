//! The rules for paths below a tree's root.

use std::{fmt::Write as _, io, iter::successors};

/// The beginning of the names of files that wait beside their destinations.
pub(crate) const STAGED: &str = ".fpapply-";
const MAX_PATH: usize = 4095;

/// True if `path` consists of names, and so cannot leave the tree.
pub fn is_valid(path: &[u8]) -> bool {
    let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    path.len() <= MAX_PATH && path.split(|byte| *byte == b'/').all(is_name)
}

/// The shortest beginning of `path` that may not be written: a Git repository, or a staged file.
pub fn reserved_part(path: &[u8]) -> Option<&[u8]> {
    let is_reserved = |name: &[u8]| name.starts_with(STAGED.as_bytes()) || is_git(name);
    with_ancestors(path)
        .filter(|part| is_reserved(split(part).1))
        .last()
}

/// True if any file system could take `name` for `.git`. Some ignore case or invisible characters. Windows also ignores
/// final dots and spaces, splits at backslashes, names a file's streams after a colon, and knows short names.
fn is_git(name: &[u8]) -> bool {
    let mut visible = String::from_utf8_lossy(name).to_uppercase();
    visible.retain(|character| character.is_ascii());

    visible.split('\\').any(|part| {
        let file = part.split_once(':').map_or(part, |(file, _)| file);
        matches!(file.trim_end_matches(['.', ' ']), ".GIT" | "GIT~1")
    })
}

/// Splits a path into its directory, which is empty for the root, and its last name.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

/// The opposite of [`split`].
pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    match (directory, name) {
        (b"", only) | (only, b"") => only.to_vec(),
        _ => [directory, b"/", name].concat(),
    }
}

/// `path`, its directory, and so on, without the root.
pub fn with_ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    successors(Some(path), |path| Some(split(path).0)).take_while(|path| !path.is_empty())
}

/// Returns a path as text. A byte that is not UTF-8 becomes `\xNN`.
pub fn show(path: &[u8]) -> String {
    let mut text = String::new();
    for chunk in path.utf8_chunks() {
        text += chunk.valid();
        for byte in chunk.invalid() {
            let _cannot_fail = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Adds a path to an error.
pub(crate) fn about(path: &[u8], error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", show(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_git_can_be_written() {
        for name in [
            ".git",
            ".GiT",
            ".git. .",
            "GIT~1",
            ".g\u{200c}it",
            ".git::$INDEX_ALLOCATION",
            r"a\.git\b",
        ] {
            let repository = format!("src/{name}");
            let hook = format!("{repository}/hooks/pre-commit");
            assert_eq!(reserved_part(hook.as_bytes()), Some(repository.as_bytes()));
        }
        for path in [".gitignore", ".github/ci.yml", "a.git", "git"] {
            assert_eq!(reserved_part(path.as_bytes()), None, "{path}");
        }
    }

    #[test]
    fn paths_that_lead_elsewhere_are_invalid() {
        assert!(is_valid(b"a/..b/\xff\n"));
        for path in ["", "/a", "a/", "a//b", "..", "a/../b", "./a", "a\0"] {
            assert!(!is_valid(path.as_bytes()), "{path:?}");
        }
    }
}
