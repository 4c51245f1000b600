//! Delays background downloads while guests wait for pages. A guest that has just started needs one page after another.
//! Each page arrives sooner if the link carries nothing else, and the sending host compresses nothing else.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout_at},
};

/// Background downloads start once no guest has waited for a page for this long.
const QUIET: Duration = Duration::from_millis(100);
/// Maximum delay of a file's download, because some guests read continuously. The link is mostly idle for this long.
const AT_LATEST: Duration = Duration::from_millis(1200);
/// The same while guests are being started.
pub const LONGEST_HOLD: Duration = Duration::from_secs(5);

/// The last time at which a guest on this node waited for a page.
#[derive(Debug)]
pub struct Quiet {
    last: Mutex<Option<Instant>>,
    after: Duration,
    at_latest: Duration,
    /// Each receiver is a [`Hold`].
    holds: watch::Sender<()>,
}

/// Delays background downloads until it is dropped. A process that starts needs the CPUs before its first page fault.
#[derive(Debug)]
pub struct Hold {
    _receiver: watch::Receiver<()>,
}

/// For downloads from other nodes.
impl Default for Quiet {
    fn default() -> Self {
        Self::new(QUIET, AT_LATEST)
    }
}

impl Quiet {
    /// Downloads start when no guest has waited for the time `after`, and are delayed for `at_latest` at most.
    pub fn new(after: Duration, at_latest: Duration) -> Self {
        Self {
            last: Mutex::default(),
            after,
            at_latest,
            holds: watch::Sender::default(),
        }
    }

    pub fn hold(&self) -> Hold {
        Hold {
            _receiver: self.holds.subscribe(),
        }
    }

    /// Records that a guest waits for a page now.
    pub fn end(&self) {
        *self.last.lock() = Some(Instant::now());
    }

    /// Waits until no guest has waited for a while, or until the file whose download began at `file_began` has been
    /// delayed long enough.
    pub async fn begun(&self, file_began: Instant) {
        let _may_be_held = timeout_at(file_began + LONGEST_HOLD, self.holds.closed()).await;
        loop {
            let last = *self.last.lock();
            let until = last.map(|last| (last + self.after).min(file_began + self.at_latest));
            match until.filter(|until| *until > Instant::now()) {
                Some(until) => sleep_until(until).await,
                None => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Timers have a resolution of milliseconds, and never end early.
    fn is_about(took: Duration, meant: Duration) -> bool {
        (meant..=meant + Duration::from_millis(2)).contains(&took)
    }

    #[tokio::test(start_paused = true)]
    async fn a_guest_that_never_starts_delays_downloads_only_for_a_while() {
        let quiet = Quiet::default();
        let began = Instant::now();
        let hold = quiet.hold();
        quiet.begun(began).await;
        assert!(is_about(began.elapsed(), LONGEST_HOLD));

        let began = Instant::now();
        tokio::join!(quiet.begun(began), async move {
            sleep_until(began + QUIET).await;
            drop(hold);
        });
        assert!(is_about(began.elapsed(), QUIET));
    }

    #[tokio::test(start_paused = true)]
    async fn what_nobody_waits_for_comes_when_it_is_quiet_and_soon_all_the_same() {
        let quiet = Quiet::default();
        let began = Instant::now();
        quiet.begun(began).await;
        assert!(is_about(began.elapsed(), Duration::ZERO));
        quiet.end();
        quiet.begun(began).await;
        assert!(is_about(began.elapsed(), QUIET));

        let began = Instant::now();
        let asks = async {
            loop {
                quiet.end();
                sleep_until(Instant::now() + QUIET / 2).await;
            }
        };
        tokio::select! {
            biased;
            () = asks => {}
            () = quiet.begun(began) => {}
        }
        let took = began.elapsed();
        assert!(is_about(took, AT_LATEST), "{took:?}");
    }
}
