//! Reads, writes, joins and deletes files.

use std::{
    fs,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use bytes::BytesMut;
use fp_guest::sandbox::{ByteRange, Frame, Pairs, PayloadKind};
use fp_guest::volume::{SWAP_SUFFIX, confirm_writes};
use rustix::{
    fs::{FallocateFlags, XattrFlags, fallocate, fstatfs, removexattr, setxattr},
    io::Errno,
    rand::{GetRandomFlags, getrandom},
};
use serde_json::{Value, json};
use tokio::{
    fs::File,
    io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _},
    task::coop::consume_budget,
};

use super::{
    account::Account,
    entries::{self, METADATA},
    errors::{at, invalid},
    talk::Talk,
};
use crate::agent::runner::Offload;

/// The size of reads and writes in bytes. Each is handed to another thread.
const PIECE: usize = 256 << 10;
/// Begins the name of a file that is not complete.
pub const PARTIAL: &str = ".forkypig-partial-";

/// Sends a file, or the part of it that `range` selects. With a range, a [`fp_guest::sandbox::FilePart`] comes first.
pub async fn read(
    path: &Path,
    range: Option<ByteRange>,
    talk: &Talk,
    offload: &Offload,
) -> io::Result<()> {
    let source = path.to_owned();
    offload.run(move || check_regular(&source)).await?;
    let mut file = File::open(path).await.map_err(at(path))?;

    let sent = send(&mut file, path, range, talk).await;

    // In a volume, closing waits for the writes of all programs to the file.
    let file = file.into_std().await;
    offload
        .run(move || {
            drop(file);
            sent
        })
        .await
}

async fn send(
    file: &mut File,
    path: &Path,
    range: Option<ByteRange>,
    talk: &Talk,
) -> io::Result<()> {
    let found = file.metadata().await.map_err(at(path))?;
    let mut length = u64::MAX;
    // Files in /proc and /sys occupy no blocks, and their sizes say nothing.
    if found.blocks() > 0
        && let Some(range) = range
    {
        let part = range.of(found.len());
        talk.tell(&json!(part)).await?;
        file.seek(SeekFrom::Start(part.offset))
            .await
            .map_err(at(path))?;
        length = part.length;
    }
    let mut file = file.take(length);
    let mut buffer = BytesMut::with_capacity(PIECE);
    while file.read_buf(&mut buffer).await.map_err(at(path))? > 0 {
        talk.send(&Frame(PayloadKind::Data, buffer.split().freeze()))
            .await?;
        buffer.reserve(PIECE);
    }
    Ok(())
}

/// What all files of one call have in common.
pub struct Upload {
    pub account: Account,
    pub metadata: Pairs,
}

impl Upload {
    /// Writes a file. The content arrives in a partial file, so a failed or interrupted upload leaves the old one.
    pub async fn write(
        self: &Arc<Self>,
        path: &str,
        talk: &mut Talk,
        offload: &Offload,
    ) -> io::Result<Value> {
        let path = self.account.path(path);
        let upload = Arc::clone(self);
        let destination = path.clone();
        let (file, partial) = offload
            .run(move || begin(&upload.account, &destination))
            .await?;
        let mut file = File::from_std(file);

        let rest = receive(&mut file, &path, talk).await;

        // Closing can wait for a volume, also after a failure.
        let mut file = file.into_std().await;
        let upload = Arc::clone(self);
        offload
            .run(move || {
                let received = rest.and_then(|rest| file.write_all(&rest).map_err(at(&path)));
                let installed =
                    received.and_then(|()| install(&file, &partial, &path, &upload.metadata));
                let _may_be_renamed = fs::remove_file(&partial);
                installed.map(|()| written(&path, &upload.metadata))
            })
            .await
    }

    /// Writes the further files of a call in their order, until one fails.
    pub async fn write_more(
        self: &Arc<Self>,
        talk: &mut Talk,
        offload: &Offload,
    ) -> io::Result<()> {
        talk.tell(&json!({})).await?;
        while let Some(message) = talk.data().await? {
            let path: String = serde_json::from_slice(&message)?;
            let written = self.write(&path, talk, offload).await?;
            talk.tell(&written).await?;

            // Small files that have arrived already never wait, and would keep the agent from its other streams.
            consume_budget().await;
        }
        Ok(())
    }
}

/// Creates the partial file for `path`.
fn begin(account: &Account, path: &Path) -> io::Result<(fs::File, PathBuf)> {
    check_regular(path)?;
    account.make_parents(path)?;
    let create = |beside: &Path| -> io::Result<_> {
        let mut partial = partial_beside(beside)?;
        partial.as_mut_os_string().push(SWAP_SUFFIX);
        Ok((fs::File::create_new(&partial)?, partial))
    };

    let (file, partial) = match create(path) {
        // Some folders with writable files take no new ones, such as those in /proc.
        Err(_) if path.exists() => create(Path::new("/dev/upload")),
        created => created,
    }
    .map_err(at(path))?;
    if path.exists() {
        // Other users must not read the new content of a private file.
        let _not_on_all_file_systems = file.set_permissions(fs::Permissions::from_mode(0o600));
    } else if let Err(error) = account.user.own(&file) {
        return fs::remove_file(&partial).and(Err(error));
    }
    Ok((file, partial))
}

/// Writes the whole pieces of an upload, and returns the rest. A small file thus needs no other thread.
async fn receive(file: &mut File, path: &Path, talk: &mut Talk) -> io::Result<Vec<u8>> {
    let mut piece = Vec::new();
    while let Some(bytes) = talk.data().await? {
        piece.extend_from_slice(&bytes);
        if piece.len() >= PIECE {
            file.write_all(&piece).await.map_err(at(path))?;
            piece.clear();
        }
    }
    file.flush().await.map_err(at(path))?;
    Ok(piece)
}

/// Gives `path` the content of a complete partial file.
fn install(file: &fs::File, partial: &Path, path: &Path, metadata: &Pairs) -> io::Result<()> {
    confirm_writes(file)
        .map_err(io::Error::from)
        .map_err(at(path))?;
    replace_metadata(partial, metadata)?;

    let in_place = || {
        overwrite(file, path).map_err(at(path))?;
        replace_metadata(path, metadata)
    };
    match path.symlink_metadata() {
        Err(_) => {}
        // A volume outlives this guest, which may end in the middle of a copy.
        Ok(old) if is_plain_file_on_volume(&old, file)? => take_owner_and_mode(file, &old)?,
        Ok(_) => return in_place(),
    }

    match fs::rename(partial, path) {
        // Watchers expect a write to the file after its creation.
        Ok(()) => file.set_modified(SystemTime::now()),
        // A program has the old file open, and its writes would go nowhere.
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => in_place(),
        Err(error) => Err(at(path)(error)),
    }
}

/// True if a rename of `new` loses nothing of `old` but its owner and mode. Volumes have no other attributes.
fn is_plain_file_on_volume(old: &fs::Metadata, new: &fs::File) -> io::Result<bool> {
    let is_plain = old.is_file() && old.nlink() == 1 && old.dev() == new.metadata()?.dev();
    Ok(is_plain && fstatfs(new)?.f_type == libc::FUSE_SUPER_MAGIC)
}

fn take_owner_and_mode(file: &fs::File, replaced: &fs::Metadata) -> io::Result<()> {
    fchown(file, Some(replaced.uid()), Some(replaced.gid()))?;
    file.set_permissions(replaced.permissions())
}

/// Overwrites a file in place, so that it keeps its owner, mode, links and mounts. The part by which it grows comes
/// first: a full disk shows there, while the old content is still whole.
fn overwrite(mut new: &fs::File, path: &Path) -> io::Result<()> {
    let mut options = fs::File::options();
    let mut old = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    let old_size = old.metadata()?.len();
    let new_size = new.metadata()?.len();

    // Holes need space, too. Not every file system can reserve it.
    if let Err(error @ (Errno::NOSPC | Errno::DQUOT)) =
        fallocate(&old, FallocateFlags::KEEP_SIZE, 0, old_size.min(new_size))
    {
        return Err(error.into());
    }

    let mut copy = |old: &mut fs::File, start, bytes| {
        new.seek(SeekFrom::Start(start))?;
        old.seek(SeekFrom::Start(start))?;
        io::copy(&mut new.take(bytes), old)?;
        io::Result::Ok(confirm_writes(&*old)?)
    };
    if let Err(error) = copy(&mut old, old_size, u64::MAX) {
        return old.set_len(old_size).and(Err(error));
    }
    copy(&mut old, 0, old_size)?;
    old.set_len(new_size)
}

fn written(path: &Path, metadata: &Pairs) -> Value {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    json!({"name": name, "type": "file", "path": path.to_string_lossy(), "metadata": metadata})
}

/// Joins files into one, and deletes them. If they cannot be joined, they and the destination stay as they are.
pub fn compose(account: &Account, sources: &[String], destination: &str) -> io::Result<Value> {
    if sources.is_empty() || destination.is_empty() {
        return Err(invalid("the sources or the destination are missing"));
    }
    let path = account.path(destination);
    let sources: Vec<_> = sources.iter().map(|one| account.path(one)).collect();
    account.make_parents(&path)?;
    check_regular(&path)?;
    let replaced = fs::canonicalize(&path).ok();
    for source in &sources {
        check_regular(source)?;
        if Some(fs::canonicalize(source).map_err(at(source))?) == replaced {
            return Err(at(source)(invalid("is also the destination")));
        }
    }
    let partial = partial_beside(&path)?;
    let file = fs::File::create_new(&partial).map_err(at(&path))?;
    if let Err(error) =
        join(account, &sources, file, &path).and_then(|()| fs::rename(&partial, &path))
    {
        fs::remove_file(&partial).map_err(at(&partial))?;
        return Err(at(&path)(error));
    }
    // A source may be named more than once.
    for source in sources.iter().filter(|one| one.symlink_metadata().is_ok()) {
        fs::remove_file(source).map_err(at(source))?;
    }
    Ok(written(&path, &Pairs::new()))
}

/// A free name for a file that will be renamed to `path`.
pub fn partial_beside(path: &Path) -> io::Result<PathBuf> {
    let mut random = [0_u8; 8];
    getrandom(&mut random, GetRandomFlags::INSECURE)?;
    Ok(path.with_file_name(format!("{PARTIAL}{:x}", u64::from_ne_bytes(random))))
}

/// Fills the file that will replace `destination`, and gives it the same owner and mode.
fn join(
    account: &Account,
    sources: &[PathBuf],
    mut file: fs::File,
    destination: &Path,
) -> io::Result<()> {
    for source in sources {
        io::copy(&mut fs::File::open(source).map_err(at(source))?, &mut file)?;
    }
    confirm_writes(&file)?;

    let Ok(replaced) = fs::metadata(destination) else {
        return account.user.own(&file);
    };
    take_owner_and_mode(&file, &replaced)
}

pub fn replace_metadata(path: &Path, metadata: &Pairs) -> io::Result<()> {
    let refused = |error| invalid(format!("cannot store the file's metadata: {error}"));
    for key in entries::metadata(path).keys() {
        removexattr(path, format!("{METADATA}{key}")).map_err(refused)?;
    }
    for (key, value) in metadata {
        let name = format!("{METADATA}{key}");
        setxattr(path, name, value.as_bytes(), XattrFlags::empty()).map_err(refused)?;
    }
    Ok(())
}

/// Refuses folders, and pipes and devices, which could block forever.
fn check_regular(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if !found.is_file() => Err(at(path)(invalid("is not a regular file"))),
        _ => Ok(()),
    }
}

pub fn make_folder(account: &Account, path: &Path) -> io::Result<Value> {
    if path.is_dir() {
        return Err(at(path)(io::ErrorKind::AlreadyExists.into()));
    }
    account.make_folders(path)?;
    entries::stat(path)
}

/// Deletes a file or a tree. It need not exist.
pub fn remove(account: &Account, path: &str) -> io::Result<()> {
    if path.is_empty() {
        return Err(invalid("the path is empty"));
    }
    remove_tree(&account.path(path))
}

pub fn remove_tree(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    };
    removed.map_err(at(path))
}
