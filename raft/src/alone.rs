//! Slows the timers of a leader that is the only member. It sends no heartbeats and cannot lose its majority.
//!
//! openraft's tick has a fixed interval, and wakes the process even when it is disabled. [`Runtime`] therefore
//! stretches the tick's sleep.

use std::{pin::Pin, time::Duration};

use openraft::{AsyncRuntime, TokioRuntime};
use os::ticks::{IDLE_TICK, next_tick};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

tokio::task_local! {
    /// Set in openraft's tasks. [`AsyncRuntime`] has no `self`, and a process can contain several members.
    static ALONE: Alone;
}

/// Says whether this node is the leader and the only member.
#[derive(Clone, Debug)]
pub(crate) struct Alone(watch::Receiver<bool>);

impl Alone {
    /// Also returns the sender through which changes are reported.
    pub(crate) fn channel() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    /// Runs `start`, so that the tasks that openraft spawns in it follow this value.
    pub(crate) async fn scope<T>(self, start: impl Future<Output = T>) -> T {
        ALONE.scope(self, start).await
    }

    /// Waits for `usual`. A node that is alone waits for the next idle tick instead, or until it is no longer alone.
    pub(crate) async fn pause(&mut self, usual: impl Future<Output = ()>) {
        if !*self.0.borrow_and_update() {
            return usual.await;
        }
        tokio::select! {
            () = next_tick(IDLE_TICK) => {}
            Ok(()) = self.0.changed() => {}
        }
    }
}

/// openraft's runtime for Tokio, with a slower tick while the node is the leader and the only member.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Runtime;

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;
    type Instant = Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        match ALONE.try_with(Alone::clone) {
            Ok(alone) => tokio::spawn(ALONE.scope(alone, future)),
            Err(_) => tokio::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(sleep(duration))
    }

    /// In openraft 0.9.25, only the tick calls this function.
    fn sleep_until(deadline: Instant) -> Self::Sleep {
        let usual = sleep_until(deadline);
        match ALONE.try_with(Alone::clone) {
            Ok(mut alone) => Box::pin(async move { alone.pause(usual).await }),
            Err(_) => Box::pin(usual),
        }
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: Send>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn the_tick_waits_longer_only_while_the_node_is_alone() {
        let (sender, alone) = Alone::channel();
        sender.send_replace(true);
        // Stands for the tick's loop, which openraft spawns during its start.
        let ticks = async move {
            let mut tick = Runtime::sleep_until(Instant::now() + Duration::from_secs(3_600));
            assert!(poll!(&mut tick).is_pending());
            sender.send_replace(false);
            assert!(poll!(&mut tick).is_ready());
            Runtime::sleep_until(Instant::now()).await;
        };
        alone
            .scope(async { Runtime::spawn(ticks).await })
            .await
            .unwrap();
    }
}
