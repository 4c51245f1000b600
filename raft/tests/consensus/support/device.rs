//! Records what a process writes to its disk, and reconstructs what a disk may contain after a power cut.
//!
//! strace records, in order, each call that changes or syncs a file or a name. After a cut, a file contains everything
//! written before its last completed sync. Each sector written later may or may not be there. A folder contains the
//! names of its last sync, plus the first few changes after it. Nothing else is guaranteed: syncing a new file does not
//! make its name durable, and there is no order between files.

use std::{
    collections::BTreeMap,
    env, fs,
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

/// Number of bytes that a disk writes atomically.
const SECTOR: usize = 512;

/// The recorded system calls.
const CALLS: &str = "openat,write,pwrite64,lseek,ftruncate,rename,unlink,mkdir,fsync,fdatasync";

/// A change of a file's content.
enum Change {
    Write { at: usize, data: Vec<u8> },
    Length(usize),
}

/// A change of a folder's names, which is atomic.
type Names = Vec<(String, Option<usize>)>;

/// An event with its start and end, as line numbers of the record.
struct Timed<T> {
    begun: usize,
    ended: usize,
    what: T,
}

/// The changes of a file or folder, and the start and end of its syncs.
struct Kept<T> {
    changes: Vec<Timed<T>>,
    syncs: Vec<(usize, usize)>,
}

impl<T> Default for Kept<T> {
    fn default() -> Self {
        Self {
            changes: Vec::new(),
            syncs: Vec::new(),
        }
    }
}

impl<T> Kept<T> {
    /// Returns the number of changes that are certainly on the disk, and the number that may be.
    fn at(&self, cut: usize) -> (usize, usize) {
        let synced = self.syncs.iter().filter(|(_, ended)| *ended < cut);
        let since = synced.map(|(begun, _)| *begun).max();
        let sure = self.changes.iter();
        let sure = sure.take_while(|change| since.is_some_and(|since| change.ended < since));
        let possible = self.changes.iter().take_while(|change| change.begun < cut);
        (sure.count(), possible.count())
    }
}

/// How much of the unsynced data the disk keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Luck {
    Nothing,
    Everything,
    /// A random part of it.
    Any,
}

/// Name of the environment variable with the path of the report file. The recorded test writes to this file what it has
/// acknowledged.
pub const REPORTS: &str = "FP_POWER_CUT_TOLD";
const REPORTS_NAME: &str = "told";

/// Generates pseudorandom numbers (splitmix64).
pub fn random(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut state = seed;
    move |bound| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// The record of a process's writes.
#[derive(Default)]
pub struct Device {
    files: Vec<Kept<Change>>,
    folders: BTreeMap<PathBuf, Kept<Names>>,
    /// Lines of the report file, with the line of the record at which each was written.
    pub reported: Vec<(usize, String)>,
    /// Number of lines in the record.
    pub end: usize,
}

/// Intermediate state while a record is parsed.
#[derive(Default)]
struct Reader {
    device: Device,
    paths: BTreeMap<PathBuf, usize>,
    offsets: BTreeMap<String, usize>,
    reported: String,
}

impl Device {
    /// Runs a test of this program and records its writes.
    pub fn record(test: &str) -> Self {
        let work = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let (record, reported) = (work.path().join("record"), work.path().join(REPORTS_NAME));
        let mut strace = Command::new("strace");
        strace
            .args(["-f", "--seccomp-bpf", "-xx", "-y", "-s", "100000000", "-e"])
            .arg(format!("trace={CALLS}"))
            .arg("-o")
            .arg(&record)
            .arg(env::current_exe().unwrap())
            .args(["--ignored", "--exact", test])
            .env(REPORTS, &reported)
            .env("TMPDIR", work.path());
        let output = strace
            .output()
            .expect("strace is missing: deploy/deps.sh --test installs it");
        assert!(output.status.success(), "{output:?}");
        Self::read(&fs::read_to_string(&record).unwrap(), REPORTS_NAME)
    }

    /// Parses a record. `reported` is the name of the report file.
    fn read(record: &str, reported: &str) -> Self {
        let mut reader = Reader {
            reported: reported.to_owned(),
            ..Reader::default()
        };
        let mut open: BTreeMap<&str, (usize, String)> = BTreeMap::new();
        for (number, line) in record.lines().enumerate() {
            let Some((process, rest)) = line.split_once(' ') else {
                continue;
            };
            let rest = rest.trim_start();
            if let Some(begun) = rest.strip_suffix(" <unfinished ...>") {
                open.insert(process, (number, begun.to_owned()));
            } else if let Some(resumed) = rest.strip_prefix("<... ") {
                let end = resumed.split_once(" resumed>").expect("a resumed call").1;
                let (begun, beginning) = open
                    .remove(process)
                    .expect("a resumed call has a beginning");
                reader.call(begun, number, &format!("{beginning}{end}"));
            } else {
                reader.call(number, number, rest);
            }
        }
        // Calls in progress when the process ended may have been completed.
        for (begun, call) in open.into_values() {
            reader.call(begun, usize::MAX, &call);
        }
        reader.device.end = record.lines().count();
        reader.device
    }

    /// Removes all syncs of files from the record, as if the program never synced.
    pub fn forget_syncs(&mut self) {
        for file in &mut self.files {
            file.syncs.clear();
        }
    }

    /// Returns the folder with this name.
    pub fn folder(&self, name: &str) -> PathBuf {
        let mut folders = self.folders.keys();
        let found = folders.find(|folder| folder.ends_with(name));
        found.expect("the folder was created").clone()
    }

    /// Returns the common parent of the members' folders, one of which contains `file`.
    pub fn folder_of(&self, file: &str) -> Option<PathBuf> {
        let file = Path::new(file);
        let inside = file.parent()?;
        let folder = self
            .folders
            .keys()
            .find(|folder| folder.ends_with(inside))?;
        let above = inside.components().count() + 1;
        folder.ancestors().nth(above).map(Path::to_owned)
    }

    /// Restores a folder as the disk may contain it after a power cut before line `cut`.
    pub fn restore(
        &self,
        from: &Path,
        to: &Path,
        cut: usize,
        luck: Luck,
        random: &mut impl FnMut(u64) -> u64,
    ) {
        for (folder, kept) in &self.folders {
            let Ok(inside) = folder.strip_prefix(from) else {
                continue;
            };
            let (sure, possible) = kept.at(cut);
            let count = sure
                + match luck {
                    Luck::Nothing => 0,
                    Luck::Everything => possible - sure,
                    Luck::Any => random((possible - sure) as u64 + 1) as usize,
                };
            let mut names: BTreeMap<&str, usize> = BTreeMap::new();
            for change in &kept.changes[..count] {
                for (name, file) in &change.what {
                    match file {
                        Some(file) => names.insert(name, *file),
                        None => names.remove(name.as_str()),
                    };
                }
            }
            let folder = to.join(inside);
            fs::create_dir_all(&folder).unwrap();
            for (name, file) in names {
                let content = self.content(file, cut, luck, random);
                fs::write(folder.join(name), content).unwrap();
            }
        }
    }

    /// Returns the byte ranges of a file's writes that are certainly on the disk after a power cut before line `cut`,
    /// newest first.
    pub fn sure(&self, path: &Path, cut: usize) -> Vec<Range<usize>> {
        let kept = self.kept(path);
        let changes = kept.changes[..kept.at(cut).0].iter().rev();
        let writes = changes.filter_map(|change| match &change.what {
            Change::Write { at, data } => Some(*at..at + data.len()),
            Change::Length(_) => None,
        });
        writes.collect()
    }

    /// Returns the content of a file if the disk loses some of these writes although it has confirmed them. `lost` are
    /// indexes in the result of [`Device::sure`].
    pub fn without(&self, path: &Path, cut: usize, lost: &Range<usize>) -> Vec<u8> {
        let kept = self.kept(path);
        let changes = &kept.changes[..kept.at(cut).0];
        let is_write = |change: &&Timed<Change>| matches!(change.what, Change::Write { .. });
        let mut newer = changes.iter().filter(is_write).count();
        let mut content = Vec::new();
        for change in changes {
            match &change.what {
                Change::Length(length) => content.resize(*length, 0),
                Change::Write { at, data } => {
                    newer -= 1;
                    if !lost.contains(&newer) {
                        content.resize(content.len().max(at + data.len()), 0);
                        content[*at..at + data.len()].copy_from_slice(data);
                    }
                }
            }
        }
        content
    }

    fn kept(&self, path: &Path) -> &Kept<Change> {
        let folder = &self.folders[path.parent().unwrap()];
        let name = file_name(path);
        let changes = folder.changes.iter().flat_map(|change| &change.what);
        let file = changes.rev().find(|(changed, _)| *changed == name);
        &self.files[file.unwrap().1.expect("a file")]
    }

    fn content(
        &self,
        file: usize,
        cut: usize,
        luck: Luck,
        random: &mut impl FnMut(u64) -> u64,
    ) -> Vec<u8> {
        let kept = &self.files[file];
        let (sure, possible) = kept.at(cut);
        let mut content = Vec::new();
        for (number, change) in kept.changes[..possible].iter().enumerate() {
            let mut keeps = || match luck {
                _ if number < sure => true,
                Luck::Nothing => false,
                Luck::Everything => true,
                Luck::Any => random(2) == 0,
            };
            match &change.what {
                Change::Length(length) => {
                    if keeps() {
                        content.resize(*length, 0);
                    }
                }
                Change::Write { at, data } => {
                    let mut done = 0;
                    while done < data.len() {
                        let start = at + done;
                        let length = (SECTOR - start % SECTOR).min(data.len() - done);
                        if keeps() {
                            content.resize(content.len().max(start + length), 0);
                            content[start..start + length]
                                .copy_from_slice(&data[done..done + length]);
                        }
                        done += length;
                    }
                }
            }
        }
        content
    }
}

impl Reader {
    /// Processes a completed call: `name(arguments) = result`.
    fn call(&mut self, begun: usize, ended: usize, text: &str) {
        let Some((name, rest)) = text.split_once('(') else {
            return;
        };
        let (arguments, result) = rest.rsplit_once(" = ").unwrap_or((rest, "0"));
        if result.starts_with('-') {
            return;
        }
        let timed = (begun, ended);
        let mut quoted = arguments.split('"').skip(1).step_by(2).map(bytes);
        let mut path = || path(quoted.next().expect("a path"));
        match name {
            "mkdir" => {
                let path = path();
                self.device.folders.entry(path).or_default();
            }
            "openat" => {
                let path = path();
                self.opened(timed, path, arguments);
                self.offsets.insert(descriptor(result).to_owned(), 0);
            }
            "rename" => {
                let (from, to) = (path(), path());
                if let Some(file) = self.paths.remove(&from) {
                    self.paths.insert(to.clone(), file);
                    let names = vec![(file_name(&from), None), (file_name(&to), Some(file))];
                    self.name(timed, &to, names);
                }
            }
            "unlink" => {
                let path = path();
                self.paths.remove(&path);
                self.name(timed, &path, vec![(file_name(&path), None)]);
            }
            _ => self.on_open(timed, name, arguments, result),
        }
    }

    /// Processes a call on an open file.
    fn on_open(&mut self, timed: (usize, usize), name: &str, arguments: &str, result: &str) {
        let handle = descriptor(arguments).to_owned();
        let path = arguments
            .split_once('<')
            .and_then(|(_, rest)| rest.split_once('>'));
        let Some(path) = path.map(|(path, _)| self::path(bytes(path))) else {
            return;
        };
        let last = || {
            let number = arguments
                .trim_end()
                .trim_end_matches(')')
                .rsplit(", ")
                .next();
            number.and_then(|number| number.parse::<usize>().ok())
        };
        let data = || bytes(arguments.split('"').nth(1).unwrap_or_default());
        match name {
            "lseek" => {
                let at = result.trim().parse().unwrap_or(0);
                self.offsets.insert(handle, at);
            }
            "write" => {
                let data = data();
                if file_name(&path) == self.reported {
                    let text = String::from_utf8(data).expect("the report file contains text");
                    let lines = text.lines().map(|line| (timed.0, line.to_owned()));
                    self.device.reported.extend(lines);
                    return;
                }
                let offset = self.offsets.entry(handle).or_default();
                let at = *offset;
                *offset += data.len();
                self.change(timed, &path, Change::Write { at, data });
            }
            "pwrite64" => {
                let at = last().unwrap_or_else(|| {
                    panic!(
                        "no offset in {}",
                        &arguments[arguments.len().saturating_sub(80)..]
                    )
                });
                let data = data();
                self.change(timed, &path, Change::Write { at, data });
            }
            "ftruncate" => self.change(timed, &path, Change::Length(last().expect("a length"))),
            "fsync" | "fdatasync" => {
                if let Some(file) = self.paths.get(&path) {
                    self.device.files[*file].syncs.push(timed);
                } else if let Some(folder) = self.device.folders.get_mut(&path) {
                    folder.syncs.push(timed);
                }
            }
            _ => {}
        }
    }

    fn opened(&mut self, timed: (usize, usize), path: PathBuf, arguments: &str) {
        if arguments.contains("O_CREAT") && !self.paths.contains_key(&path) {
            let file = self.device.files.len();
            self.device.files.push(Kept::default());
            self.paths.insert(path.clone(), file);
            self.name(timed, &path, vec![(file_name(&path), Some(file))]);
        }
        if arguments.contains("O_TRUNC") {
            self.change(timed, &path, Change::Length(0));
        }
    }

    fn change(&mut self, (begun, ended): (usize, usize), path: &Path, what: Change) {
        if let Some(file) = self.paths.get(path) {
            let change = Timed { begun, ended, what };
            self.device.files[*file].changes.push(change);
        }
    }

    fn name(&mut self, (begun, ended): (usize, usize), path: &Path, what: Names) {
        if let Some(folder) = path.parent()
            && let Some(folder) = self.device.folders.get_mut(folder)
        {
            folder.changes.push(Timed { begun, ended, what });
        }
    }
}

fn descriptor(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_digit());
    &text[..end.unwrap_or(text.len())]
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().to_owned()
}

fn path(bytes: Vec<u8>) -> PathBuf {
    String::from_utf8(bytes).unwrap().into()
}

/// Decodes a string that strace has written with `-xx`.
fn bytes(text: &str) -> Vec<u8> {
    let digits = text.split("\\x").skip(1);
    digits
        .map(|two| u8::from_str_radix(&two[..2], 16).unwrap())
        .collect()
}
