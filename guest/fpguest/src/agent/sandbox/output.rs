//! Passes a command's output to its followers. The command waits for a slow follower, but not for one that has stopped
//! reading. Without followers, output is discarded, unless a client may [return](super::unconfirmed).

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use fp_guest::sandbox::{Failure, Frame, PayloadKind};
use tokio::{
    sync::{Semaphore, mpsc, watch},
    time::{Instant, sleep, timeout_at},
};

use super::unconfirmed::{Unconfirmed, cost};
use crate::agent::runner::{DRAIN, OutputPipe};

/// Bytes that are buffered for a follower.
const BACKLOG: usize = 4 << 20;
/// A follower with a full backlog is cut off once it has taken nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const CUT_OFF: &str = "the command's output was not read for 30 s, so the rest was dropped; the command \
                       continues, and commands.connect follows it again";
/// Number of reads after `ended`: enough to empty a pipe of 1 MiB.
const LAST_READS: usize = (1 << 20) / OutputPipe::READ + 1;

/// The command's end of a follower's backlog.
#[derive(Clone)]
struct Follower {
    frames: mpsc::UnboundedSender<Frame>,
    /// Bounds `frames`, with a permit for each byte. Closed when the follower has left or was cut off.
    room: Arc<Semaphore>,
    last_read: watch::Receiver<Instant>,
}

impl Follower {
    async fn send(&self, frame: Frame) {
        while !self.room.is_closed() {
            let last_read = *self.last_read.borrow();
            let room = self.room.acquire_many(cost(&frame) as u32);
            if let Ok(Ok(permits)) = timeout_at(last_read + STALL_TIMEOUT, room).await {
                permits.forget();
                let _has_left = self.frames.send(frame);
                return;
            }

            if *self.last_read.borrow() == last_read {
                let failure = Failure::Other(CUT_OFF.to_owned());
                self.end(Frame::json(PayloadKind::Failed, &failure).ok());
            }
        }
    }

    fn end(&self, last: Option<Frame>) {
        if !self.room.is_closed()
            && let Some(last) = last
        {
            let _has_left = self.frames.send(last);
        }
        self.room.close();
    }
}

/// The output that a follower has not read yet.
pub struct Backlog {
    frames: mpsc::UnboundedReceiver<Frame>,
    room: Arc<Semaphore>,
    last_read: watch::Sender<Instant>,
}

impl Backlog {
    pub async fn next(&mut self) -> Option<Frame> {
        let frame = self.frames.recv().await?;
        self.last_read.send_replace(Instant::now());
        self.room.add_permits(cost(&frame));
        Some(frame)
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.room.close();
    }
}

/// The callers that follow a command.
#[derive(Default)]
pub struct Followers {
    all: Mutex<Vec<Follower>>,
    has_ended: AtomicBool,
    pub unconfirmed: watch::Sender<Unconfirmed>,
}

impl Followers {
    pub fn add(&self) -> Backlog {
        let (sender, frames) = mpsc::unbounded_channel();
        let backlog = Backlog {
            frames,
            room: Arc::new(Semaphore::new(BACKLOG)),
            last_read: watch::Sender::new(Instant::now()),
        };
        if self.has_ended.load(Ordering::Relaxed) {
            return backlog;
        }

        self.all().push(Follower {
            frames: sender,
            room: Arc::clone(&backlog.room),
            last_read: backlog.last_read.subscribe(),
        });
        backlog
    }

    /// Passes on one output, until it is closed, or empty after the caller has stopped waiting (`ended`).
    pub async fn pass(
        &self,
        output: Option<OutputPipe>,
        kind: PayloadKind,
        mut ended: watch::Receiver<bool>,
    ) {
        let Some(mut output) = output else { return };
        let mut last_reads = 0;
        while last_reads < LAST_READS {
            let quiet = async {
                drop(ended.wait_for(|ended| *ended).await);
                sleep(DRAIN).await;
            };
            let read = tokio::select! {
                biased;
                read = output.read() => read,
                () = quiet => break,
            };
            let Some(bytes) = read else { return };
            self.send(Frame(kind, Bytes::copy_from_slice(bytes))).await;
            last_reads += usize::from(*ended.borrow());
        }
        tokio::spawn(output.discard());
    }

    /// Sends a last frame, and lets all followers go.
    pub fn end(&self, last: Option<Frame>) {
        self.has_ended.store(true, Ordering::Relaxed);
        if let Some(last) = &last {
            self.unconfirmed.send_modify(|kept| kept.push(last.clone()));
        }

        for follower in self.all().drain(..) {
            follower.end(last.clone());
        }
    }

    async fn send(&self, frame: Frame) {
        self.unconfirmed
            .send_modify(|kept| kept.push(frame.clone()));
        let all = self.all().clone();
        for follower in all {
            follower.send(frame.clone()).await;
        }
    }

    fn all(&self) -> MutexGuard<'_, Vec<Follower>> {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|follower| !follower.room.is_closed());
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_all(mut backlog: Backlog, pause: Duration) -> Vec<PayloadKind> {
        let mut kinds = Vec::new();
        while let Some(Frame(kind, _)) = backlog.next().await {
            kinds.push(kind);
            sleep(pause).await;
        }
        kinds
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_follower_gets_everything_and_a_stalled_one_is_told() {
        let followers = Followers::default();
        let stalled = followers.add();
        let slow = tokio::spawn(read_all(followers.add(), STALL_TIMEOUT / 2));

        let frame = Frame(PayloadKind::Data, vec![0; OutputPipe::READ].into());
        let count = 10 * BACKLOG / OutputPipe::READ;
        for _ in 0..count {
            followers.send(frame.clone()).await;
        }
        followers.end(None);

        assert_eq!(slow.await.unwrap(), vec![PayloadKind::Data; count]);
        let mut expected = vec![PayloadKind::Data; BACKLOG / cost(&frame)];
        expected.push(PayloadKind::Failed);
        assert_eq!(read_all(stalled, Duration::ZERO).await, expected);
    }
}
