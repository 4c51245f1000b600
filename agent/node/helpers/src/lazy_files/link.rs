//! The agent's side of the page server: starts the server when it is needed, or finds the one that an earlier agent
//! started; tells it which bytes have arrived, and receives requests for missing bytes.

use std::{
    collections::{BTreeMap, VecDeque},
    fs, io,
    ops::Range,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use common::tasks::TaskTracker;
use os::files::remove_if_there;
use parking_lot::Mutex;
use qemu::machine::Engine;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, mpsc, oneshot},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    detach,
    pages::Here,
    shown, target,
    wire::{PartialFile, ToAgent, ToServer},
};
use crate::supervisor::{HelperProcess, is_absence, line};

/// How long the server may take to answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before the next attempt to find the server.
const FIND_PAUSE: Duration = Duration::from_millis(50);
/// Capacity of the queue of messages to the server.
const BEHIND: usize = 1024;

/// The files of this node that are in use while they are being downloaded.
#[derive(Debug)]
pub struct Arriving {
    engine: Arc<Engine>,
    server: HelperProcess,
    link: tokio::sync::Mutex<Option<Link>>,
    files: Arc<FilesByName>,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

/// Files by name.
#[derive(Debug, Default)]
struct FilesByName(Mutex<BTreeMap<String, Arc<File>>>);

/// A connection to the server.
#[derive(Debug, Clone)]
struct Link {
    to_server: mpsc::Sender<ToServer>,
    /// Cancelled when the connection is lost.
    gone: CancellationToken,
}

/// A file that is being downloaded.
#[derive(Debug)]
struct File {
    here: Mutex<Here>,
    /// Ranges that processes wait for.
    wanted: Requests,
    /// Ranges that processes will probably read.
    predicted: Requests,
    shown: Mutex<Option<oneshot::Sender<Option<String>>>>,
}

impl File {
    fn new(size: u64) -> Self {
        Self {
            here: Mutex::new(Here::none(size)),
            wanted: Requests::default(),
            predicted: Requests::default(),
            shown: Mutex::default(),
        }
    }

    /// Waits for the next of `requests` that has not arrived. Cancellation safe.
    async fn next_missing(&self, requests: &Requests) -> Range<u64> {
        loop {
            let next = requests.ranges.lock().pop_front();
            match next {
                Some(range) if self.here.lock().lacking(range.clone()).is_empty() => {}
                Some(range) => return range,
                None => requests.added.notified().await,
            }
        }
    }
}

/// A queue of byte ranges for the task that downloads a file.
#[derive(Debug, Default)]
struct Requests {
    ranges: Mutex<VecDeque<Range<u64>>>,
    added: Notify,
}

impl Requests {
    fn push(&self, range: Range<u64>) {
        self.ranges.lock().push_back(range);
        self.added.notify_one();
    }
}

impl FilesByName {
    fn get(&self, name: &str) -> Option<Arc<File>> {
        self.0.lock().get(name).map(Arc::clone)
    }

    /// Handles a message from the server.
    fn hear(&self, message: ToAgent) {
        match message {
            ToAgent::Shows { files } => files.into_iter().for_each(|coming| self.find(coming)),
            ToAgent::Shown { file, problem } => {
                let waiter = self.get(&file).and_then(|file| file.shown.lock().take());
                if let Some(waiter) = waiter {
                    // The task that asked may have ended.
                    let _gone = waiter.send(problem);
                }
            }
            ToAgent::Wanted { file, from, to } => {
                if let Some(file) = self.get(&file) {
                    file.wanted.push(from..to);
                }
            }
        }
    }

    /// Restores the state of a file that the server already shows.
    fn find(&self, coming: PartialFile) {
        let file = File::new(coming.size);
        let mut here = Here::none(coming.size);
        let mut at = 0;
        for (from, to) in coming.lacking {
            here.add(at..from);
            at = to;
        }
        here.add(at..coming.size);
        *file.here.lock() = here;
        coming
            .wanted
            .into_iter()
            .for_each(|(from, to)| file.wanted.push(from..to));
        self.0.lock().insert(coming.file, Arc::new(file));
    }
}

/// The reason why a file cannot be used before it is complete.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ShowError(String);

impl Arriving {
    /// Creates the agent's side. Its tasks end on `cancel` and are tracked in `tasks`.
    pub fn new(engine: Arc<Engine>, cancel: CancellationToken, tasks: TaskTracker) -> Self {
        let server = Arc::clone(&engine);
        Self {
            engine,
            server: HelperProcess::new("page-server", server, cancel.clone(), tasks.clone())
                .with_own_priority(),
            link: tokio::sync::Mutex::default(),
            files: Arc::default(),
            cancel,
            tasks,
        }
    }

    /// Connects to the page server that an earlier agent started, if it still runs. Returns the names of the unfinished
    /// files.
    pub async fn find(&self) -> io::Result<Vec<String>> {
        let socket = self.server.socket()?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let problem = match UnixStream::connect(socket.path()).await {
                Ok(stream) => match self.talk(stream).await {
                    Ok(link) => {
                        *self.link.lock().await = Some(link);
                        return Ok(self.files.0.lock().keys().cloned().collect());
                    }
                    // The server may be about to end because it is idle, so try again.
                    Err(problem) => problem,
                },
                Err(error) if is_absence(&error) => {
                    // A dead server's mount would block every process that accesses it.
                    detach(self.engine.layout.root())?;
                    return Ok(Vec::new());
                }
                Err(error) => error,
            };
            if Instant::now() > deadline {
                return Err(problem);
            }
            sleep(FIND_PAUSE).await;
        }
    }

    /// Waits until the server has unmounted its file system, unless a process still uses a file. The data directory can
    /// then be moved or deleted. For an agent whose tasks have ended.
    pub async fn release(&self) -> io::Result<()> {
        let mut stream = match UnixStream::connect(self.server.socket()?.path()).await {
            Err(error) if is_absence(&error) => return Ok(()),
            stream => stream?,
        };
        stream.shutdown().await?;

        // A server that ends before it accepts the connection resets it.
        let _closed = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await?;
        Ok(())
    }

    /// Starts the server, unless it runs. [`Self::show`] tries again after a failure, and reports it.
    pub async fn start_ahead(&self) {
        drop(self.link().await);
    }

    /// Shows a new file, and places a link to it at `path`. `part` is the partial file that receives the data. Both
    /// paths are relative to the data directory. Only `group` may read the file, or only root if `group` is `None`.
    pub async fn show(
        &self,
        name: String,
        (part, path): (&str, &str),
        size: u64,
        group: Option<u32>,
    ) -> Result<Served, ShowError> {
        let link = self.link().await?;
        let file = Arc::new(File::new(size));
        let (sender, answer) = oneshot::channel();
        *file.shown.lock() = Some(sender);
        self.files.0.lock().insert(name.clone(), Arc::clone(&file));
        let served = Served {
            name: name.clone(),
            file,
            files: Arc::clone(&self.files),
            link: link.clone(),
        };

        let show = ToServer::Show {
            file: name.clone(),
            part: part.to_owned(),
            size,
            group,
        };
        served.tell(show).await;
        let shown = match timeout(TIMEOUT, answer).await {
            Ok(Ok(None)) => self
                .place_link(&name, path)
                .map_err(|error| format!("cannot create {path}: {error}")),
            Ok(Ok(Some(problem))) => Err(problem),
            _ => Err(format!(
                "the page server does not answer{}",
                self.server.log_tail()
            )),
        };
        if let Err(problem) = shown {
            // The download continues without the server. If the file stayed listed here, it would count as incomplete
            // for ever, and the failure of another download that needs it would delete it.
            self.give_up(&name).await;
            return Err(ShowError(problem));
        }
        Ok(served)
    }

    /// Creates the link at `path` to a shown file. Replaces an existing link.
    fn place_link(&self, name: &str, path: &str) -> io::Result<()> {
        let path = self.engine.layout.root().join(path);
        let mut new = path.clone().into_os_string();
        new.push(".new");
        let new = PathBuf::from(new);
        remove_if_there(&new)?;
        std::os::unix::fs::symlink(target(name), &new)?;
        fs::rename(new, path)
    }

    /// Continues with a file that the server already shows. `None` if the server does not show it.
    pub async fn resume(&self, name: &str) -> Option<Served> {
        let link = self.link.lock().await.clone()?;
        let file = self.files.get(name)?;
        let is_shown = !link.gone.is_cancelled() && shown(self.engine.layout.root(), name).exists();
        is_shown.then(|| Served {
            name: name.to_owned(),
            file,
            files: Arc::clone(&self.files),
            link,
        })
    }

    /// Tells a file's download that a process will probably read `bytes`. Does nothing if the file is not arriving.
    pub fn predict(&self, name: &str, bytes: Range<u64>) {
        if let Some(file) = self.files.get(name) {
            file.predicted.push(bytes);
        }
    }

    /// Tells a file's download that a process on another node waits for `bytes`.
    pub fn demand(&self, name: &str, bytes: Range<u64>) {
        if let Some(file) = self.files.get(name) {
            file.wanted.push(bytes);
        }
    }

    /// Gives up the download of a file: reads of missing pages fail. Returns `false` if the file was not being
    /// downloaded.
    pub async fn give_up(&self, name: &str) -> bool {
        let file = self.files.0.lock().remove(name);
        let link = self.link.lock().await.clone();
        if let (Some(_), Some(link)) = (&file, link) {
            let file = name.to_owned();
            // If the server is gone, there are no readers.
            let _gone = link.to_server.send(ToServer::GivenUp { file }).await;
        }
        file.is_some()
    }

    /// Returns the connection to the server, and starts the server if necessary.
    async fn link(&self) -> Result<Link, ShowError> {
        let mut link = self.link.lock().await;
        if let Some(link) = link.as_ref().filter(|link| !link.gone.is_cancelled()) {
            return Ok(link.clone());
        }
        let started = self.start().await;
        let new = started.map_err(|error| {
            let tail = self.server.log_tail();
            ShowError(format!("cannot start the page server: {error}{tail}"))
        })?;
        *link = Some(new.clone());
        Ok(new)
    }

    async fn start(&self) -> io::Result<Link> {
        let data = std::path::absolute(self.engine.layout.root())?;
        self.server
            .start(["--data-dir".into(), data.into_os_string()])?;
        self.talk(UnixStream::connect(self.server.socket()?.path()).await?)
            .await
    }

    /// Starts to exchange messages with the server. Returns after the server's first message, which lists the files
    /// that it shows.
    async fn talk(&self, stream: UnixStream) -> io::Result<Link> {
        let (reader, writer) = stream.into_split();
        let gone = CancellationToken::new();
        let (to_server, messages) = mpsc::channel(BEHIND);
        let mut reader = BufReader::new(reader);
        let first = timeout(TIMEOUT, next(&mut reader)).await;
        let first = first.map_err(|_| io::Error::other("the server does not answer"))??;
        let first = first.ok_or_else(|| io::Error::other("the server has ended"))?;
        self.files.hear(first);

        let files = Arc::clone(&self.files);
        let ended = gone.clone().drop_guard();
        let cancel = self.cancel.clone();
        self.tasks.spawn(async move {
            let _ended = ended;
            tokio::select! {
                () = cancel.cancelled() => {}
                () = listen(&files, reader) => {}
            }
        });

        let ended = gone.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = ended.cancelled() => {}
                () = send(messages, writer) => {}
            }
        });
        Ok(Link { to_server, gone })
    }
}

async fn next(reader: &mut BufReader<OwnedReadHalf>) -> io::Result<Option<ToAgent>> {
    let mut line = String::new();
    match reader.read_line(&mut line).await? {
        0 => Ok(None),
        _ => serde_json::from_str(&line)
            .map(Some)
            .map_err(io::Error::from),
    }
}

async fn listen(files: &FilesByName, mut reader: BufReader<OwnedReadHalf>) {
    loop {
        match next(&mut reader).await {
            Ok(Some(message)) => files.hear(message),
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(%error, "cannot read from the page server");
                return;
            }
        }
    }
}

async fn send(mut messages: mpsc::Receiver<ToServer>, mut writer: OwnedWriteHalf) {
    while let Some(message) = messages.recv().await {
        let written = async { writer.write_all(&line(&message)?).await };
        if let Err(error) = written.await {
            tracing::warn!(%error, "cannot write to the page server");
            return;
        }
    }
}

/// A file that is in use while it is being downloaded.
#[derive(Debug)]
pub struct Served {
    name: String,
    file: Arc<File>,
    files: Arc<FilesByName>,
    link: Link,
}

impl Served {
    async fn tell(&self, message: ToServer) {
        // If the server is gone, there are no readers left: the memory that they mapped is gone, too.
        let _gone = self.link.to_server.send(message).await;
    }

    /// The missing byte ranges, ascending.
    pub fn lacking(&self) -> Vec<Range<u64>> {
        self.file.here.lock().all_lacking()
    }

    /// The pages that have arrived.
    pub fn here(&self) -> Here {
        self.file.here.lock().clone()
    }

    /// The file's size in bytes.
    pub fn size(&self) -> u64 {
        self.file.here.lock().size()
    }

    /// Records that `bytes` have been written to the partial file, and tells the server.
    pub async fn came(&self, bytes: Range<u64>) {
        self.file.here.lock().add(bytes.clone());
        let file = self.name.clone();
        let Range {
            start: from,
            end: to,
        } = bytes;
        self.tell(ToServer::Here { file, from, to }).await;
    }

    /// Waits for the next range that a process is waiting for and that has not arrived.
    pub async fn wanted(&self) -> Range<u64> {
        self.file.next_missing(&self.file.wanted).await
    }

    /// Waits for the next range from [`Arriving::predict`] that has not arrived.
    pub async fn predicted(&self) -> Range<u64> {
        self.file.next_missing(&self.file.predicted).await
    }

    /// Makes `bytes` the next range of [`Self::predicted`].
    pub fn predict_next(&self, bytes: Range<u64>) {
        let predicted = &self.file.predicted;
        predicted.ranges.lock().push_front(bytes);
        predicted.added.notify_one();
    }

    /// The missing ranges within `bytes`, ascending.
    pub fn lacking_of(&self, bytes: Range<u64>) -> Vec<Range<u64>> {
        self.file.here.lock().lacking(bytes)
    }

    /// Tells the server that the file is complete and has its final name.
    pub async fn whole(self) {
        self.files.0.lock().remove(&self.name);
        let file = self.name.clone();
        self.tell(ToServer::Whole { file }).await;
    }
}
