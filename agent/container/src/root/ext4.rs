//! Writes a tree as an ext4 file system, with `mke2fs` and `debugfs`.

use std::{
    env,
    ffi::OsStr,
    fs,
    io::{self, BufWriter, Write},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};

use super::tree::{Id, Kind, Node, ROOT, Tree};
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
const LONGEST_COMMAND: usize = 8000;
/// Number of entries that fit into a block of a folder, whatever their names.
const ENTRIES_PER_BLOCK: usize = 15;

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
    let inodes = names.iter().filter(|count| **count > 0).count() as u64 + free / BYTES_PER_INODE;
    let number = disk.file_name().unwrap_or_default().display();
    // Without lazy initialization, which would write to the disk of every fork.
    let options = format!(
        "-q -F -t ext4 -b {BLOCK} -I 256 -m 0 -N {inodes} -J size={JOURNAL_MIB} \
         -E root_owner=0:0,lazy_itable_init=0,lazy_journal_init=0 {number}"
    );
    run("mke2fs", &options, scratch, |_| Ok(()))?;
    run("debugfs", &format!("-w -f - {number}"), scratch, |out| {
        let first = vec![None; names.len()];
        Script {
            tree,
            scratch,
            out,
            names,
            first,
        }
        .folder(ROOT, "/".as_ref())
    })?;
    Ok(disk)
}

/// Returns the space that a node and its descendants need at most, and counts the names of each.
fn measure(tree: &Tree, id: Id, names: &mut [u32]) -> u64 {
    names[id] += 1;
    let content = match &tree.nodes[id].kind {
        Kind::Folder(children) => children
            .values()
            .map(|child| measure(tree, child.id, names))
            .sum(),
        Kind::File { size, .. } if names[id] == 1 => *size,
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
    if !status.success() || (is_debugfs && complaint.is_some()) {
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
}

impl Script<'_> {
    /// Fills the current folder of debugfs, which is at `path`.
    fn folder(&mut self, id: Id, path: &Path) -> io::Result<()> {
        let Kind::Folder(children) = &self.tree.nodes[id].kind else {
            return Ok(());
        };
        let mut links = Vec::new();
        for (name, child) in children {
            // mke2fs has created it.
            if id == ROOT && name == "lost+found" {
                continue;
            }
            // debugfs would read a bare name such as `<2>` as the number of an inode.
            let (path, here) = (path.join(name), Path::new(".").join(name));
            if let Some(first) = &self.first[child.id] {
                links.push((first.clone(), here));
                continue;
            }
            let node = &self.tree.nodes[child.id];
            self.create(node, name, &here)
                .map_err(|error| about(&path, &error))?;
            if node.kind.is_folder() {
                self.command("cd", &[&here])?;
                self.folder(child.id, &path)?;
                self.command("cd", &[&".."])?;
            } else if self.names[child.id] > 1 {
                self.command(
                    "sif",
                    &[&here, &"links_count", &self.names[child.id].to_string()],
                )?;
                self.first[child.id] = Some(path);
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
            Kind::Folder(_) => self
                .command("mkdir", &[&here])
                .map(|()| FileType::Directory)?,
            Kind::Link(target) => self
                .command("symlink", &[&here, target])
                .map(|()| FileType::Symlink)?,
            Kind::Pipe => self
                .command("mknod", &[&name, &"p"])
                .map(|()| FileType::Fifo)?,
            Kind::File { content, size } => {
                self.scratch.advance(*size)?;
                self.command("write", &[content, &here])?;
                FileType::RegularFile
            }
            Kind::Device {
                is_block,
                major,
                minor,
            } => {
                let (letter, kind) = match is_block {
                    true => ("b", FileType::BlockDevice),
                    false => ("c", FileType::CharacterDevice),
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

    /// Writes one command. This is the only place where text from a layer reaches debugfs, which can also read and write
    /// the user's files. So an argument must never end its quotes or its line.
    fn command(&mut self, name: &str, arguments: &[&dyn AsRef<OsStr>]) -> io::Result<()> {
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
        if line.len() > LONGEST_COMMAND {
            return Err(invalid("the path is too long"));
        }
        line.push(b'\n');
        self.out.write_all(&line)
    }
}
