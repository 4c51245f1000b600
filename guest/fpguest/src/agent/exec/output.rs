//! Reads the output of a program, and keeps it until the host has it.

use bytes::Bytes;
use fp_guest::channel::replay::Replay;
use tokio::sync::watch;

use crate::agent::runner::OutputPipe;

/// The program waits while this many bytes are kept. Larger than what a host may receive before it
/// reports that, which is 64 KiB.
const LEAST_WINDOW: usize = 512 << 10;
/// The window grows up to this with the output that has arrived. That is 100 MiB/s at a round trip of 30 ms.
const LARGEST_WINDOW: usize = 3 << 20;

#[derive(Debug)]
struct State {
    bytes: Replay,
    /// Whether sent bytes are kept until the host reports them.
    keeps: bool,
    /// See [`Output::cut`].
    is_cut: bool,
    /// Whether all writers have closed the output. It ends only with the cut, so that a warning can follow.
    is_closed: bool,
    ended: bool,
}

impl State {
    /// An output that nobody reads keeps the small window, so that hundreds of them do not fill the guest's memory.
    fn is_full(&self) -> bool {
        let kept = self.bytes.kept();
        let arrived = usize::try_from(self.bytes.end()).unwrap_or(usize::MAX) - kept;
        kept >= arrived.clamp(LEAST_WINDOW, LARGEST_WINDOW)
    }
}

/// One output of a program.
#[derive(Debug)]
pub struct Output(watch::Sender<State>);

impl Output {
    /// Creates an output. Sent bytes are kept if `keeps` is true.
    pub fn new(keeps: bool) -> Self {
        Self(watch::Sender::new(State {
            bytes: Replay::default(),
            keeps,
            is_cut: false,
            is_closed: false,
            ended: false,
        }))
    }

    /// Reads a program's output until all writers have closed it. What comes after
    /// [`Output::cut`] is discarded.
    pub async fn read(&self, pipe: Option<OutputPipe>) {
        let Some(mut pipe) = pipe else {
            return self.finish_at_cut().await;
        };
        loop {
            self.wait_until(|state| state.is_cut || !state.is_full())
                .await;
            let read = tokio::select! {
                biased;
                () = self.wait_until(|state| state.is_cut) => break,
                read = pipe.read() => read,
            };
            match read {
                Some(bytes) => self.push(bytes),
                None => return self.finish_at_cut().await,
            }
        }

        self.push(&pipe.read_pending());
        self.finish();
        pipe.discard().await;
    }

    async fn wait_until(&self, condition: fn(&State) -> bool) {
        // The sender is not dropped, so this cannot fail.
        drop(self.0.subscribe().wait_for(condition).await);
    }

    /// Appends bytes, unless the output has ended.
    pub fn push(&self, bytes: &[u8]) {
        self.0.send_modify(|state| {
            if !state.ended {
                state.bytes.push(bytes);
            }
        });
    }

    async fn finish_at_cut(&self) {
        self.0.send_modify(|state| state.is_closed = true);
        self.wait_until(|state| state.is_cut).await;
        self.finish();
    }

    fn finish(&self) {
        self.0.send_modify(|state| state.ended = true);
    }

    /// Ends the output, even if processes hold it open. What they have written so far is still sent.
    pub fn cut(&self) {
        self.0.send_modify(|state| state.is_cut = true);
    }

    /// Ends the output and frees it.
    pub fn discard(&self) {
        self.0.send_modify(|state| {
            state.is_cut = true;
            state.ended = true;
            state.bytes = Replay::default();
        });
    }

    /// Waits until all writers have closed the output, and it was read.
    pub async fn closed(&self) {
        self.wait_until(|state| state.is_closed).await;
    }

    /// Returns the number of bytes since the start.
    pub fn written(&self) -> u64 {
        self.0.borrow().bytes.end()
    }

    /// Returns whether the writers wait for the host.
    pub fn is_full(&self) -> bool {
        self.0.borrow().is_full()
    }

    /// Returns the next bytes to send, at most `most`, or `None` at the end.
    pub async fn next(&self, most: usize) -> Option<Bytes> {
        self.wait_until(|state| state.ended || state.bytes.has_next())
            .await;
        let mut next = None;
        self.0.send_if_modified(|state| {
            next = state.bytes.take_next(most);
            if !state.keeps {
                state.bytes.free_sent();
            }
            !state.keeps
        });
        next
    }

    /// Frees the bytes before `position`, which the host has.
    pub fn received(&self, position: u64) {
        self.0.send_if_modified(|state| state.bytes.free(position));
    }

    /// Sends again from `position`. Returns `false` if this is not possible.
    pub fn resume(&self, position: u64) -> bool {
        self.0
            .send_if_modified(|state| state.bytes.resume(position))
    }
}
