//! Partial files. A file that is not complete is written next to its final place under a special
//! name, and renamed when it is complete.

use std::{
    fs::File,
    io::{self, Read, Seek as _},
    os::fd::AsFd,
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::{
    fs::{AtFlags, FileType, FlockOperation, OFlags, flock, fstat, ftruncate, statat, unlinkat},
    io::Errno,
};

use super::{CHUNK, Have, check, no_follow};

/// The suffix of a partial file's name. The name also begins with a dot.
pub const PART_ENDING: &str = ".fpcp-part";
/// Number of bytes kept from a name that is too long.
const KEPT: usize = 200;
/// How long to wait for another process that writes to a partial file.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to try the lock during that time.
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// Returns the name of the partial file for `name`.
pub fn part_name(name: &[u8]) -> Vec<u8> {
    let mut part = b".".to_vec();
    if name.len() + 1 + PART_ENDING.len() <= check::MAX_NAME {
        part.extend_from_slice(name);
    } else {
        part.extend_from_slice(&name[..KEPT]);
        part.extend_from_slice(format!("-{:08x}", crc32fast::hash(name)).as_bytes());
    }
    part.extend_from_slice(PART_ENDING.as_bytes());
    part
}

/// Returns whether `name` is the name of a partial file.
pub fn is_part(name: &[u8]) -> bool {
    let longer = name.len() > PART_ENDING.len() + 1;
    longer && name.starts_with(b".") && name.ends_with(PART_ENDING.as_bytes())
}

/// Returns what an earlier attempt left of a file that now has `bytes` bytes.
pub(super) fn had(folder: impl AsFd, part: &[u8], bytes: u64) -> Option<Have> {
    let file = no_follow::open(folder.as_fd(), part, OFlags::RDONLY).ok()?;
    let size = own_size(folder, part, &file).ok()??;
    if !(1..=bytes).contains(&size) {
        return None;
    }
    let crc32 = checksum(&mut file.into(), size).ok()??;
    Some(Have { bytes: size, crc32 })
}

/// Opens a partial file to continue writing at `offset`, and truncates it there.
pub(super) fn resume(folder: impl AsFd, part: &[u8], offset: u64) -> Result<File, Errno> {
    let file = File::from(no_follow::open(folder.as_fd(), part, OFlags::WRONLY)?);
    lock(&file)?;
    match own_size(folder, part, &file)? {
        Some(size) if size >= offset => {}
        _ => return Err(Errno::STALE),
    }
    ftruncate(&file, offset)?;
    rustix::fs::seek(&file, rustix::fs::SeekFrom::Start(offset))?;
    Ok(file)
}

/// Creates an empty partial file, or empties the existing one.
pub(super) fn begin(folder: impl AsFd, part: &[u8]) -> Result<File, Errno> {
    match resume(folder.as_fd(), part, 0) {
        // Another process writes to this file.
        Err(Errno::AGAIN) => return Err(Errno::AGAIN),
        Ok(file) => return Ok(file),
        Err(_) => {}
    }
    match unlinkat(folder.as_fd(), part, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => return Err(error),
    }
    let file = File::from(no_follow::open(
        folder.as_fd(),
        part,
        OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL,
    )?);
    lock(&file)?;
    Ok(file)
}

/// Locks a partial file against other writers. Waits up to [`LOCK_TIMEOUT`], because the writer of
/// an interrupted copy may need a moment to notice.
fn lock(file: &File) -> Result<(), Errno> {
    let begun = Instant::now();
    loop {
        match flock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::AGAIN) if begun.elapsed() < LOCK_TIMEOUT => sleep(LOCK_PAUSE),
            other => return other,
        }
    }
}

/// Returns the size of a partial file, or `None` if the file must not be reused. A reusable file is
/// a regular file owned by this user, has no other hard link, and is still the one at `part`. In a
/// folder that others can write to, anybody may have replaced it; the sender of a tree may have
/// done so as well.
fn own_size(folder: impl AsFd, part: &[u8], file: impl AsFd) -> Result<Option<u64>, Errno> {
    let stat = fstat(file)?;
    let at_path = statat(folder, part, AtFlags::SYMLINK_NOFOLLOW)?;
    let is_own = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
        && stat.st_nlink == 1
        && stat.st_uid == rustix::process::geteuid().as_raw()
        && (stat.st_dev, stat.st_ino) == (at_path.st_dev, at_path.st_ino);
    Ok(is_own.then_some(u64::try_from(stat.st_size).unwrap_or_default()))
}

/// Returns the CRC-32 of the file's first `bytes` bytes, or `None` if the file is shorter.
pub(super) fn checksum(file: &mut File, bytes: u64) -> io::Result<Option<u32>> {
    file.rewind()?;
    let mut left = bytes;
    let mut buffer = vec![0; CHUNK];
    let mut crc = crc32fast::Hasher::new();
    while left > 0 {
        let most = left.min(buffer.len() as u64) as usize;
        match read(file, &mut buffer[..most])? {
            0 => return Ok(None),
            count => {
                crc.update(&buffer[..count]);
                left -= count as u64;
            }
        }
    }
    Ok(Some(crc.finalize()))
}

/// Returns the [digest](super::Wanted::digest) of the file's first `bytes` bytes.
pub(super) fn digest(mut file: &File, bytes: u64) -> io::Result<Vec<u8>> {
    file.rewind()?;
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file.take(bytes))?;
    Ok(hasher.finalize().as_bytes().to_vec())
}

pub(super) fn read(reader: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match reader.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_names_that_names_have_room_for() {
        assert_eq!(part_name(b"a"), b".a.fpcp-part");
        let (long, other) = ([b'x'; 255], [&[b'x'; 254][..], b"y"].concat());
        for name in [&long[..244], &long[..245], &long, &other] {
            let part = part_name(name);
            assert!(check::is_name(&part) && is_part(&part));
        }
        assert_ne!(part_name(&long), part_name(&other));
        assert!(!is_part(b".fpcp-part") && !is_part(b"a.fpcp-part"));
    }
}
