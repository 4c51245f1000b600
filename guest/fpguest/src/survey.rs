//! `fpguest survey`: describes a temporary fork for `fpagent diff`. `client::diff` reads the output.
//!
//! All input and output consists of records that end with a NUL.

use std::{
    ffi::OsStr,
    fs::{self, File, Metadata},
    io::{self, BufRead as _, BufWriter, Read, Write},
    os::unix::{
        ffi::{OsStrExt as _, OsStringExt as _},
        fs::MetadataExt as _,
    },
    path::{Path, PathBuf},
};

use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

/// Paths that every fork changes by itself. `ssh_host_*` is skipped as well.
const VOLATILE: [&str; 7] = [
    "/dev",
    "/proc",
    "/run",
    "/sys",
    "/etc/hostname",
    "/etc/machine-id",
    "/var/lib/forkypig",
];
/// Beginnings of the types of file systems that have no content, or whose servers are stopped or unreachable.
const UNREADABLE: [&str; 8] = [
    "proc", "sysfs", "cgroup", "fuse", "nfs", "cifs", "9p", "autofs",
];
/// Contains the fork's own name.
const HOSTS: &str = "/etc/hosts";
/// Limit for a file that is shown as text, bytes.
const MAX_TEXT: u64 = 1 << 20;

pub fn run(words: &[String]) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    match &words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["freeze"] => freeze(&mut out)?,
        ["files", root] => files(root.as_ref(), &mut out)?,
        [what @ ("sums" | "texts")] => {
            // The host reads no answer before it has sent all paths.
            let paths: Vec<_> = io::stdin().lock().split(0).collect::<Result<_, _>>()?;
            for path in paths.iter().map(|path| Path::new(OsStr::from_bytes(path))) {
                let answer = content(path).and_then(if *what == "sums" { sum } else { text });
                write!(out, "{}\0", answer.map_err(|error| about(path, &error))?)?;
            }
        }
        _ => return Err(io::Error::other("only `fpagent diff` runs this command")),
    }
    out.flush()
}

/// Stops all programs, so that they change no files. Prints `program COMMAND` and `port NUMBER/PROTOCOL`.
fn freeze(out: &mut impl Write) -> io::Result<()> {
    for entry in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| Pid::from_raw(name.parse().ok()?))
        else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        // With a stopped client, a path through a volume would block for ever.
        let is_program = !["", "fpguest volumes "].contains(&line.as_str());
        if is_program && pid != getpid() && Some(pid) != getppid() {
            let _may_have_ended = kill_process(pid, Signal::STOP);
            write!(out, "program {:.1000}\0", line.trim_end())?;
        }
    }
    for (table, listening) in [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")] {
        for line in fs::read_to_string(format!("/proc/net/{table}"))
            .unwrap_or_default()
            .lines()
        {
            if let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
                && state == listening
                && let Some(Ok(port)) = local
                    .rsplit(':')
                    .next()
                    .map(|port| u16::from_str_radix(port, 16))
            {
                write!(out, "port {port}/{}\0", &table[..3])?;
            }
        }
    }
    Ok(())
}

/// Prints `MODE UID GID SIZE CTIME STAMP PATH` for `root` and all below it, ordered by the parts of the paths.
fn files(root: &Path, out: &mut impl Write) -> io::Result<()> {
    let skipped = skipped_paths()?;
    if is_in_volume(root)? {
        return Err(about(
            root,
            &io::Error::other("is in a volume, which snapshots do not contain"),
        ));
    }

    let mut pending = Vec::from_iter(
        unless_gone(root, root.symlink_metadata())?.map(|found| (root.to_owned(), found)),
    );
    while let Some((path, found)) = pending.pop() {
        print_file(&path, &found, out)?;
        if found.is_dir() {
            let children = unless_gone(&path, children(&path, &skipped))?;
            pending.extend(children.into_iter().flatten());
        }
    }
    Ok(())
}

fn is_in_volume(path: &Path) -> io::Result<bool> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    let mut volumes = mounts
        .lines()
        .filter_map(|line| line.strip_prefix("volume ")?.split_once(" fuse.forkypig "));
    Ok(volumes.any(|(volume, _)| path.starts_with(volume.replace("\\040", " "))))
}

fn skipped_paths() -> io::Result<Vec<String>> {
    let mut paths = Vec::new();
    for line in fs::read_to_string("/proc/mounts")?.lines() {
        if let [_, path, kind, ..] = line.split(' ').collect::<Vec<_>>()[..]
            && UNREADABLE.iter().any(|start| kind.starts_with(start))
        {
            paths.push(path.replace("\\040", " "));
        }
    }
    paths.extend(VOLATILE.map(String::from));
    Ok(paths)
}

fn print_file(path: &Path, file: &Metadata, out: &mut dyn Write) -> io::Result<()> {
    let size = if file.is_dir() {
        0
    } else if path.as_os_str() == HOSTS {
        io::copy(&mut content(path)?, &mut io::sink())?
    } else {
        file.len() + file.rdev()
    };
    let stamp = file.ctime_nsec() as u64 ^ file.ino() << 30 ^ file.mtime() as u64;

    write!(
        out,
        "{} {} {} {size} {} {stamp} ",
        file.mode(),
        file.uid(),
        file.gid(),
        file.ctime().max(0)
    )?;
    out.write_all(path.as_os_str().as_bytes())?;
    out.write_all(b"\0")
}

/// Lists a folder in descending order.
fn children(folder: &Path, skipped: &[String]) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        let bytes = path.as_os_str().as_bytes();
        if !bytes.starts_with(b"/etc/ssh/ssh_host_")
            && skipped.iter().all(|one| one.as_bytes() != bytes)
        {
            all.extend(unless_gone(&path, entry.metadata())?.map(|found| (path, found)));
        }
    }
    all.sort_unstable_by(|one, other| other.0.as_os_str().cmp(one.0.as_os_str()));
    Ok(all)
}

fn unless_gone<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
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

fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// The content of a file, or the target of a link. Empty for all else, also for a missing file.
fn content(path: &Path) -> io::Result<Box<dyn Read>> {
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

fn sum(content: Box<dyn Read>) -> io::Result<String> {
    let mut hasher = crc32fast::Hasher::new();
    let mut content = io::BufReader::with_capacity(64 << 10, content);
    while let piece @ [_, ..] = content.fill_buf()? {
        hasher.update(piece);
        let length = piece.len();
        content.consume(length);
    }
    Ok(hasher.finalize().to_string())
}

/// Returns `=` and the text, or nothing for a binary or large file.
fn text(content: Box<dyn Read>) -> io::Result<String> {
    let mut bytes = vec![b'='];
    let is_text = content.take(MAX_TEXT + 1).read_to_end(&mut bytes)? as u64 <= MAX_TEXT
        && !bytes.contains(&0);
    if !is_text {
        return Ok(String::new());
    }
    Ok(String::from_utf8(bytes).unwrap_or_default())
}
