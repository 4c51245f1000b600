//! Notifies systemd of the agent's state (`Type=notify`, `WatchdogSec=`), see sd_notify(3).

use std::{sync::Arc, time::Duration};

use control::node::Node;
use sd_notify::NotifyState;
use tokio::{runtime::Handle, time::sleep};

/// Tells systemd that the agent is ready. If systemd has a watchdog for the service, also reports regularly that both
/// thread pools work: each report needs a task on one pool to await a task on the other.
pub(super) fn serving(node: &Arc<Node>, calls: &Handle) {
    tell(NotifyState::Ready);
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };

    let cancel = node.cancel.clone();
    let calls = calls.clone();
    node.tasks.spawn(async move {
        while calls.spawn(async {}).await.is_ok() {
            tell(NotifyState::Watchdog);
            tokio::select! {
                () = cancel.cancelled() => return,
                () = sleep(timeout / 3) => {}
            }
        }
    });
}

/// Tells systemd that the agent is shutting down.
pub(super) fn ending() {
    tell(NotifyState::Stopping);
}

/// Asks systemd to wait this long for the agent's end, instead of `TimeoutStopSec=`.
pub(super) fn extend_timeout(time: Duration) {
    let microseconds = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
    tell(NotifyState::ExtendTimeoutUsec(microseconds));
}

fn tell(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd of the agent's state");
    }
}
