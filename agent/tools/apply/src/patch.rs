//! Writes the changes of a source as a patch for `git apply`.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    iter,
    path::Path,
    process::Command,
};

use client::failure::Failure;
use flate2::{Compression, write::ZlibEncoder};
use ring::digest::{self, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use similar::{Algorithm, DiffTag, capture_diff_slices, group_diff_ops};
use tokio::try_join;
use tree::{Kind, Node, names};

use crate::{
    handle::Handle,
    lines,
    moves::{self, File, MAX_COMPARED},
    select::{LeftOut, Selection, with_directories},
    source::Source,
    source_ignores,
};

/// Limit for a file, which is kept in memory, bytes.
const MAX_FILE: u64 = 64 << 20;
/// Unchanged lines around a change.
const CONTEXT: usize = 3;
const BASE85: &[u8; 85] =
    b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~";
/// Bytes in a line of a binary patch.
const BINARY_LINE: usize = 52;

/// A file or a link on one side.
struct Blob {
    node: Node,
    content: Vec<u8>,
}

/// What a patch contains, and for which repository it is written.
pub struct PatchOptions {
    include_ignored: bool,
    /// The way from the top of the repository to the directory that the patch changes.
    prefix: Vec<u8>,
    hash: &'static digest::Algorithm,
}

impl PatchOptions {
    /// For a patch that `git apply` takes in `directory`. Git reads names from the top of the repository, and silently skips
    /// those outside the current directory. Without a repository or without Git, the patch gets Git's defaults.
    pub fn for_directory(directory: &Path, include_ignored: bool) -> Self {
        let ask = |option| {
            let output = Command::new("git")
                .args(["rev-parse", option])
                .current_dir(directory)
                .output();
            output.map_or(Vec::new(), |output| output.stdout)
        };
        Self {
            include_ignored,
            prefix: ask("--show-prefix")
                .strip_suffix(b"/\n")
                .unwrap_or_default()
                .to_vec(),
            hash: if ask("--show-object-format") == b"sha256\n" {
                &SHA256
            } else {
                &SHA1_FOR_LEGACY_USE_ONLY
            },
        }
    }
}

/// Writes the patch. Returns notes about what it leaves out.
pub async fn write_patch(
    source: &mut Source,
    options: &PatchOptions,
    out: &mut dyn Write,
) -> Result<Vec<String>, Failure> {
    let mut selection = Selection::of(source, iter::empty()).await?;
    if !options.include_ignored {
        selection.ignore(source_ignores::ignored(source, selection.questions()).await?);
    }
    let paths = with_directories(selection.changed())?;
    let (before, after) = try_join!(source.before.stat(&paths), source.after.stat(&paths))?;
    check_whole(source, &selection, &paths, [&before, &after]).await?;

    let as_git = |node: Node| {
        if node.has_content() {
            node
        } else {
            Node::default()
        }
    };
    let pairs = before
        .into_iter()
        .map(as_git)
        .zip(after.into_iter().map(as_git));
    let changed = Vec::from_iter(
        paths
            .iter()
            .zip(pairs)
            .filter(|(_, (old, new))| !old.is_like(new)),
    );
    if let Some((path, _)) = changed
        .iter()
        .find(|(_, (old, new))| old.size.max(new.size) > MAX_FILE)
    {
        return Err(Failure::refused(
            format!("{} is larger than 64 MiB", names::show(path)),
            "use `fpagent apply`",
        ));
    }

    for (path, (old, new)) in changed {
        let (old, new) = try_join!(
            Blob::read(&mut source.before, path, old),
            Blob::read(&mut source.after, path, new)
        )?;
        let path = &names::join(&options.prefix, path);
        match (&old, &new) {
            // Git knows no change of type.
            (Some(old), Some(new)) if old.node.kind != new.node.kind => {
                write_file(path, Some(old), None, options, out)?;
                write_file(path, None, Some(new), options, out)?;
            }
            _ => write_file(path, old.as_ref(), new.as_ref(), options, out)?,
        }
    }

    let left_out = selection
        .left_out
        .iter()
        .map(|(path, why)| format!("{} is left out: {}", names::show(path), why.reason()));
    let prefix = (!options.prefix.is_empty()).then(|| {
        format!(
            "the names begin with {}/, so that `git apply` changes the current directory",
            names::show(&options.prefix)
        )
    });
    Ok(source
        .warnings
        .iter()
        .cloned()
        .chain(left_out)
        .chain(prefix)
        .collect())
}

/// Refuses a patch that would have only one half of a change. A patch cannot show that as a conflict.
async fn check_whole(
    source: &mut Source,
    selection: &Selection,
    paths: &[Vec<u8>],
    [before, after]: [&[Node]; 2],
) -> Result<(), Failure> {
    let refuse = |path: &[u8], why: &str| {
        Err(Failure::refused(
            format!("{}: {why}", names::show(path)),
            "name another path, or use `fpagent apply`",
        ))
    };
    if let Some(mount) = selection.mounts.first() {
        return refuse(mount, LeftOut::Mount.reason());
    }

    let mut deleted = Vec::new();
    let mut changed = Vec::new();
    let mut bytes = 0;
    for ((path, &old), &new) in paths.iter().zip(before).zip(after) {
        if new.kind == Kind::Special && old.exists() && old.kind != Kind::Special {
            return refuse(path, "a device, a socket or a pipe has replaced it");
        }
        if new.has_content() {
            changed.push((path.clone(), old, new));
        }
        if old.has_content() && new.kind != old.kind && !selection.left_out_files.is_empty() {
            let mut text = Vec::new();
            if old.is_text && bytes < MAX_COMPARED {
                bytes += old.size;
                text = source.before.read_frozen(path, &old).await?;
            }
            deleted.push(File {
                path: path.clone(),
                node: old,
                text,
                ..File::default()
            });
        }
    }

    let in_patch = BTreeSet::from_iter(paths);
    for (old, new) in &moves::find(source, Some(selection), &deleted, changed, false).await? {
        if !new.iter().any(|path| in_patch.contains(path)) {
            return refuse(old, "it has moved to a path that Git ignores, or into .git");
        }
    }
    Ok(())
}

impl Blob {
    async fn read(side: &mut Handle, path: &[u8], node: Node) -> Result<Option<Self>, Failure> {
        if !node.exists() {
            return Ok(None);
        }
        Ok(Some(Self {
            node,
            content: side.read_frozen(path, &node).await?,
        }))
    }

    fn mode(&self) -> &'static str {
        match self.node.kind {
            Kind::Link => "120000",
            _ if self.node.mode & 0o100 != 0 => "100755",
            _ => "100644",
        }
    }

    /// Git's name for the content. It accepts a binary patch only with both names.
    fn id(&self, algorithm: &'static digest::Algorithm) -> String {
        let object = [
            format!("blob {}\0", self.content.len()).as_bytes(),
            &self.content,
        ]
        .concat();
        let hash = digest::digest(algorithm, &object);
        hash.as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

fn write_file(
    path: &[u8],
    old: Option<&Blob>,
    new: Option<&Blob>,
    options: &PatchOptions,
    out: &mut dyn Write,
) -> io::Result<()> {
    let [old_name, new_name] = [b"a", b"b"].map(|side| quote(&names::join(side, path)));
    writeln!(out, "diff --git {old_name} {new_name}")?;
    match (old.map(Blob::mode), new.map(Blob::mode)) {
        (None, Some(mode)) => writeln!(out, "new file mode {mode}")?,
        (Some(mode), None) => writeln!(out, "deleted file mode {mode}")?,
        (Some(old), Some(new)) if old != new => writeln!(out, "old mode {old}\nnew mode {new}")?,
        _ => {}
    }

    let [old_content, new_content] =
        [old, new].map(|blob| blob.map_or(b"".as_slice(), |blob| &blob.content));
    if old_content == new_content {
        return Ok(());
    }
    let [old_id, new_id] = [old, new].map(|blob| {
        blob.map_or_else(
            || "00".repeat(options.hash.output_len()),
            |blob| blob.id(options.hash),
        )
    });
    writeln!(out, "index {old_id}..{new_id}")?;
    if [old, new]
        .iter()
        .flatten()
        .any(|blob| blob.node.kind == Kind::File && !blob.node.is_text)
    {
        return write_binary(new_content, out);
    }

    writeln!(out, "--- {}", old.map_or("/dev/null", |_| &old_name))?;
    writeln!(out, "+++ {}", new.map_or("/dev/null", |_| &new_name))?;
    write_hunks(&lines::split(old_content), &lines::split(new_content), out)
}

fn write_hunks(old: &[&[u8]], new: &[&[u8]], out: &mut dyn Write) -> io::Result<()> {
    for hunk in group_diff_ops(capture_diff_slices(Algorithm::Myers, old, new), CONTEXT) {
        let span =
            |start: usize, length: usize| format!("{},{length}", start + usize::from(length > 0));
        let old_span = span(
            hunk[0].old_range().start,
            hunk.iter().map(|part| part.old_range().len()).sum(),
        );
        let new_span = span(
            hunk[0].new_range().start,
            hunk.iter().map(|part| part.new_range().len()).sum(),
        );
        writeln!(out, "@@ -{old_span} +{new_span} @@")?;

        for part in hunk {
            if part.tag() == DiffTag::Equal {
                write_lines(b' ', &old[part.old_range()], out)?;
            } else {
                write_lines(b'-', &old[part.old_range()], out)?;
                write_lines(b'+', &new[part.new_range()], out)?;
            }
        }
    }
    Ok(())
}

fn write_lines(sign: u8, lines: &[&[u8]], out: &mut dyn Write) -> io::Result<()> {
    for line in lines {
        out.write_all(&[&[sign], *line].concat())?;
        if !line.ends_with(b"\n") {
            out.write_all(b"\n\\ No newline at end of file\n")?;
        }
    }
    Ok(())
}

/// Each line has a letter for its number of bytes, and then groups of four bytes in five digits.
fn write_binary(content: &[u8], out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "GIT binary patch\nliteral {}", content.len())?;
    let mut compressed = ZlibEncoder::new(Vec::new(), Compression::fast());
    compressed.write_all(content)?;

    for bytes in compressed.finish()?.chunks(BINARY_LINE) {
        let mut line = vec![BASE85[9 + bytes.len()]];
        for group in bytes.chunks(4) {
            let number = u32::from_be_bytes(std::array::from_fn(|index| {
                group.get(index).copied().unwrap_or(0)
            }));
            line.extend(
                (0..5)
                    .rev()
                    .map(|digit| BASE85[(number / 85u32.pow(digit) % 85) as usize]),
            );
        }
        line.push(b'\n');
        out.write_all(&line)?;
    }
    writeln!(out)
}

/// Quotes a path as C would, unless it has only visible ASCII characters.
fn quote(path: &[u8]) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"\\".contains(&byte);
    let escape = |&byte: &u8| {
        if is_plain(byte) || byte == b' ' {
            char::from(byte).to_string()
        } else {
            format!("\\{byte:03o}")
        }
    };

    let text = String::from_iter(path.iter().map(escape));
    if path.iter().copied().all(is_plain) {
        text
    } else {
        format!("\"{text}\"")
    }
}
