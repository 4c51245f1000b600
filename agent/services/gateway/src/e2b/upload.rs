//! Passes a body of any length to a call that takes a stream.

use bytes::Bytes;
use futures::StreamExt as _;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;
use tonic::Status;

use crate::{
    body::{self, Request, invalid},
    limits::{READ_TIMEOUT, STALL},
};

/// Size of the parts of an upload, bytes.
const PART: usize = 256 << 10;

/// Makes `call` with the message `first`, and then one for each part of the body. The second argument of `message` is true
/// for the last one, which is sent only if the body is complete.
pub async fn pass<M, T, F>(
    request: Request,
    first: M,
    message: fn(Bytes, bool) -> M,
    call: impl FnOnce(ReceiverStream<M>) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let (sender, messages) = mpsc::channel(1);
    let mut content = ReaderStream::with_capacity(body::reader(request)?, PART);
    let send = async {
        let sender = sender;
        let mut next = first;
        let mut is_complete = false;

        // If the call has ended, its answer says why.
        while sender.send(next).await.is_ok() && !is_complete {
            let chunk = timeout(STALL, content.next())
                .await
                .map_err(|_| invalid("its body has stalled"))?;
            let chunk = chunk.transpose().map_err(invalid)?;
            is_complete = chunk.is_none();
            next = message(chunk.unwrap_or_default(), is_complete);
        }
        Ok(())
    };
    let outcome = tokio::try_join!(send, call(ReceiverStream::new(messages)));

    // A client that is still sending would report a closed connection, and not the refusal.
    let _too_long = timeout(READ_TIMEOUT, content.count()).await;
    outcome.map(|((), answer)| answer)
}
