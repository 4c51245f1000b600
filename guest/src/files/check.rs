//! Checks the entries of a file tree. Neither the host's agent, which forwards the data of a guest,
//! nor the program that writes the files trusts what a guest sends.

use super::{CHUNK, Content, Piece, PieceKind};

/// The maximum depth of a tree.
pub const MAX_DEPTH: usize = 200;
/// The longest path below a tree's root, and the longest target of a link, in bytes.
pub const MAX_PATH: usize = 4095;
/// The longest name in bytes.
pub const MAX_NAME: usize = 255;
/// The largest file in bytes: the largest file offset.
const MAX_BYTES: u64 = i64::MAX as u64;

/// A received tree entry or its content is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The entry's type is unknown.
    #[error("an entry is neither a file nor a directory nor a link")]
    Kind,
    /// The path has too many components.
    #[error("a path is deeper than {MAX_DEPTH} directories")]
    Depth,
    /// The path is too long.
    #[error("a path is longer than {MAX_PATH} bytes")]
    Path,
    #[error("a component of a path is not a valid name")]
    Name,
    /// The permission bits are invalid.
    #[error("an entry has invalid permission bits")]
    Mode,
    /// The file is larger than [`MAX_BYTES`], or an entry other than a file has a size.
    #[error("the size of an entry is invalid")]
    Size,
    /// A link has no valid target, or an entry other than a link has a target.
    #[error("the target of a link is invalid")]
    Target,
    #[error("the tree's root is a link")]
    Root,
    /// A message contains more content than [`CHUNK`].
    #[error("more than {} KiB of content came at once", CHUNK >> 10)]
    Chunk,
}

/// Returns whether `name` is valid for an entry of a folder.
pub fn is_name(name: &[u8]) -> bool {
    (1..=MAX_NAME).contains(&name.len())
        && name != b"."
        && name != b".."
        && !name.contains(&b'/')
        && !name.contains(&0)
}

/// Checks a tree entry and returns its type.
///
/// # Errors
/// Returns the first problem found.
pub fn piece(piece: &Piece) -> Result<PieceKind, Malformed> {
    let kind = PieceKind::try_from(piece.kind).map_err(|_| Malformed::Kind)?;
    if piece.path.len() > MAX_DEPTH {
        return Err(Malformed::Depth);
    }
    if !piece.path.iter().all(|part| is_name(part)) {
        return Err(Malformed::Name);
    }
    let length = piece.path.iter().map(|part| part.len() + 1).sum::<usize>();
    if length > MAX_PATH {
        return Err(Malformed::Path);
    }
    if piece.mode > 0o7777 {
        return Err(Malformed::Mode);
    }
    let may_have_bytes = kind == PieceKind::File;
    if piece
        .bytes
        .is_some_and(|bytes| bytes > MAX_BYTES || !may_have_bytes)
    {
        return Err(Malformed::Size);
    }
    let target = &piece.target;
    let points = !target.is_empty() && target.len() <= MAX_PATH && !target.contains(&0);
    match kind {
        PieceKind::Link if piece.path.is_empty() => Err(Malformed::Root),
        PieceKind::Link if !points => Err(Malformed::Target),
        PieceKind::File | PieceKind::Folder if !target.is_empty() => Err(Malformed::Target),
        _ => Ok(kind),
    }
}

/// Checks a chunk of content.
///
/// # Errors
/// Returns an error if the chunk is too long or ends beyond the largest file offset.
pub fn content(content: &Content) -> Result<(), Malformed> {
    if content.bytes.len() > CHUNK {
        return Err(Malformed::Chunk);
    }
    let end = content.offset.checked_add(content.bytes.len() as u64);
    match end {
        Some(end) if end <= MAX_BYTES => Ok(()),
        _ => Err(Malformed::Size),
    }
}

/// Returns whether a link at depth `depth` always points into its tree, whatever else the tree
/// contains. The target may contain `..` only at its beginning and must not leave the root: there
/// `..` leads through the folders that contain the link. A later `..` could start from the
/// destination of another link.
pub fn stays_within(depth: usize, target: &[u8]) -> bool {
    if target.first() == Some(&b'/') {
        return false;
    }
    let mut parts = target
        .split(|byte| *byte == b'/')
        .filter(|part| !part.is_empty() && *part != b".")
        .peekable();
    let mut up = 0;
    while parts.next_if_eq(&&b".."[..]).is_some() {
        up += 1;
    }
    up <= depth && parts.all(|part| part != b"..")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &[&str]) -> Piece {
        Piece {
            path: path.iter().map(|part| part.as_bytes().to_vec()).collect(),
            mode: 0o644,
            bytes: Some(1),
            ..Piece::default()
        }
    }

    #[test]
    fn paths_that_lead_elsewhere_are_none() {
        assert_eq!(piece(&file(&["a", "b"])), Ok(PieceKind::File));
        let long = "x".repeat(MAX_NAME + 1);
        for part in ["", ".", "..", "a/b", "/a", "a\0b", &long] {
            assert_eq!(piece(&file(&["a", part])), Err(Malformed::Name), "{part:?}");
        }
        let deep = vec!["d"; MAX_DEPTH + 1];
        assert_eq!(piece(&file(&deep)), Err(Malformed::Depth));
        let wide = vec![&long[1..]; 16];
        assert_eq!(piece(&file(&wide)), Err(Malformed::Path));
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let change = |change: fn(&mut Piece)| {
            let mut changed = file(&["a"]);
            change(&mut changed);
            piece(&changed)
        };
        assert_eq!(change(|piece| piece.kind = 9), Err(Malformed::Kind));
        assert_eq!(change(|piece| piece.mode = 0o10_000), Err(Malformed::Mode));
        assert_eq!(
            change(|piece| piece.bytes = Some(u64::MAX)),
            Err(Malformed::Size)
        );
        assert_eq!(
            change(|piece| piece.target = b"x".to_vec()),
            Err(Malformed::Target)
        );
        let link = |path: &[&str], target: &str| {
            piece(&Piece {
                kind: PieceKind::Link.into(),
                bytes: None,
                target: target.into(),
                ..file(path)
            })
        };
        assert_eq!(link(&["a"], "../b"), Ok(PieceKind::Link));
        assert_eq!(link(&["a"], ""), Err(Malformed::Target));
        assert_eq!(link(&["a"], "b\0"), Err(Malformed::Target));
        assert_eq!(link(&[], "b"), Err(Malformed::Root));
        let end = |offset, bytes: &'static [u8]| {
            content(&Content {
                offset,
                bytes: bytes.into(),
                last: false,
                gone: false,
            })
        };
        assert_eq!(end(0, &[0; CHUNK]), Ok(()));
        assert_eq!(end(0, &[0; CHUNK + 1]), Err(Malformed::Chunk));
        assert_eq!(end(u64::MAX, &[0]), Err(Malformed::Size));
    }

    #[test]
    fn links_stay_within_their_tree_or_do_not() {
        for (depth, target) in [
            (0, "a"),
            (0, "./a/b"),
            (1, "../a"),
            (2, ".././../a"),
            (1, "a..b"),
            (1, ".."),
        ] {
            assert!(stays_within(depth, target.as_bytes()), "{depth} {target}");
        }
        for (depth, target) in [
            (0, "/a"),
            (0, ".."),
            (1, "../.."),
            (1, "../../a"),
            // If `x` is a link to the root, this is the root's parent folder.
            (1, "x/.."),
            (1, "x/../../a"),
        ] {
            assert!(!stays_within(depth, target.as_bytes()), "{depth} {target}");
        }
    }
}
