//! Access to the entries below a directory. Each directory is opened by a single name inside its parent and never
//! through a link, so no path can lead out of the root, even while another program changes the tree.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, Read, Write as _},
    ops::Range,
    os::unix::{ffi::OsStrExt as _, fs::FileExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use guest::files::no_follow;
use rustix::{
    fs::{
        AtFlags, Dir, FileType, FlockOperation, OFlags, Stat, flock, fstat, fsync, readlinkat,
        statat,
    },
    io::Errno,
};

use crate::{
    attributes::mode_without_list,
    message::{Kind, MAX_BYTES, MAX_TEXT, Node},
    names::{self, split},
};

/// Git calls a file binary if it has a zero byte within this many.
const BINARY_PROBE: u64 = 8000;
/// Limit for the directories that stay open.
const MAX_OPEN: usize = 16;

pub struct Root {
    /// Without links.
    path: PathBuf,
    directory: Arc<File>,
    ignores_case: bool,
    /// Where the file system ignores case: the names in directories. Only the exact spelling counts as existing, so that a
    /// change of `README` is never made to `readme`.
    spellings: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    /// The directory that was opened last, after those above it. Paths come in order, so most are in one of them.
    recent: Vec<(Vec<u8>, Arc<File>)>,
}

/// An existing entry.
pub struct Entry<'a> {
    pub directory: Arc<File>,
    pub name: &'a [u8],
    pub stat: Stat,
}

impl Root {
    pub fn open(path: &Path) -> io::Result<Self> {
        let path = path.canonicalize()?;
        if names::reserved_part(path.as_os_str().as_bytes()).is_some() {
            return Err(io::Error::other("is inside .git"));
        }

        let mut root = Self {
            directory: Arc::new(File::open(&path)?),
            path,
            ignores_case: false,
            spellings: BTreeMap::new(),
            recent: Vec::new(),
        };
        root.ignores_case = root.probe_case()?;
        Ok(root)
    }

    /// Looks for an existing name in another spelling. An empty directory has to rely on the habits of the system.
    fn probe_case(&mut self) -> io::Result<bool> {
        let names = BTreeSet::from_iter(self.names(b"")?);
        let spellings = names
            .iter()
            .flat_map(|name| [name.to_ascii_uppercase(), name.to_ascii_lowercase()]);
        let other = spellings.into_iter().find(|other| !names.contains(other));
        Ok(other.map_or(cfg!(target_os = "macos"), |other| {
            statat(&*self.directory, other, AtFlags::SYMLINK_NOFOLLOW).is_ok()
        }))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn ignores_case(&self) -> bool {
        self.ignores_case
    }

    /// Waits until no other apply writes to this directory. The lock lasts as long as `self`.
    ///
    /// Does nothing if this is the directory `locked`, perhaps under another path: a second lock would wait for the first.
    pub fn lock_unless(&self, locked: &File) -> io::Result<()> {
        let (own, other) = (fstat(&*self.directory)?, fstat(locked)?);
        if (own.st_dev, own.st_ino) == (other.st_dev, other.st_ino) {
            return Ok(());
        }
        lock(&self.directory)
    }

    /// Must be called when directories may have changed.
    pub fn forget_directories(&mut self) {
        self.spellings.clear();
        self.recent.clear();
    }

    /// Opens a directory. `None` if the path is missing, or if it or one of its ancestors is something else.
    pub fn directory(&mut self, path: &[u8]) -> io::Result<Option<Arc<File>>> {
        if path.is_empty() {
            return Ok(Some(Arc::clone(&self.directory)));
        }
        if let Some((_, directory)) = self.recent.iter().rfind(|(recent, _)| recent == path) {
            return Ok(Some(Arc::clone(directory)));
        }

        let Some(entry) = self
            .entry(path)?
            .filter(|entry| kind_of(&entry.stat) == Kind::Directory)
        else {
            return Ok(None);
        };
        let directory = Arc::new(entry.open()?);
        self.recent.retain(|(above, _)| path.starts_with(above));
        self.recent
            .drain(..self.recent.len().saturating_sub(MAX_OPEN));
        self.recent.push((path.to_vec(), Arc::clone(&directory)));
        Ok(Some(directory))
    }

    pub fn entry<'a>(&mut self, path: &'a [u8]) -> io::Result<Option<Entry<'a>>> {
        if !names::is_valid(path) {
            return Err(io::Error::other("is not a valid path"));
        }
        let (parent, name) = split(path);
        let Some(directory) = self.directory(parent)? else {
            return Ok(None);
        };

        if self.ignores_case {
            if !self.spellings.contains_key(parent) {
                self.spellings
                    .insert(parent.to_vec(), BTreeSet::from_iter(list(&directory)?));
            }
            if !self.spellings[parent].contains(name) {
                return Ok(None);
            }
        }
        Ok(look_up(&directory, name)?.map(|stat| Entry {
            directory,
            name,
            stat,
        }))
    }

    pub fn node(&mut self, path: &[u8]) -> io::Result<Node> {
        self.entry(path)?
            .map_or(Ok(Node::default()), |entry| entry.node())
    }

    /// The names in a directory. None if it is missing.
    pub fn names(&mut self, path: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        self.directory(path)?
            .map_or(Ok(Vec::new()), |directory| list(&directory))
    }

    /// Writes all of a file, or a link's target, to `copy`.
    pub fn copy(&mut self, path: &[u8], copy: &mut File) -> io::Result<()> {
        let entry = self.entry(path)?.ok_or(io::ErrorKind::NotFound)?;
        if kind_of(&entry.stat) == Kind::Link {
            return copy.write_all(&entry.target()?);
        }
        io::copy(&mut entry.open()?, copy).map(drop)
    }

    /// Appends a part of a file, or of a link's target, to `bytes`.
    pub fn read(&mut self, path: &[u8], range: &Range<u64>, bytes: &mut Vec<u8>) -> io::Result<()> {
        let entry = self.entry(path)?.ok_or(io::ErrorKind::NotFound)?;
        if kind_of(&entry.stat) != Kind::Link {
            return read_range(&entry.open()?, range, bytes);
        }

        let target = entry.target()?;
        bytes.extend(
            target
                .get(range.start as usize..range.end as usize)
                .ok_or(io::ErrorKind::UnexpectedEof)?,
        );
        Ok(())
    }
}

impl Entry<'_> {
    /// Opens a file or a directory. Does not block if it has just been replaced by a pipe.
    pub fn open(&self) -> io::Result<File> {
        Ok(no_follow::open(&*self.directory, self.name, OFlags::RDONLY)?.into())
    }

    fn target(&self) -> io::Result<Vec<u8>> {
        Ok(readlinkat(&*self.directory, self.name, Vec::new())?.into_bytes())
    }

    pub fn node(&self) -> io::Result<Node> {
        let mut node = Node {
            kind: kind_of(&self.stat),
            #[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
            mode: u32::from(self.stat.st_mode) & 0o7777,
            owner: (self.stat.st_uid, self.stat.st_gid),
            ..Node::default()
        };

        match node.kind {
            Kind::Link => {
                let target = self.target()?;
                node.mode = 0;
                node.size = target.len() as u64;
                node.hash = blake3::hash(&target).into();
            }
            Kind::File if self.stat.st_size as u64 > MAX_BYTES => {
                node.size = self.stat.st_size as u64
            }
            Kind::File => {
                let file = self.open()?;
                node.mode = mode_without_list(&file, node.mode)?;
                let mut beginning = Vec::with_capacity(BINARY_PROBE as usize);
                (&file).take(BINARY_PROBE).read_to_end(&mut beginning)?;

                let mut hasher = blake3::Hasher::new();
                hasher.update(&beginning);
                if beginning.len() as u64 == BINARY_PROBE {
                    hasher.update_reader(file)?;
                }
                node.size = hasher.count();
                node.hash = hasher.finalize().into();
                node.is_text = node.size <= MAX_TEXT && !beginning.contains(&0);
            }
            Kind::Directory => match self.open() {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                directory => node.mode = mode_without_list(&directory?, node.mode)?,
            },
            Kind::Missing | Kind::Special => {}
        }
        Ok(node)
    }
}

pub fn kind_of(stat: &Stat) -> Kind {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Kind::File,
        FileType::Symlink => Kind::Link,
        FileType::Directory => Kind::Directory,
        _ => Kind::Special,
    }
}

/// Looks up a name in any spelling that the file system accepts.
pub fn look_up(directory: &File, name: &[u8]) -> io::Result<Option<Stat>> {
    match statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        found => Ok(Some(found?)),
    }
}

pub fn read_range(file: &File, range: &Range<u64>, bytes: &mut Vec<u8>) -> io::Result<()> {
    let mut piece = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut piece, range.start)?;
    bytes.append(&mut piece);
    Ok(())
}

fn list(directory: &File) -> io::Result<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        names.push(entry?.file_name().to_bytes().to_vec());
    }
    names.retain(|name| name != b"." && name != b"..");
    Ok(names)
}

/// Like [`File::sync_all`]. On a Mac, that uses `F_FULLFSYNC`, which SMB shares and some other file systems do not know.
pub fn sync(file: &File) -> io::Result<()> {
    match file
        .sync_all()
        .map_err(|error| (Errno::from_io_error(&error), error))
    {
        Err((Some(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL), _)) => Ok(fsync(file)?),
        synced => synced.map_err(|(_, error)| error),
    }
}

/// Waits for a directory's lock, which lasts as long as the file.
pub fn lock(directory: &File) -> io::Result<()> {
    match flock(directory, FlockOperation::LockExclusive) {
        // Network file systems cannot lock directories. Each write is still checked against the plan.
        Err(Errno::BADF | Errno::NOLCK | Errno::NOTSUP) => Ok(()),
        locked => Ok(locked?),
    }
}
