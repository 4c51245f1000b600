//! The guest's end of [resumable streams](fp_guest::channel::resumable).

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::{Bytes, BytesMut};
use fp_guest::channel::{
    link::Stream,
    mux::{Broken, Side},
    resumable::{Attempt, LATE_ATTEMPTS, Resumable, Ticket},
};
use tokio::{sync::mpsc, time::sleep};

const LANE: u8 = 0;
const ENDED: &str = "the request has ended in the guest";

type ByKey = BTreeMap<u128, mpsc::UnboundedSender<Carrier>>;

/// The streams that can get another carrier. The channel of a stream that was given up is closed.
#[derive(Debug, Default)]
pub struct Resumables(Mutex<ByKey>);

impl Resumables {
    fn by_key(&self) -> MutexGuard<'_, ByKey> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a carrier. For a new stream, passes its request to `begin`, and returns at its end. `given_up` limits the time
    /// without a carrier.
    pub async fn carry<F: Future<Output = Broken>>(
        &self,
        stream: Stream,
        begin: impl Fn(Stream, Bytes),
        given_up: impl Fn() -> F,
    ) {
        let Some(carrier) = Carrier::accept(stream).await else {
            return;
        };
        let Ticket { key, attempt } = carrier.ticket;
        if let Some(waiting) = self.by_key().get(&key) {
            if let Err(refused) = waiting.send(carrier) {
                refused.0.stream.fail(ENDED);
            }
            return;
        }
        if attempt == Attempt::Known {
            return carrier.stream.fail(ENDED);
        }

        let (sender, later) = mpsc::unbounded_channel();
        self.by_key().insert(key, sender);
        let resumable = Resumable::new(Side::Guest);
        let reason = match attend(&resumable, carrier, later, begin, given_up).await {
            Broken::Forked => Broken::Forked,
            _ => Broken::Lost("the caller's node has not returned".to_owned()),
        };
        resumable.link().lose(&reason);

        // A host that has heard nothing may still repeat the request, which must not run twice.
        if !resumable.is_finished() {
            drop(resumable);
            sleep(LATE_ATTEMPTS).await;
        }
        self.by_key().remove(&key);
    }
}

/// Uses one carrier after another. Returns why the stream has ended.
async fn attend<F: Future<Output = Broken>>(
    resumable: &Resumable,
    mut carrier: Carrier,
    mut later: mpsc::UnboundedReceiver<Carrier>,
    begin: impl Fn(Stream, Bytes),
    given_up: impl Fn() -> F,
) -> Broken {
    loop {
        let ended = async {
            match carrier.run(resumable, &begin).await {
                Broken::Lost(_) | Broken::Cancelled => given_up().await,
                other => other,
            }
        };

        // The host may notice a broken carrier first.
        carrier = tokio::select! {
            biased;
            reason = ended => return reason,
            Some(next) = later.recv() => next,
        };
    }
}

#[derive(Debug)]
struct Carrier {
    stream: Stream,
    ticket: Ticket,
    /// What has arrived together with the ticket.
    first: Bytes,
}

impl Carrier {
    /// Returns `None` if the stream ends before its ticket.
    async fn accept(stream: Stream) -> Option<Self> {
        let mut bytes = BytesMut::new();
        loop {
            bytes.extend_from_slice(&stream.take(LANE).await.ok()??);
            if let Some(ticket) = Ticket::take(&mut bytes) {
                return Some(Self {
                    stream,
                    ticket,
                    first: bytes.freeze(),
                });
            }
        }
    }

    async fn run(self, resumable: &Resumable, begin: impl Fn(Stream, Bytes)) -> Broken {
        resumable.begin_carrier(self.ticket);
        let sending = async {
            loop {
                if let Err(broken) = self.stream.send(LANE, resumable.next_bytes().await).await {
                    return broken;
                }
            }
        };

        tokio::select! {
            biased;
            received = self.receive(resumable, begin) => received.err().unwrap_or(Broken::Closed),
            broken = sending => broken,
        }
    }

    async fn receive(
        &self,
        resumable: &Resumable,
        begin: impl Fn(Stream, Bytes),
    ) -> Result<(), Broken> {
        let mut bytes = self.first.clone();
        loop {
            let opened = resumable
                .receive(bytes)
                .map_err(|violation| Broken::Failed(violation.to_string()))?;
            if let Some((stream, request)) = opened {
                begin(stream, request);
            }

            if resumable.is_finished() {
                self.stream.close();
                return Ok(());
            }
            bytes = self.stream.take(LANE).await?.ok_or(Broken::Cancelled)?;
        }
    }
}

#[cfg(test)]
mod tests;
