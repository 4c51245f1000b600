//! Connects to ports and sockets in VMs.

use bytes::Bytes;
use proto::v1::{ForwardRequest, ForwardResponse, ForwardStart, forward_request::Part as In};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};

use crate::{failure::Failure, reach::Reach};

/// Number of requests to send ahead of the guest.
const AHEAD: usize = 4;

pub type Opened = (mpsc::Sender<ForwardRequest>, Streaming<ForwardResponse>);

/// Opens a connection. `early` is sent without waiting for that, and again with each attempt.
pub async fn open(
    reach: &Reach,
    target: &ForwardStart,
    early: Option<Bytes>,
) -> Result<Opened, Failure> {
    let opened = reach.call(async |attempt| {
        let (sender, inputs) = mpsc::channel(AHEAD);
        for part in [Some(In::Start(target.clone())), early.clone().map(In::Data)]
            .into_iter()
            .flatten()
        {
            // The channel is empty, so this cannot fail.
            let _kept = sender.try_send(ForwardRequest { part: Some(part) });
        }
        let request = Request::new(ReceiverStream::new(inputs));
        let answer = attempt.guests().forward(request).await?;
        Ok(answer.map(|answers| (sender, answers)))
    });
    opened.await
}
