//! Passes a command's output to its followers. The command waits for the slowest one. Without any, output is discarded.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use fp_guest::sandbox::{Frame, PayloadKind};
use tokio::{
    io::{self, AsyncReadExt as _},
    sync::{mpsc, watch},
    time::sleep,
};

use crate::agent::exec::start::Output;

/// The size of a read in bytes.
const READ: usize = 32 << 10;
/// Number of frames that are buffered for a follower.
const AHEAD: usize = 4;
/// How long to wait for more output after `ended`. Other processes may hold its output open.
const DRAIN: Duration = Duration::from_millis(100);
/// Number of reads after `ended`: enough to empty a pipe of 1 MiB.
const LAST_READS: usize = 33;

/// The callers that follow a command.
#[derive(Default)]
pub struct Followers(Mutex<Vec<mpsc::Sender<Frame>>>);

impl Followers {
    pub fn add(&self) -> mpsc::Receiver<Frame> {
        let (sender, frames) = mpsc::channel(AHEAD);
        let mut all = self.all();
        all.retain(|follower| !follower.is_closed());
        all.push(sender);
        frames
    }

    /// Passes on one output, until it is closed, or empty after the caller has stopped waiting (`ended`).
    pub async fn pass(
        &self,
        output: Option<Output>,
        kind: PayloadKind,
        mut ended: watch::Receiver<bool>,
    ) {
        let Some(mut output) = output else { return };
        let (mut buffer, mut last_reads) = (vec![0; READ], 0);
        while last_reads < LAST_READS {
            let quiet = async {
                drop(ended.wait_for(|ended| *ended).await);
                sleep(DRAIN).await;
            };
            let read = tokio::select! {
                biased;
                read = output.read(&mut buffer) => read,
                () = quiet => break,
            };
            // A terminal reports its end as an error.
            let Ok(count @ 1..) = read else { return };
            self.send(Frame(kind, Bytes::copy_from_slice(&buffer[..count])))
                .await;
            last_reads += usize::from(*ended.borrow());
        }
        // Background processes must neither block nor get a broken pipe.
        tokio::spawn(async move { io::copy(&mut output, &mut io::sink()).await });
    }

    /// Sends a last frame, and lets all followers go.
    pub async fn end(&self, last: Option<Frame>) {
        if let Some(last) = last {
            self.send(last).await;
        }
        self.all().clear();
    }

    async fn send(&self, frame: Frame) {
        let all = self.all().clone();
        for follower in all {
            let _gone = follower.send(frame.clone()).await;
        }
    }

    fn all(&self) -> MutexGuard<'_, Vec<mpsc::Sender<Frame>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
