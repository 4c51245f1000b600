//! Sends requests to a [`Tree`], here or in a guest, and checks the form of its replies.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use bytes::Bytes;
use client::{diff::Program, failure::Failure, reach::Reach};
use parking_lot::Mutex;
use tree::{
    Applied, Chunk, Commit, Kind, LENGTH, MAX_TEXT, Node, Piece, Place, Reply, Request, Tree, names,
};

/// Limit for a guest's reply, bytes.
const MAX_REPLY: usize = 8 << 20;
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
    pub applied: BTreeMap<Vec<u8>, Applied>,
    pub was_interrupted: bool,
}

pub enum Handle {
    Local(Arc<Mutex<Tree>>),
    Guest(Box<Program>),
    /// A base that lacks the directory.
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
        let program = Program::start(reach, vm, &[fpguest, "tree", tree::PROTOCOL], step).await?;
        Ok(Self::Guest(Box::new(program)))
    }

    /// Waits for the end of a guest's program, and so of its step.
    pub(crate) async fn close(self) -> Result<(), Failure> {
        match self {
            Self::Local(_) | Self::Empty => Ok(()),
            Self::Guest(program) => program.finish().await,
        }
    }

    async fn exchange(&mut self, request: Request) -> Result<Reply, Failure> {
        let reply = match self {
            Self::Local(tree) => {
                let tree = Arc::clone(tree);
                let answering = tokio::task::spawn_blocking(move || tree.lock().answer(request));
                answering
                    .await
                    .map_err(|error| Failure::refused(error, ""))?
            }
            Self::Empty => match request {
                Request::Stat(paths) => Reply::Nodes(vec![Node::default(); paths.len()]),
                _ => return Err(garbled()),
            },
            Self::Guest(program) => {
                program.write(&tree::encode(&request)?).await;
                let length = program.read_exact(LENGTH).await?;
                let length =
                    u32::from_le_bytes(length[..].try_into().map_err(|_| garbled())?) as usize;
                if length > MAX_REPLY {
                    return Err(garbled());
                }
                tree::decode(&program.read_exact(length).await?).map_err(|_| garbled())?
            }
        };

        match reply {
            Reply::Failed(problem) => Err(Failure::refused(format!("{problem:.1000}"), "")),
            reply => Ok(reply),
        }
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

    pub(crate) async fn ignored(&mut self, paths: Vec<Vec<u8>>) -> Result<Vec<bool>, Failure> {
        let count = paths.len();
        Ok(
            ask!(self, Request::Ignored(paths), Reply::Flags(flags) if flags.len() == count => flags),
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
        let request = Request::Recall {
            key: key.to_owned(),
            from: from.to_vec(),
        };
        let (count, was_interrupted) = ask!(self, request, Reply::Recalled { count, was_interrupted } => (count, was_interrupted));
        let is_sane = |one: &Applied| {
            names::is_valid(&one.path) && is_sane(&one.source) && is_sane(&one.base)
        };

        let mut applied = BTreeMap::new();
        let mut bytes = 0;
        for start in (0..count).step_by(BATCH) {
            let range = start..count.min(start + BATCH);
            let length = range.len();
            for one in ask!(self, Request::Applied(range), Reply::Applied(page) if page.len() == length && page.iter().all(is_sane) => page)
            {
                bytes += one.path.len() + size_of::<Applied>();
                applied.insert(one.path.clone(), one);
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
            target.put(chunks.collect()).await?;
        }
        Ok(())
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

fn is_sane(node: &Node) -> bool {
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

pub(crate) fn garbled() -> Failure {
    Failure::refused(
        "a guest's description of its files is incomplete or invalid",
        "",
    )
}
