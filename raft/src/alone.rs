//! Slows the timers of a leader that is the only member. It sends no heartbeats and cannot lose its majority.

use os::ticks::{IDLE_TICK, next_tick};
use tokio::sync::watch;

/// Says whether this node is the leader and the only member.
#[derive(Clone, Debug)]
pub(crate) struct Alone(watch::Receiver<bool>);

impl Alone {
    /// Also returns the sender through which changes are reported.
    pub(crate) fn channel() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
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

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin};

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn the_tick_waits_longer_only_while_the_node_is_alone() {
        let (sender, mut alone) = Alone::channel();
        sender.send_replace(true);
        assert!(poll!(pin!(alone.pause(async {}))).is_pending());
        {
            let mut tick = pin!(alone.pause(pending()));
            assert!(poll!(&mut tick).is_pending());
            sender.send_replace(false);
            assert!(poll!(&mut tick).is_ready());
        }
        assert!(poll!(pin!(alone.pause(async {}))).is_ready());
    }
}
