//! Requests to a guest about its layers and devices.

use std::time::Duration;

use guest::channel::{message::request::What, mux::Broken};
use prost::Message;
use tokio::time::timeout;

use crate::guest::{Contact, Guest, GuestUnreachable, pending_identities};

/// Time limit for an answer. The guest may run several hooks first.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum length of a guest's error, in characters.
pub const MAX_PROBLEM: usize = 600;

/// Sends a request, and returns its answer. Waits for an agent that was not greeted yet.
pub async fn ask<T: Message + Default>(guest: &Guest, what: What) -> Result<T, GuestUnreachable> {
    if guest.is_absent() {
        return Err(GuestUnreachable::Absent);
    }
    let mut contact = guest.watch();
    let greeted = contact.wait_for(|contact| !matches!(contact, Contact::Silent));
    // `open` fails if the agent is still silent.
    drop(timeout(pending_identities::TIMEOUT, greeted).await);
    let stream = guest.open(what)?;
    let answer = timeout(TIMEOUT, stream.hear())
        .await
        .map_err(|_| GuestUnreachable::Silent)?;
    Ok(answer?.ok_or(Broken::Closed)?)
}
