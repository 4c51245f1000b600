//! Sends requests to a [`Tree`], here or in a guest, and checks the form of its replies.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
pub(crate) use client::diff::garbled;
use client::{diff::Program, failure::Failure, progress::Progress, reach::Reach};
use parking_lot::Mutex;
use tree::{
    Applied, Chunk, Commit, IgnoreFiles, Kind, MAX_TEXT, Mounts, Node, Piece, Place, Reply,
    Request, Tree, names,
};

use crate::{earlier::Record, mirror::Link};

/// Limit for a record of earlier applies, bytes.
const MAX_RECORD: usize = 64 << 20;
/// Number of paths in a request whose reply grows with them.
const BATCH: usize = 1000;
/// Bytes of content in one message.
const CHUNK: u64 = 1 << 20;

/// Makes a request, and takes the reply apart.
macro_rules! ask {
    ($handle:expr, $request:expr, $reply:pat $(if $check:expr)? => $value:expr) => {
        match $handle.exchange($request).await? {
            $reply $(if $check)? => $value,
            _ => return Err(garbled()),
        }
    };
}

#[derive(Default)]
pub(crate) struct Recalled {
    pub applied: Record,
    pub was_interrupted: bool,
}

#[derive(Default)]
pub enum Handle {
    Local(Arc<Mutex<Tree>>),
    Guest(Box<Program>),
    Mirror(Link),
    /// Versions of some paths, whose contents another tree has recorded.
    Recorded(Box<Self>, BTreeMap<Vec<u8>, Node>),
    /// A base that lacks the directory.
    #[default]
    Empty,
}

impl Handle {
    /// A tree on this computer. See [`Tree::new`] for `records`.
    pub fn local(records: PathBuf) -> Self {
        Self::Local(Arc::new(Mutex::new(Tree::new(records))))
    }

    /// Starts the program `fpguest` in a VM. That is a step with the description `step`, unless this is empty.
    pub(crate) async fn start(
        reach: &Reach,
        vm: &str,
        fpguest: &str,
        step: &str,
    ) -> Result<Self, Failure> {
        let program = Program::start(reach, vm, fpguest, step).await?;
        Ok(Self::Guest(Box::new(program)))
    }

    /// Waits for the end of a guest's program, and so of its step.
    pub(crate) async fn close(self) -> Result<(), Failure> {
        match self {
            Self::Local(_) | Self::Mirror(_) | Self::Recorded(..) | Self::Empty => Ok(()),
            Self::Guest(program) => program.finish().await.map(drop),
        }
    }

    async fn exchange(&mut self, request: Request) -> Result<Reply, Failure> {
        let reply = match self {
            Self::Local(tree) => answer(tree, request).await?,
            Self::Mirror(link) => link.ask(&request).await?,
            Self::Recorded(tree, nodes) => match request {
                Request::Stat(paths) => Reply::Nodes(
                    paths
                        .iter()
                        .map(|path| nodes.get(path).copied().unwrap_or_default())
                        .collect(),
                ),
                Request::Read(mut pieces) => {
                    for piece in &mut pieces {
                        if let Place::Path(path) = &piece.place {
                            piece.place = Place::Recorded(nodes[path].hash);
                        }
                    }
                    Box::pin(tree.exchange(Request::Read(pieces))).await?
                }
                _ => return Err(garbled()),
            },
            Self::Empty => match request {
                Request::Stat(paths) => Reply::Nodes(vec![Node::default(); paths.len()]),
                Request::List(paths) => Reply::Names(vec![Vec::new(); paths.len()]),
                _ => return Err(garbled()),
            },
            Self::Guest(program) => program.ask(&request).await?.ok_or_else(garbled)?,
        };
        Ok(reply)
    }

    /// See [`Program::is_old`].
    pub(crate) fn is_old(&self) -> bool {
        matches!(self, Self::Guest(program) if program.is_old())
    }

    /// Selects the root if `path` is a directory. Returns what is there, and whether its file system ignores case.
    pub async fn open(&mut self, path: &[u8]) -> Result<(Kind, bool), Failure> {
        Ok(
            ask!(self, Request::Open(path.to_vec()), Reply::Opened { kind, ignores_case } => (kind, ignores_case)),
        )
    }

    /// Waits for other applies, and keeps them out until the handle ends.
    pub(crate) async fn lock(&mut self) -> Result<(), Failure> {
        ask!(self, Request::Lock, Reply::Done => Ok(()))
    }

    pub(crate) async fn stat(&mut self, paths: &[Vec<u8>]) -> Result<Vec<Node>, Failure> {
        let mut all = Vec::new();
        for batch in paths.chunks(BATCH) {
            let request = Request::Stat(batch.to_vec());
            all.extend(ask!(self, request, Reply::Nodes(nodes) if nodes.len() == batch.len() && nodes.iter().all(is_sane) => nodes));
        }
        Ok(all)
    }

    /// Describes those of `paths` that have one of `sizes`.
    pub(crate) async fn stat_with_size(
        &mut self,
        paths: &[Vec<u8>],
        sizes: &BTreeSet<u64>,
    ) -> Result<Vec<Node>, Failure> {
        let mut all = Vec::new();
        for batch in paths.chunks(10 * BATCH) {
            let request = Request::StatWithSize(batch.to_vec(), sizes.clone());
            all.extend(
                ask!(self, request, Reply::Nodes(nodes) if nodes.len() <= batch.len() => nodes),
            );
        }
        Ok(all)
    }

    /// Returns the real path of the root, and all mounts.
    pub(crate) async fn mounts(&mut self) -> Result<(Vec<u8>, Mounts), Failure> {
        Ok(ask!(self, Request::Mounts, Reply::Mounts { root, mounts } => (root, mounts)))
    }

    /// Lists directories, and returns what `summarize` makes of each.
    pub(crate) async fn list<T>(
        &mut self,
        paths: &[Vec<u8>],
        summarize: fn(Vec<Vec<u8>>) -> T,
    ) -> Result<Vec<T>, Failure> {
        let mut all = Vec::new();
        for batch in paths.chunks(BATCH / 10) {
            let request = Request::List(batch.to_vec());
            let lists =
                ask!(self, request, Reply::Names(lists) if lists.len() == batch.len() => lists);
            all.extend(lists.into_iter().map(summarize));
        }
        Ok(all)
    }

    pub(crate) async fn ignored(
        &mut self,
        paths: Vec<Vec<u8>>,
        planned: IgnoreFiles,
    ) -> Result<Vec<bool>, Failure> {
        let count = paths.len();
        Ok(
            ask!(self, Request::Ignored(paths, planned), Reply::Flags(flags) if flags.len() == count => flags),
        )
    }

    pub(crate) async fn open_files(
        &mut self,
        paths: Vec<Vec<u8>>,
    ) -> Result<Vec<(Vec<u8>, String)>, Failure> {
        Ok(
            ask!(self, Request::OpenFiles(paths), Reply::OpenFiles(found) if found.len() <= BATCH => found),
        )
    }

    /// Selects and reads the record of the source `key` and its directory `from`.
    pub(crate) async fn recall(&mut self, key: &str, from: &[u8]) -> Result<Recalled, Failure> {
        self.read_record(Request::Recall {
            key: key.to_owned(),
            from: from.to_vec(),
        })
        .await
    }

    /// Sends a `request` that selects a record, and reads that record.
    pub(crate) async fn read_record(&mut self, request: Request) -> Result<Recalled, Failure> {
        let (count, was_interrupted) = ask!(self, request, Reply::Recalled { count, was_interrupted } => (count, was_interrupted));
        let is_sane = |one: &Applied| {
            names::is_valid(&one.path)
                && [one.base, one.source, one.before, one.result]
                    .iter()
                    .all(is_sane)
        };

        let mut applied = Record::new();
        let mut bytes = 0;
        for start in (0..count).step_by(BATCH) {
            let range = start..count.min(start + BATCH);
            let length = range.len();
            for one in ask!(self, Request::Applied(range), Reply::Applied(page) if page.len() == length && page.iter().all(is_sane) => page)
            {
                bytes += one.path.len() + size_of::<Applied>();
                applied.entry(one.path.clone()).or_default().push(one);
            }
            if bytes > MAX_RECORD {
                return Err(Failure::refused(
                    "the record of earlier applies is too large",
                    "name a smaller directory",
                ));
            }
        }
        Ok(Recalled {
            applied,
            was_interrupted,
        })
    }

    async fn read_pieces(&mut self, pieces: Vec<Piece>) -> Result<Bytes, Failure> {
        let length: u64 = pieces
            .iter()
            .map(|piece| piece.range.end - piece.range.start)
            .sum();
        Ok(
            ask!(self, Request::Read(pieces), Reply::Bytes(bytes) if bytes.len() as u64 == length => bytes),
        )
    }

    /// Reads the whole content of `node`, whose size the caller has checked. `None` if it has another content now.
    pub(crate) async fn read(
        &mut self,
        place: Place,
        node: &Node,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let mut content = Vec::new();
        for range in ranges(node.size) {
            content.extend_from_slice(
                &self
                    .read_pieces(vec![Piece {
                        place: place.clone(),
                        range,
                    }])
                    .await?,
            );
        }
        Ok((blake3::hash(&content) == node.hash).then_some(content))
    }

    /// Like [`Self::read`] for a path in a frozen fork, which cannot change.
    pub(crate) async fn read_frozen(
        &mut self,
        path: &[u8],
        node: &Node,
    ) -> Result<Vec<u8>, Failure> {
        self.read(Place::Path(path.to_vec()), node)
            .await?
            .ok_or_else(garbled)
    }

    /// Stores contents of this tree in `target` for its next commit. Small ones travel together.
    pub(crate) async fn send(
        &mut self,
        contents: &[(&[u8], Node)],
        target: &mut Self,
    ) -> Result<(), Failure> {
        let last = self.send_all_but_last(contents, target).await?;
        if last.is_empty() {
            return Ok(());
        }
        target.put(last).await
    }

    /// Like [`Self::send`], but returns the last chunks, so that they can travel with another request.
    pub(crate) async fn send_all_but_last(
        &mut self,
        contents: &[(&[u8], Node)],
        target: &mut Self,
    ) -> Result<Vec<Chunk>, Failure> {
        let bytes: u64 = contents.iter().map(|(_, node)| node.size).sum();
        let progress = if bytes > 8 * CHUNK || contents.len() > BATCH {
            Progress::bytes(format!("copying {} files", contents.len()), bytes)
        } else {
            Progress::none()
        };
        let mut done = 0;

        let all = contents
            .iter()
            .flat_map(|(path, node)| ranges(node.size).map(move |range| (*path, node.hash, range)));
        let mut all = all.peekable();

        while all.peek().is_some() {
            let mut batch = Vec::new();
            let mut size = 0;
            while let Some(next) = all.next_if(|_| size < CHUNK && batch.len() < BATCH) {
                size += next.2.end - next.2.start;
                batch.push(next);
            }

            let pieces = batch.iter().map(|(path, _, range)| Piece {
                place: Place::Path(path.to_vec()),
                range: range.clone(),
            });
            let mut bytes = self.read_pieces(pieces.collect()).await?;
            let chunks = batch.into_iter().map(|(_, hash, range)| Chunk {
                hash,
                offset: range.start,
                bytes: bytes.split_to((range.end - range.start) as usize),
            });
            if all.peek().is_none() {
                return Ok(chunks.collect());
            }
            target.put(chunks.collect()).await?;
            done += size;
            progress.at(done);
        }
        Ok(Vec::new())
    }

    pub(crate) async fn put(&mut self, chunks: Vec<Chunk>) -> Result<(), Failure> {
        ask!(self, Request::Put(chunks), Reply::Done => Ok(()))
    }

    /// Returns the indexes of the writes whose paths were edited. If there are any, nothing was written.
    pub(crate) async fn commit(&mut self, commit: Commit) -> Result<Vec<usize>, Failure> {
        let count = commit.writes.len();
        Ok(
            ask!(self, Request::Commit(commit), Reply::Edited(edited) if edited.iter().all(|index| *index < count) => edited),
        )
    }
}

async fn answer(tree: &Arc<Mutex<Tree>>, request: Request) -> Result<Reply, Failure> {
    let tree = Arc::clone(tree);
    let answering = tokio::task::spawn_blocking(move || tree.lock().answer(request));
    match answering
        .await
        .map_err(|error| Failure::refused(error, ""))?
    {
        Reply::Failed(problem) => Err(Failure::refused(problem, "")),
        reply => Ok(reply),
    }
}

pub(crate) fn is_sane(node: &Node) -> bool {
    node.mode <= 0o7777
        && (!node.is_text || node.kind == Kind::File && node.size <= MAX_TEXT)
        && (node.kind == Kind::File || node.size <= 4096)
}

/// Divides a content into chunks. An empty content has one.
fn ranges(size: u64) -> impl Iterator<Item = std::ops::Range<u64>> {
    (0..size.max(1))
        .step_by(CHUNK as usize)
        .map(move |start| start..size.min(start + CHUNK))
}
