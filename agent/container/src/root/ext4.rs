//! Writes a tree as an ext4 file system, with `mke2fs` and `debugfs`.
//!
//! debugfs finds a name by reading its whole folder, so filling a large folder would take quadratic time. Most entries
//! of such a folder are therefore created in small *staging folders*. Then `e2fsck` indexes the folder, and `ln` moves
//! the entries there: it is the only command that uses the index.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs,
    io::{self, BufWriter, Write},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};

use super::tree::{Child, Id, Node, NodeKind, ROOT, Tree};
use crate::{
    archive::{about, invalid},
    scratch::Scratch,
};

const BLOCK: u64 = 4096;
/// Free bytes for each free inode, as mke2fs chooses by default.
const BYTES_PER_INODE: u64 = 16 << 10;
/// Space for the journal, in MiB.
const JOURNAL_MIB: u64 = 32;
/// debugfs reads commands into a buffer of 8 KiB, and would take the rest of a longer line as another command.
const MAX_COMMAND: usize = 8000;
/// Number of entries that fit into a block of a folder, whatever their names.
const ENTRIES_PER_BLOCK: usize = 15;
/// Entries that are created in one folder at most. They must fill more than a block, or the folder gets no index.
const DIRECT_ENTRIES: usize = 512;

/// Why a disk was not written.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A program cannot be started.
    #[error("cannot run {0}, which is in the package e2fsprogs")]
    Start(&'static str, #[source] io::Error),
    /// A program failed: its name, status and first complaint.
    #[error("{0} failed ({1}): {2:?}")]
    Tool(&'static str, ExitStatus, String),
    /// A file cannot be stored.
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(super) fn write(tree: &Tree, free: u64, scratch: &Scratch) -> Result<PathBuf, DiskError> {
    let mut names = vec![0; tree.nodes.len()];
    let used = measure(tree, ROOT, &mut names) + (JOURNAL_MIB << 20);
    scratch.check_room(used)?;

    let (file, disk) = scratch.create()?;
    // Inodes and bitmaps take less than a tenth.
    file.set_len((used + used / 10).saturating_add(free) >> 20 << 20)?;
    let inodes =
        names.iter().filter(|count| **count > 0).count() + tree.nodes.len() / DIRECT_ENTRIES;
    let inodes = inodes as u64 + free / BYTES_PER_INODE;
    let number = disk.file_name().unwrap_or_default().display();
    // Without lazy initialization, which would write to the disk of every fork.
    let options = format!(
        "-q -F -t ext4 -b {BLOCK} -I 256 -m 0 -N {inodes} -J size={JOURNAL_MIB} \
         -E root_owner=0:0,lazy_itable_init=0,lazy_journal_init=0 {number}"
    );
    run("mke2fs", &options, scratch, |_| Ok(()))?;

    let debugfs = format!("-w -f - {number}");
    let mut staged = Vec::new();
    run("debugfs", &debugfs, scratch, |out| {
        let mut script = Script {
            tree,
            scratch,
            out,
            first: vec![None; names.len()],
            names,
            staged: &mut staged,
        };
        script.folder(ROOT, "/".as_ref(), "/".as_ref())
    })?;

    if !staged.is_empty() {
        run("e2fsck", &format!("-fyD {number}"), scratch, |_| Ok(()))?;
        run("debugfs", &debugfs, scratch, |out| {
            staged.iter().try_for_each(|staging| staging.empty(out))
        })?;
        // Corrects `..` in the folders that have moved, and the numbers of links of their parents.
        run("e2fsck", &format!("-fy {number}"), scratch, |_| Ok(()))?;
    }
    Ok(disk)
}

/// A staging folder.
struct Staging {
    path: PathBuf,
    names: Vec<OsString>,
    /// The folder to which the entries belong. It may be in a staging folder that is emptied later.
    destination: PathBuf,
}

impl Staging {
    fn empty(&self, out: &mut dyn Write) -> io::Result<()> {
        command(out, "cd", &[&self.path])?;
        for name in &self.names {
            let here = Path::new(".").join(name);
            command(out, "ln", &[&here, &self.destination])?;
            command(out, "unlink", &[&here])?;
        }
        command(out, "rmdir", &[&self.path])
    }
}

/// Returns the space that a node and its descendants need at most, and counts the names of each.
fn measure(tree: &Tree, id: Id, names: &mut [u32]) -> u64 {
    names[id] += 1;
    let content = match &tree.nodes[id].kind {
        NodeKind::Folder(children) => children
            .values()
            .map(|child| measure(tree, child.id, names))
            .sum(),
        NodeKind::File { size, .. } if names[id] == 1 => *size,
        _ => 0,
    };
    content + BLOCK
}

/// Runs a program of e2fsprogs in the scratch folder. `feed` writes its input.
fn run(
    program: &'static str,
    arguments: &str,
    scratch: &Scratch,
    feed: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), DiskError> {
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(":/usr/sbin:/sbin");
    let (errors, errors_path) = scratch.create()?;
    let (input, writer) = io::pipe()?;
    let mut child = Command::new(program)
        .args(arguments.split(' '))
        .env("PATH", path)
        .current_dir(scratch.folder())
        .stdin(input)
        .stdout(Stdio::null())
        .stderr(errors)
        .spawn()
        .map_err(|error| DiskError::Start(program, error))?;

    let mut writer = BufWriter::new(writer);
    let fed = feed(&mut writer).and_then(|()| writer.flush());
    drop(writer);
    let status = child.wait()?;

    // debugfs succeeds whatever its commands do. It prints its version, and then only errors.
    let errors = fs::read(errors_path)?;
    let errors = String::from_utf8_lossy(&errors);
    let is_debugfs = program == "debugfs";
    let complaint = errors.trim().lines().nth(is_debugfs.into());
    // e2fsck ends with 1 if it has changed something.
    let has_succeeded = status.success() || program == "e2fsck" && status.code() == Some(1);
    if !has_succeeded || (is_debugfs && complaint.is_some()) {
        return Err(DiskError::Tool(
            program,
            status,
            complaint.unwrap_or_default().to_owned(),
        ));
    }
    Ok(fed?)
}

/// Writes the commands for debugfs.
struct Script<'a> {
    tree: &'a Tree,
    scratch: &'a Scratch,
    out: &'a mut dyn Write,
    /// For each node, the number of its names.
    names: Vec<u32>,
    /// For each node with several names, the path at which it was created.
    first: Vec<Option<PathBuf>>,
    /// The staging folders, each after those inside it.
    staged: &'a mut Vec<Staging>,
}

impl Script<'_> {
    /// Fills the current folder of debugfs, which is at `place` now, and at `path` in the end.
    fn folder(&mut self, id: Id, place: &Path, path: &Path) -> io::Result<()> {
        let NodeKind::Folder(children) = &self.tree.nodes[id].kind else {
            return Ok(());
        };
        // mke2fs has created it.
        let children: Vec<_> = children
            .iter()
            .filter(|(name, _)| id != ROOT || *name != "lost+found")
            .collect();

        for (number, entries) in children.chunks(DIRECT_ENTRIES).enumerate() {
            if number == 0 {
                self.entries(entries, place, path)?;
                continue;
            }
            let staging = PathBuf::from(format!("/lost+found/{id}.{number}"));
            self.command("mkdir", &[&staging])?;
            self.command("cd", &[&staging])?;
            self.entries(entries, &staging, path)?;
            self.command("cd", &[&place])?;
            self.staged.push(Staging {
                path: staging,
                names: entries.iter().map(|(name, _)| (*name).clone()).collect(),
                destination: place.to_owned(),
            });
        }
        Ok(())
    }

    /// Creates entries in the current folder of debugfs.
    fn entries(
        &mut self,
        entries: &[(&OsString, &Child)],
        place: &Path,
        path: &Path,
    ) -> io::Result<()> {
        let mut links = Vec::new();
        for (name, child) in entries {
            // debugfs would read a bare name such as `<2>` as the number of an inode.
            let path = path.join(name);
            let here = Path::new(".").join(name);
            if let Some(first) = &self.first[child.id] {
                links.push((first.clone(), here));
                continue;
            }

            let node = &self.tree.nodes[child.id];
            self.create(node, name, &here)
                .map_err(|error| about(&path, &error))?;
            if node.kind.is_folder() {
                self.command("cd", &[&here])?;
                self.folder(child.id, &place.join(name), &path)?;
                self.command("cd", &[&".."])?;
            } else if self.names[child.id] > 1 {
                self.command(
                    "sif",
                    &[&here, &"links_count", &self.names[child.id].to_string()],
                )?;
                self.first[child.id] = Some(place.join(name));
            }
        }

        // Unlike the other commands, `ln` does not enlarge a full folder.
        for block in links.chunks(ENTRIES_PER_BLOCK) {
            self.command("expand_dir", &[&"."])?;
            for (first, here) in block {
                self.command("ln", &[first, here])?;
            }
        }
        Ok(())
    }

    fn create(&mut self, node: &Node, name: &OsStr, here: &Path) -> io::Result<()> {
        use rustix::fs::FileType;
        let kind = match &node.kind {
            NodeKind::Folder(_) => self
                .command("mkdir", &[&here])
                .map(|()| FileType::Directory)?,
            NodeKind::Link(target) => self
                .command("symlink", &[&here, target])
                .map(|()| FileType::Symlink)?,
            NodeKind::Pipe => self
                .command("mknod", &[&name, &"p"])
                .map(|()| FileType::Fifo)?,
            NodeKind::File { content, size } => {
                self.scratch.advance(*size)?;
                self.command("write", &[content, &here])?;
                FileType::RegularFile
            }
            NodeKind::Device {
                is_block,
                major,
                minor,
            } => {
                let (letter, kind) = if *is_block {
                    ("b", FileType::BlockDevice)
                } else {
                    ("c", FileType::CharacterDevice)
                };
                self.command(
                    "mknod",
                    &[&name, &letter, &major.to_string(), &minor.to_string()],
                )?;
                kind
            }
        };

        for (field, value) in [
            ("mode", kind.as_raw_mode() | node.mode),
            ("uid", node.uid),
            ("gid", node.gid),
        ] {
            if value != 0 {
                self.command("sif", &[&here, &field, &value.to_string()])?;
            }
        }
        self.command("sif", &[&here, &"mtime", &format!("@{}", node.modified)])?;
        for (attribute, value) in &node.attributes {
            self.command(
                "ea_set",
                &[&"-f", value, &here, &OsStr::from_bytes(attribute)],
            )?;
        }
        Ok(())
    }

    fn command(&mut self, name: &str, arguments: &[&dyn AsRef<OsStr>]) -> io::Result<()> {
        command(self.out, name, arguments)
    }
}

/// Writes one command. This is the only place where text from a layer reaches debugfs, which can also read and write
/// the user's files. So an argument must never end its quotes or its line.
fn command(out: &mut dyn Write, name: &str, arguments: &[&dyn AsRef<OsStr>]) -> io::Result<()> {
    let mut line = name.as_bytes().to_vec();
    for argument in arguments {
        line.extend(b" \"");
        for byte in argument.as_ref().as_bytes() {
            match byte {
                b'\n' | b'\r' | 0 => {
                    return Err(invalid("names with line breaks or NUL are not supported"));
                }
                b'"' => line.extend(b"\"\""),
                _ => line.push(*byte),
            }
        }
        line.push(b'"');
    }
    if line.len() > MAX_COMMAND {
        return Err(invalid("the path is too long"));
    }
    line.push(b'\n');
    out.write_all(&line)
}
