//! Reads a guest's serial console, keeps the latest output in a log of limited size, and watches for the line that says
//! that the guest has booted.
//!
//! The console must always be read. A guest whose console buffer is full stops, and a fork that was captured in that
//! state does not continue until its console is read.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use os::files::if_there;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat, renameat};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{OwnedSemaphorePermit, Semaphore, broadcast, watch},
    task::JoinHandle,
    time::timeout,
};

/// Size at which the log file is replaced, bytes. The previous file is kept as well, so a log has at most about twice
/// this size.
const KEPT_BYTES: u64 = 1 << 20;

/// Number of chunks that a slow reader may lag behind. After that the reader loses chunks and receives an error that
/// says so.
const BEHIND: usize = 256;

/// Limit for reading the rest of the console after the QEMU process has ended. The output is in the socket's buffer by
/// then.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A console that is being read. Dropping it stops the reading.
#[derive(Debug)]
pub struct Console {
    task: JoinHandle<()>,
    ready: watch::Receiver<bool>,
    wire: Wire,
    input: Input,
}

impl Drop for Console {
    fn drop(&mut self) {
        self.task.abort();
        let mut current = self.wire.input();
        // The VM's next process may have registered its own input already.
        if current
            .as_ref()
            .is_some_and(|input| Arc::ptr_eq(input, &self.input))
        {
            *current = None;
        }
    }
}

/// Input of one process's console.
type Input = Arc<tokio::sync::Mutex<OwnedWriteHalf>>;

/// Connects a VM's console with its readers and its writer. The same `Wire` serves all processes that the VM has one
/// after another.
#[derive(Debug, Clone)]
pub struct Wire {
    output: Followers,
    input: Arc<Mutex<Option<Input>>>,
    writer: Arc<Semaphore>,
}

/// The channel to the readers of a console. The first reader creates it, because it takes memory even when it is empty.
type Followers = Arc<OnceLock<broadcast::Sender<Vec<u8>>>>;

impl Default for Wire {
    fn default() -> Self {
        Self {
            output: Arc::default(),
            input: Arc::default(),
            writer: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Wire {
    /// Subscribes to the guest's output from now on.
    pub fn follow(&self) -> broadcast::Receiver<Vec<u8>> {
        self.output
            .get_or_init(|| broadcast::Sender::new(BEHIND))
            .subscribe()
    }

    /// Returns the right to write to the console. Returns `None` while another writer has it.
    pub fn take_writer(&self) -> Option<ConsoleWriter> {
        let permit = Arc::clone(&self.writer).try_acquire_owned().ok()?;
        Some(ConsoleWriter {
            wire: self.clone(),
            _permit: permit,
        })
    }

    fn input(&self) -> parking_lot::MutexGuard<'_, Option<Input>> {
        self.input.lock()
    }
}

/// The right to write to a console. Dropping it lets another writer in.
#[derive(Debug)]
pub struct ConsoleWriter {
    wire: Wire,
    _permit: OwnedSemaphorePermit,
}

impl ConsoleWriter {
    /// Sends bytes to the guest. Waits while the guest does not read. If the future is dropped, the guest may have
    /// received a part of the bytes.
    ///
    /// Fails with `NotConnected` while the VM has no process.
    pub async fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let input = self.wire.input().clone();
        let input = input.ok_or(io::ErrorKind::NotConnected)?;
        let mut input = input.lock().await;
        input.write_all(bytes).await
    }
}

impl Console {
    /// Connects to the console at `socket` and appends its output to the file `log`. Each chunk is also sent to `wire`,
    /// and input written to `wire` goes to this console from now on.
    ///
    /// The guest counts as ready at the time that `ready_line` says.
    pub async fn open(
        socket: &Path,
        log: &Path,
        ready_line: &ReadyLine,
        wire: Wire,
    ) -> io::Result<Self> {
        let (stream, input) = UnixStream::connect(socket).await?.into_split();
        let log = Log::open(log)?;
        let watcher = Watcher::new(ready_line);
        let (sender, ready) = watch::channel(watcher.is_none());
        let output = wire.output.clone();
        let task = tokio::spawn(drain(stream, log, watcher, sender, output));
        let input = Arc::new(tokio::sync::Mutex::new(input));
        *wire.input() = Some(Arc::clone(&input));
        Ok(Self {
            task,
            ready,
            wire,
            input,
        })
    }

    /// Becomes true when the guest has printed its ready line.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.ready.clone()
    }

    /// Subscribes to the guest's output from now on.
    pub fn follow(&self) -> broadcast::Receiver<Vec<u8>> {
        self.wire.follow()
    }

    /// Waits until all output of an ended process is in the log.
    pub async fn drain(&mut self) {
        if !self.task.is_finished() && timeout(DRAIN_TIMEOUT, &mut self.task).await.is_err() {
            tracing::debug!(
                "a console stayed open after its process ended; its last output may be missing from the log"
            );
        }
    }
}

async fn drain(
    mut stream: OwnedReadHalf,
    mut log: Log,
    mut watcher: Option<Watcher>,
    ready: watch::Sender<bool>,
    output: Followers,
) {
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let count = match stream.read(&mut buffer).await {
            Ok(0) => return,
            Ok(count) => count,
            Err(error) => {
                tracing::debug!(%error, "the connection to a console failed");
                return;
            }
        };
        let bytes = &buffer[..count];
        if let Err(error) = log.write(bytes) {
            // Only log the error and keep reading: otherwise the guest would stop.
            tracing::warn!(%error, "cannot write to a console's log");
        }
        if watcher.as_mut().is_some_and(|watcher| watcher.sees(bytes)) {
            ready.send_replace(true);
            watcher = None;
        }
        // The send fails if there are no subscribers.
        drop(output.get().map(|followers| followers.send(bytes.to_vec())));
    }
}

/// A log of two files. When the newer file is full, it replaces the older one. The log holds its directory open,
/// because the directory may be renamed: a fork from the pool is started before it has the VM's name.
#[derive(Debug)]
struct Log {
    folder: File,
    name: OsString,
    file: File,
    bytes: u64,
}

impl Log {
    fn open(path: &Path) -> io::Result<Self> {
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        Self::open_in(File::open(folder)?, name.to_owned())
    }

    fn open_in(folder: File, name: OsString) -> io::Result<Self> {
        let flags = OFlags::CREATE | OFlags::APPEND | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = File::from(openat(&folder, &name, flags, Mode::from_raw_mode(0o666))?);
        Ok(Self {
            bytes: file.metadata()?.len(),
            folder,
            name,
            file,
        })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes >= KEPT_BYTES {
            let old = older(Path::new(&self.name));
            renameat(&self.folder, &self.name, &self.folder, &old)?;
            *self = Self::open_in(self.folder.try_clone()?, self.name.clone())?;
        }
        self.file.write_all(bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }
}

fn older(path: &Path) -> PathBuf {
    path.with_extension("log.1")
}

/// Reads the whole log, oldest output first.
pub fn read_log(path: &Path) -> io::Result<Vec<u8>> {
    let mut printed = Vec::new();
    for path in [older(path).as_path(), path] {
        if let Some(mut file) = if_there(File::open(path))? {
            file.read_to_end(&mut printed)?;
        }
    }
    Ok(printed)
}

/// Position in a console's log up to which a reader has read.
#[derive(Debug, Clone, Copy, Default)]
pub struct Mark {
    inode: u64,
    bytes: u64,
}

/// Reads the output that was logged since `mark`, oldest first, and advances `mark`. Returns at most the last
/// `KEPT_BYTES` bytes.
pub fn read_log_since(path: &Path, mark: &mut Mark) -> io::Result<Vec<u8>> {
    let files = [
        if_there(File::open(older(path)))?,
        if_there(File::open(path))?,
    ];
    let mut printed = Vec::new();
    let mut last = *mark;
    for mut file in files.into_iter().flatten() {
        let inode = file.metadata()?.ino();
        if inode == mark.inode {
            // Everything before the mark has been read already.
            printed.clear();
            file.seek(SeekFrom::Start(mark.bytes))?;
        }
        file.read_to_end(&mut printed)?;
        last = Mark {
            inode,
            bytes: file.stream_position()?,
        };
    }

    *mark = last;
    printed.drain(..printed.len().saturating_sub(KEPT_BYTES as usize));
    Ok(printed)
}

/// Stores `printed` as the older part of a log: output from before the log was started, for example on another node.
pub fn keep_before(path: &Path, printed: &[u8]) -> io::Result<()> {
    let kept = printed.len().saturating_sub(KEPT_BYTES as usize);
    fs::write(older(path), &printed[kept..])
}

/// What the console says about the end of a boot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ReadyLine {
    /// Nothing: the guest counts as ready at once.
    #[default]
    None,
    /// The guest is ready once it prints this text.
    Text(String),
    /// The guest is ready once it asks for a login, unless cloud-init runs in it. cloud-init continues after that, and
    /// installs the agent at its end, which then says that the guest is ready.
    Login,
    /// The guest is ready once it asks for a login. It may not know the console, so the owner of the machine also takes a
    /// long silence for the end of the boot.
    LoginOrSilence,
}

/// Text that every login prompt contains.
pub const LOGIN: &str = "login: ";
/// Text that cloud-init prints when it starts.
const CLOUD_INIT: &str = "Cloud-init v.";

/// Watches for a [`ReadyLine`].
#[derive(Debug)]
struct Watcher {
    line: LineWatcher,
    /// If this is printed before, the line no longer counts.
    unless: Option<LineWatcher>,
}

impl Watcher {
    fn new(line: &ReadyLine) -> Option<Self> {
        let (line, unless) = match line {
            ReadyLine::None => return None,
            ReadyLine::Text(text) => (text.as_str(), None),
            ReadyLine::LoginOrSilence => (LOGIN, None),
            ReadyLine::Login => (LOGIN, Some(LineWatcher::new(CLOUD_INIT))),
        };
        Some(Self {
            line: LineWatcher::new(line),
            unless,
        })
    }

    fn sees(&mut self, bytes: &[u8]) -> bool {
        let is_over = match &mut self.unless {
            Some(unless) if unless.has_seen => true,
            Some(unless) => unless.sees(bytes),
            None => false,
        };
        !is_over && self.line.sees(bytes)
    }
}

/// Searches for a text in output that arrives in pieces.
#[derive(Debug)]
struct LineWatcher {
    needle: Vec<u8>,
    tail: Vec<u8>,
    has_seen: bool,
}

impl LineWatcher {
    fn new(needle: &str) -> Self {
        Self {
            needle: needle.as_bytes().to_vec(),
            tail: Vec::new(),
            has_seen: false,
        }
    }

    fn sees(&mut self, bytes: &[u8]) -> bool {
        self.tail.extend_from_slice(bytes);
        let found = self
            .tail
            .windows(self.needle.len().max(1))
            .any(|window| window == self.needle);
        let keep = self.needle.len().saturating_sub(1).min(self.tail.len());
        self.tail.drain(..self.tail.len() - keep);
        self.has_seen |= found;
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_seen_however_it_is_cut() {
        let text = b"boot\r\nforkypig-guest ready\r\n# ";
        for cut in 0..text.len() {
            let mut watcher = LineWatcher::new("forkypig-guest ready");
            let first = watcher.sees(&text[..cut]);
            assert!(first | watcher.sees(&text[cut..]), "cut at {cut}");
        }
        assert!(!LineWatcher::new("ready").sees(b"read\ny"));
    }

    #[test]
    fn a_login_counts_only_without_cloud_init() {
        let sees = |text: &[&str]| {
            let mut watcher = Watcher::new(&ReadyLine::Login).unwrap();
            text.iter().any(|text| watcher.sees(text.as_bytes()))
        };
        assert!(sees(&["Debian 12 a ttyS0\n\na log", "in: "]));
        assert!(!sees(&[
            "Cloud-in",
            "it v. 22.4.2 running 'init'\n",
            "a login: ",
            "a login: "
        ]));
    }

    #[test]
    fn a_log_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("console.log");
        let mut log = Log::open(&path).unwrap();
        for i in 0..400u32 {
            log.write(&[i as u8; 8192]).unwrap();
        }
        let kept = read_log(&path).unwrap();
        assert!(
            kept.len() as u64 >= KEPT_BYTES && kept.len() as u64 <= 2 * KEPT_BYTES + 8192,
            "{}",
            kept.len()
        );
        assert_eq!(kept.last(), Some(&(399u32 as u8)));
    }

    #[test]
    fn a_log_is_read_on_and_handed_on() {
        let dir = tempfile::tempdir().unwrap();
        let (path, elsewhere) = (dir.path().join("console.log"), tempfile::tempdir().unwrap());
        let mut mark = Mark::default();
        assert!(read_log_since(&path, &mut mark).unwrap().is_empty());
        let mut log = Log::open(&path).unwrap();
        let mut handed = Vec::new();
        let mut written = Vec::new();
        for i in 0..300u32 {
            // A file is full after 128 chunks. 300 chunks fill two files.
            let chunk = [i as u8; 8192];
            log.write(&chunk).unwrap();
            written.extend(chunk);
            if [0, 1, 100, 127, 128, 129, 200, 299].contains(&i) {
                handed.extend(read_log_since(&path, &mut mark).unwrap());
                assert!(read_log_since(&path, &mut mark).unwrap().is_empty(), "{i}");
                assert!(handed == written, "{i}");
            }
        }
        let there = elsewhere.path().join("console.log");
        Log::open(&there).unwrap().write(b"and on").unwrap();
        keep_before(&there, &handed).unwrap();
        let kept = read_log(&there).unwrap();
        assert_eq!(kept.len(), KEPT_BYTES as usize + 6);
        assert!(kept.ends_with(&[&[299u32 as u8; 8192][..], b"and on"].concat()));
    }

    #[test]
    fn a_log_goes_with_its_folder() {
        let dir = tempfile::tempdir().unwrap();
        let (first, second) = (dir.path().join("waiting"), dir.path().join("vm"));
        fs::create_dir(&first).unwrap();
        let mut log = Log::open(&first.join("console.log")).unwrap();
        log.write(&vec![b'a'; KEPT_BYTES as usize]).unwrap();
        fs::rename(&first, &second).unwrap();
        log.write(b"b").unwrap();
        let kept = read_log(&second.join("console.log")).unwrap();
        assert_eq!(kept.len() as u64, KEPT_BYTES + 1);
        assert_eq!(kept.last(), Some(&b'b'));
    }
}
