//! Sets the clock of a guest through QEMU's guest agent.

use std::io;

use serde_json::json;
use tokio::time::timeout;

use super::{
    MAX_SHOWN,
    wire::{Refusal, TIMEOUT, Wire, question, synchronize},
};
use crate::guest::{clock::Bounds, now_ns, shown};

/// Maximum number of attempts to set the clock, and of checks after each attempt. The host may be too busy to measure
/// the clock, or the agent may lie.
pub(super) const CLOCK_SETTINGS: usize = 8;
const CLOCK_SAMPLES: usize = 8;

/// Sets the clock of a guest after a stop of the VM. Problems are only logged.
pub(super) async fn set_clock_again(wire: &mut Wire) -> io::Result<()> {
    match timeout(TIMEOUT, set_clock(wire)).await {
        Ok(set) => {
            if let Err(problem) = set? {
                let problem = shown(&problem.to_string(), MAX_SHOWN);
                tracing::warn!(problem, "cannot set a guest's clock");
            }
        }
        Err(_) => {
            tracing::warn!("cannot set a guest's clock: its agent does not answer");
            synchronize(wire).await?;
        }
    }
    Ok(())
}

/// Why the guest's agent did not set the clock.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClockError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("it does not say what time it is")]
    NoTime,
}

/// Sets the clock, and measures the offset afterwards. On a busy host the message arrives late, so a later time is sent
/// until the offset is known to be small. The outer error is a failure of the connection.
pub(super) async fn set_clock(wire: &mut Wire) -> io::Result<Result<(), ClockError>> {
    let mut ahead: i64 = 0;
    for _ in 0..CLOCK_SETTINGS {
        let time = json!({ "time": now_ns().saturating_add_signed(ahead) });
        if let Err(problem) = question(wire, "guest-set-time", &time).await?
            && !is_near(wire).await?
        {
            return Ok(Err(problem.into()));
        }
        let mut known = Bounds::default();
        for _ in 0..CLOCK_SAMPLES {
            let before = now_ns();
            let shown = match question(wire, "guest-get-time", &json!({})).await? {
                Ok(shown) => shown,
                Err(problem) => return Ok(Err(problem.into())),
            };
            let Some(shown) = shown.as_u64() else {
                return Ok(Err(ClockError::NoTime));
            };
            known.narrow(shown, before, now_ns());
            if known.is_right() {
                return Ok(Ok(()));
            }
            if let Some(shift) = known.shift() {
                ahead = ahead.saturating_add(shift);
                break;
            }
        }
    }
    tracing::debug!("cannot tell whether a guest's clock is right: the host is busy");
    Ok(Ok(()))
}

/// True if a guest's clock is off by less than a second. A `microvm` under KVM has no real-time clock: there, the agent
/// sets the system clock, and then reports an error because it cannot set the hardware clock.
async fn is_near(wire: &mut Wire) -> io::Result<bool> {
    let shown = question(wire, "guest-get-time", &json!({})).await?;
    let shown = shown.ok().and_then(|shown| shown.as_u64());
    Ok(shown.is_some_and(|shown| shown.abs_diff(now_ns()) < 1_000_000_000))
}
