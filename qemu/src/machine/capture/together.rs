//! Captures several machines at the same instant: no guest continues before all are paused and captured. So if one
//! snapshot contains a message received from another machine, that machine's snapshot contains the message as sent.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::watch, time::timeout};

use super::CaptureError;

/// Points at which the machines wait for each other, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The work that can be done in advance is finished.
    Prepared,
    /// The last copy round before the pause is finished.
    Ready,
    /// The guest is paused, and its complete state was read.
    Taken,
}

impl Stage {
    /// Time limit for the other machines to reach the stage. During the last stage the guest is paused.
    fn timeout(self) -> Duration {
        match self {
            Self::Prepared => Duration::from_secs(60),
            Self::Ready => Duration::from_secs(10),
            Self::Taken => Duration::from_secs(5),
        }
    }
}

/// Number of machines that have reached each stage.
#[derive(Debug, Default)]
struct Progress {
    came: [usize; 3],
    is_broken: bool,
}

#[derive(Debug)]
struct Shared {
    members: usize,
    progress: watch::Sender<Progress>,
}

/// One machine's part in a joint capture. If it is dropped before the machine was captured, the whole joint capture
/// fails.
#[derive(Debug)]
pub struct Ticket {
    shared: Arc<Shared>,
    has_taken: AtomicBool,
}

/// Creates the tickets for a joint capture of `members` machines.
pub fn together(members: usize) -> Vec<Ticket> {
    let shared = Arc::new(Shared {
        members,
        progress: watch::Sender::new(Progress::default()),
    });
    let ticket = |_| Ticket {
        shared: Arc::clone(&shared),
        has_taken: AtomicBool::new(false),
    };
    (0..members).map(ticket).collect()
}

impl Ticket {
    /// Reports that this machine has reached `stage`, and waits until all have. Fails if another machine failed or took
    /// too long.
    pub(super) async fn come_to(&self, stage: Stage) -> Result<(), CaptureError> {
        let Shared { members, progress } = &*self.shared;
        progress.send_modify(|progress| progress.came[stage as usize] += 1);
        let mut watched = progress.subscribe();
        let all =
            |progress: &Progress| progress.is_broken || progress.came[stage as usize] >= *members;
        let came = timeout(stage.timeout(), watched.wait_for(all)).await;
        let is_broken = match came {
            // The sender cannot be dropped here, since `self` holds it.
            Ok(progress) => progress.map_or(true, |progress| progress.is_broken),
            Err(_) => {
                progress.send_modify(|progress| progress.is_broken = true);
                return Err(CaptureError::Together("was not ready in time"));
            }
        };
        if is_broken {
            return Err(CaptureError::Together("could not be captured"));
        }
        if stage == Stage::Taken {
            self.has_taken.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.has_taken.load(Ordering::Relaxed) {
            self.shared
                .progress
                .send_modify(|progress| progress.is_broken = true);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::yield_now;

    use super::*;

    fn two() -> (Ticket, Ticket) {
        let mut all = together(2).into_iter();
        (all.next().unwrap(), all.next().unwrap())
    }

    #[tokio::test]
    async fn nobody_goes_on_before_all_have_come() {
        let (one, other) = two();
        let first = tokio::spawn(async move {
            one.come_to(Stage::Ready).await.unwrap();
            one.come_to(Stage::Taken).await
        });
        yield_now().await;
        assert!(!first.is_finished());
        other.come_to(Stage::Ready).await.unwrap();
        for _ in 0..9 {
            yield_now().await;
        }
        assert!(
            !first.is_finished(),
            "it stays paused until the other is captured"
        );
        other.come_to(Stage::Taken).await.unwrap();
        first.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn one_that_fails_lets_the_others_go_on_and_fail() {
        let (one, other) = two();
        let first = tokio::spawn(async move { one.come_to(Stage::Taken).await });
        yield_now().await;
        drop(other);
        let failed = first.await.unwrap().unwrap_err().to_string();
        assert!(failed.contains("another member"), "{failed}");
    }

    #[tokio::test]
    async fn one_that_is_done_breaks_nothing_when_it_goes() {
        let (one, other) = two();
        let first =
            tokio::spawn(async move { one.come_to(Stage::Taken).await.map(|()| drop(one)) });
        other.come_to(Stage::Taken).await.unwrap();
        first.await.unwrap().unwrap();
        assert!(!other.shared.progress.borrow().is_broken);
    }
}
