//! Waits for conditions inside a guest.

use std::sync::Arc;

use guest::channel::{message::Forward, mux::Broken};
use os::backoff::Backoff;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Contact, Guest, GuestUnreachable, connect};

/// The pauses between attempts to connect to a port.
const BACKOFF: Backoff = Backoff::from_millis(5, 200);

/// Result of a wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Waited {
    /// The condition is met.
    Met,
    /// The condition cannot be met, for this reason.
    Never(String),
    /// The guest has no agent.
    Absent,
    /// The deadline has passed.
    Open,
}

/// Waits until a guest has applied its identity with all later steps, and its clock is right.
pub async fn settled(guest: &Guest, deadline: Instant) -> Waited {
    let mut contact = guest.watch();
    let settled = contact.wait_for(|contact| match contact {
        Contact::Speaking(session) => session.welcome.settled,
        Contact::Silent => false,
        Contact::Qemu(_) | Contact::Unsound(_) => true,
    });
    let clock = match timeout_at(deadline, settled).await {
        Ok(Ok(contact)) => match &*contact {
            Contact::Unsound(why) => return Waited::Never(why.clone()),
            Contact::Silent | Contact::Qemu(_) => return Waited::Met,
            Contact::Speaking(session) => Arc::clone(&session.clock),
        },
        Ok(Err(_)) | Err(_) => return Waited::Open,
    };
    match timeout_at(deadline, clock.is_right()).await {
        Ok(()) => Waited::Met,
        Err(_) => Waited::Open,
    }
}

/// Waits until a program in the guest accepts connections to `port`.
pub async fn listens(guest: &Guest, port: u32, deadline: Instant) -> Waited {
    let mut pauses = BACKOFF.start();
    loop {
        match timeout_at(deadline, connect(guest, Forward::to_port(port))).await {
            Ok(Ok(probe)) => {
                // Dropping it would reset the connection, which a simple server does not survive.
                probe.end(0);
                probe.close();
                return Waited::Met;
            }
            Ok(Err(GuestUnreachable::Unsound(why))) => return Waited::Never(why),
            Ok(Err(error @ GuestUnreachable::Unable(_))) => {
                return Waited::Never(error.to_string());
            }
            Ok(Err(
                GuestUnreachable::Silent
                | GuestUnreachable::Absent
                | GuestUnreachable::NotYet
                | GuestUnreachable::Ended
                | GuestUnreachable::AtRest(_)
                | GuestUnreachable::Late
                | GuestUnreachable::Broken(Broken::Failed(_) | Broken::Lost(_)),
            )) => {}
            Ok(Err(GuestUnreachable::Broken(other))) => return Waited::Never(other.to_string()),
            Err(_) => return Waited::Open,
        }
        if timeout_at(deadline, sleep(pauses.next_pause()))
            .await
            .is_err()
        {
            return Waited::Open;
        }
    }
}
