//! Reads the output of a program, and keeps it until the host has it.

use bytes::Bytes;
use fp_guest::channel::replay::Replay;
use tokio::{sync::watch, task::yield_now, time::timeout};

use crate::agent::runner::{DRAIN, OutputPipe};

/// The program waits while this many bytes are kept. Larger than what a host may receive before it
/// reports that, which is 64 KiB.
const MOST: usize = 512 << 10;

#[derive(Debug)]
struct State {
    bytes: Replay,
    /// Whether sent bytes are kept until the host reports them.
    keeps: bool,
    ended: bool,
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
            ended: false,
        }))
    }

    /// Reads a program's output until all writers have closed it. What comes after
    /// [`Output::finish`] is discarded.
    pub async fn read(&self, pipe: Option<OutputPipe>) {
        let Some(mut pipe) = pipe else {
            return self.finish();
        };
        while let Some(bytes) = pipe.read().await {
            if !self.push(bytes).await {
                return pipe.discard().await;
            }
        }
        self.finish();
    }

    async fn wait_until(&self, condition: fn(&State) -> bool) {
        // The sender is not dropped, so this cannot fail.
        drop(self.0.subscribe().wait_for(condition).await);
    }

    /// Appends bytes when there is room. Returns `false` if the output has ended.
    async fn push(&self, bytes: &[u8]) -> bool {
        self.wait_until(|state| state.ended || state.bytes.kept() < MOST)
            .await;
        self.0.send_if_modified(|state| {
            if !state.ended {
                state.bytes.push(bytes);
            }
            !state.ended
        })
    }

    /// Ends the output. What was read so far is still sent.
    pub fn finish(&self) {
        self.0.send_modify(|state| state.ended = true);
    }

    /// Ends the output and frees it.
    pub fn discard(&self) {
        self.0.send_modify(|state| {
            state.ended = true;
            state.bytes = Replay::default();
        });
    }

    /// Waits until the output of a program that has ended was read. Processes that it left running
    /// may still write.
    pub async fn settled(&self) {
        let mut state = self.0.subscribe();
        loop {
            let before = self.0.borrow().bytes.end();
            let ended = timeout(DRAIN, state.wait_for(|state| state.ended))
                .await
                .is_ok();
            // On a busy guest, output may have come at the same time as the timeout.
            yield_now().await;
            let state = self.0.borrow();
            if ended || (state.bytes.kept() < MOST && state.bytes.end() == before) {
                return;
            }
        }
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
