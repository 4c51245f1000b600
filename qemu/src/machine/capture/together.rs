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

use super::errors::{CaptureError, MemberFailure};

/// Points at which the machines wait for each other, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The work that can be done in advance is finished.
    Prepared,
    /// The last copy round before the pause is finished.
    Ready,
    /// The guest is paused, and its complete state was read.
    Captured,
}

impl Stage {
    /// Time limit for the other machines to reach the stage. During the last stage the guest is paused.
    fn timeout(self) -> Duration {
        match self {
            Self::Prepared | Self::Ready => Duration::from_secs(60),
            Self::Captured => Duration::from_secs(5),
        }
    }
}

/// Number of machines that have reached each stage.
#[derive(Debug, Default)]
struct Progress {
    arrived: [usize; 3],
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
    is_captured: AtomicBool,
}

/// Creates the tickets for a joint capture of `members` machines.
pub fn together(members: usize) -> Vec<Ticket> {
    let shared = Arc::new(Shared {
        members,
        progress: watch::Sender::new(Progress::default()),
    });
    (0..members)
        .map(|_| Ticket {
            shared: Arc::clone(&shared),
            is_captured: AtomicBool::new(false),
        })
        .collect()
}

/// Waits for the other machines of a joint capture, if there are any.
pub(super) async fn wait_for_others(
    ticket: Option<&Ticket>,
    stage: Stage,
) -> Result<(), CaptureError> {
    match ticket {
        Some(ticket) => ticket.reach(stage).await,
        None => Ok(()),
    }
}

impl Ticket {
    /// Reports that this machine has reached `stage`, and waits until all have. Fails if another machine failed or took
    /// too long.
    pub(super) async fn reach(&self, stage: Stage) -> Result<(), CaptureError> {
        let Shared { members, progress } = &*self.shared;
        progress.send_modify(|progress| progress.arrived[stage as usize] += 1);

        let mut watched = progress.subscribe();
        let all = watched.wait_for(|progress| {
            progress.is_broken || progress.arrived[stage as usize] >= *members
        });
        let arrived = timeout(stage.timeout(), all).await;
        let is_broken = match arrived {
            // The sender cannot be dropped here, since `self` holds it.
            Ok(progress) => progress.map_or(true, |progress| progress.is_broken),
            Err(_) => {
                progress.send_modify(|progress| progress.is_broken = true);
                return Err(CaptureError::Together(MemberFailure::TimedOut));
            }
        };
        if is_broken {
            return Err(CaptureError::Together(MemberFailure::Failed));
        }

        if stage == Stage::Captured {
            self.is_captured.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_captured.load(Ordering::Relaxed) {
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
            one.reach(Stage::Ready).await.unwrap();
            one.reach(Stage::Captured).await
        });
        yield_now().await;
        assert!(!first.is_finished());
        other.reach(Stage::Ready).await.unwrap();
        for _ in 0..9 {
            yield_now().await;
        }
        assert!(
            !first.is_finished(),
            "it stays paused until the other is captured"
        );
        other.reach(Stage::Captured).await.unwrap();
        first.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn one_that_fails_lets_the_others_go_on_and_fail() {
        let (one, other) = two();
        let first = tokio::spawn(async move { one.reach(Stage::Captured).await });
        yield_now().await;
        drop(other);
        let failed = first.await.unwrap().unwrap_err().to_string();
        assert!(failed.contains("another member"), "{failed}");
    }

    #[tokio::test]
    async fn one_that_is_done_breaks_nothing_when_it_goes() {
        let (one, other) = two();
        let first =
            tokio::spawn(async move { one.reach(Stage::Captured).await.map(|()| drop(one)) });
        other.reach(Stage::Captured).await.unwrap();
        first.await.unwrap().unwrap();
        assert!(!other.shared.progress.borrow().is_broken);
    }
}
