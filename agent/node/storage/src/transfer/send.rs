//! Answers other nodes that fetch files: sends the length of a file, and requested parts.

use std::{fs::File, io, ops::Range, sync::Arc};

use common::{blocking::blocking, foreground::Shift};
use os::failpoint;
use proto::peer::{DescribeFileResponse, HeldFile, ReadFileRequest, ReadFileResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{
    file::FileName,
    pack::{ALL_SENT, Reader},
    relay::Relay,
};
use crate::Storage;

/// Number of messages that are prepared before the receiver takes them.
const AHEAD: usize = 2;
/// Maximum number of ranges in a request.
const MAX_RANGES: usize = 4096;

/// A stream of messages in an answer.
pub type Parts<T> = ReceiverStream<Result<T, Status>>;

/// Returns the length of a file.
pub async fn describe(
    storage: &Arc<Storage>,
    file: Option<HeldFile>,
) -> Result<DescribeFileResponse, Status> {
    let file = open(storage, name_of(file)?).await?;
    let size = file.metadata().map_err(failed)?.len();
    Ok(DescribeFileResponse { size })
}

/// Sends the data in the requested ranges of a file.
pub async fn read(
    storage: &Arc<Storage>,
    request: ReadFileRequest,
) -> Result<Parts<ReadFileResponse>, Status> {
    let ranges: Vec<Range<u64>> = request.ranges.iter().map(|one| one.from..one.to).collect();
    let ascend = ranges.windows(2).all(|pair| pair[0].end <= pair[1].start);
    if !ascend || ranges.len() > MAX_RANGES || ranges.iter().any(Range::is_empty) {
        return Err(Status::invalid_argument(
            "the ranges are empty, too many, or not ascending",
        ));
    }

    let name = name_of(request.file)?;
    let relay = if request.relay {
        let is_complete = || storage.is_complete(name, &name.path(&storage.layout));
        storage.transfers.relays.find(name, is_complete).await?
    } else {
        None
    };
    let file = match &relay {
        Some(relay) => relay.file.try_clone().map_err(failed)?,
        None => open(storage, name).await?,
    };

    let mut reader = Reader::new(file, ranges).map_err(failed)?;
    if request.urgent {
        reader.hurry().map_err(failed)?;
        for range in reader.remaining() {
            storage
                .transfers
                .arriving
                .demand(&name.shown(), range.clone());
        }
    }

    let (sender, receiver) = mpsc::channel(AHEAD);
    let answer = Answer {
        storage: Arc::clone(storage),
        relay,
        is_urgent: request.urgent,
        sender,
    };
    storage.tasks.spawn(answer.send(reader));
    Ok(ReceiverStream::new(receiver))
}

/// The answer to one request for ranges.
struct Answer {
    storage: Arc<Storage>,
    /// Set if the file is still arriving here.
    relay: Option<Relay>,
    is_urgent: bool,
    sender: mpsc::Sender<Result<ReadFileResponse, Status>>,
}

impl Answer {
    /// Sends the parts of `reader` until the last, an error, or the end of the receiver.
    async fn send(mut self, reader: Reader) {
        if let Err(status) = self.send_parts(reader).await {
            let _gone = self.sender.send(Err(status)).await;
        }
    }

    async fn send_parts(&mut self, mut reader: Reader) -> Result<(), Status> {
        let transfers = &self.storage.transfers;
        let _others_wait = self.is_urgent.then(|| transfers.pace.prioritize());
        let mut shift = Shift::begin();
        loop {
            let limit = match &mut self.relay {
                Some(relay) => {
                    relay
                        .readable_to(reader.remaining(), self.is_urgent)
                        .await?
                }
                None => u64::MAX,
            };

            // Each part needs its own turn, so that all receivers make progress.
            let turn = transfers.sending.acquire().await;
            let part;
            (part, reader) = blocking(move || Ok((reader.part(limit)?, reader)))
                .await
                .map_err(failed)?;
            drop(turn);

            transfers
                .pace
                .wait(part.packed.len(), self.is_urgent, &mut shift)
                .await;
            failpoint::reached("transfer.part-read");
            let is_last = part.told_to == ALL_SENT;
            if self.sender.send(Ok(part)).await.is_err() || is_last {
                return Ok(());
            }
        }
    }
}

fn name_of(file: Option<HeldFile>) -> Result<FileName, Status> {
    let name = file.as_ref().and_then(FileName::of);
    name.ok_or_else(|| Status::invalid_argument("the file name is invalid"))
}

/// Opens a local file that may be sent to other nodes.
async fn open(storage: &Arc<Storage>, name: FileName) -> Result<File, Status> {
    storage
        .snapshots
        .check_file(&name.relative())
        .map_err(|unusable| Status::not_found(unusable.to_string()))?;
    if let FileName::Image(sha256) = name
        && storage.is_damaged(sha256).await
    {
        return Err(Status::not_found(
            "the file is damaged there; import the image again",
        ));
    }

    let storage = Arc::clone(storage);
    blocking(move || Ok(storage.open_file(name)))
        .await
        .map_err(failed)?
        .map_err(|error| Status::not_found(format!("the file is not here: {error}")))
}

fn failed(error: io::Error) -> Status {
    Status::internal(format!("the file cannot be read: {error}"))
}
