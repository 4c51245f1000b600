//! Keeps the contact with one guest's agent, and asks it the questions from the queue.

use std::{io, sync::Arc};

use ::qemu::port::Connection;
use guest::channel::mux::Broken;
use serde_json::json;
use tokio::{
    io::BufReader,
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

use super::{
    MAX_SHOWN, Qemu, Question, QueuedCall,
    clock::{set_clock, set_clock_again},
    wire::{TIMEOUT, Wire, question, synchronize},
};
use crate::guest::{
    Contact, GuestUnreachable, Introduction, introductions::Identities, no_answer, shown,
};

/// Capacity of the queue of questions.
const WAITING: usize = 64;

/// Talks to the agent until the connection ends. Starts again when the VM gets a new identity.
pub(in crate::guest) async fn speak(
    identities: &mut Identities,
    contact: &watch::Sender<Contact>,
    connection: Connection,
    mut known: Arc<Introduction>,
) {
    let mut wire = BufReader::new(connection);
    loop {
        let speaking = serve(&mut wire, contact, &known);
        let ended = tokio::select! {
            ended = speaking => Some(ended),
            _changed = identities.changed() => None,
        };
        contact.send_replace(Contact::Silent);
        match (ended, identities.borrow_and_update().clone()) {
            (Some(Err(error)), _) => {
                tracing::debug!(%error, "the connection to a guest's agent ended");
                return;
            }
            (_, Some(another)) => known = another,
            (_, None) => return,
        }
    }
}

/// Serves the queue until the connection ends.
async fn serve(
    wire: &mut Wire,
    contact: &watch::Sender<Contact>,
    known: &Introduction,
) -> io::Result<()> {
    let (version, failed) = loop {
        synchronize(wire).await?;
        // An agent that restarts in the meantime never answers.
        if let Ok(greeted) = timeout(TIMEOUT, greet(wire)).await {
            break greeted?;
        }
    };
    let (ask, mut asked) = mpsc::channel(WAITING);
    contact.send_replace(Contact::Qemu(Arc::new(Qemu {
        incarnation: known.identity.incarnation.clone(),
        since: Instant::now(),
        version: shown(&version.unwrap_or_default(), MAX_SHOWN),
        failed,
        asked: ask,
    })));
    while let Some(asked) = asked.recv().await {
        match asked {
            QueuedCall::Question(question) => answer(wire, question).await?,
            QueuedCall::Clock => set_clock_again(wire).await?,
        }
    }
    Ok(())
}

/// Sets the guest's clock. Returns the agent's version, and the steps that failed.
async fn greet(wire: &mut Wire) -> io::Result<(Option<String>, Vec<String>)> {
    let mut failed = Vec::new();
    if let Err(problem) = set_clock(wire).await? {
        failed.push(shown(&format!("clock: {problem}"), MAX_SHOWN));
    }
    let info = question(wire, "guest-info", &json!({})).await?;
    let version = info
        .ok()
        .and_then(|info| Some(info["version"].as_str()?.to_owned()));
    Ok((version, failed))
}

/// Asks the agent a queued question, and passes on the answer.
async fn answer(wire: &mut Wire, asked: Question) -> io::Result<()> {
    // A command must not run after its caller was told that it failed.
    if asked.is_abandoned() {
        return Ok(());
    }

    let asking = question(wire, asked.command, &asked.arguments);
    let Ok(answered) = timeout(TIMEOUT, asking).await else {
        asked.reply(Err(no_answer(TIMEOUT)));
        return synchronize(wire).await;
    };

    let answered = answered?.map_err(|problem| {
        GuestUnreachable::Broken(Broken::Failed(shown(&problem.to_string(), MAX_SHOWN)))
    });
    asked.reply(answered);
    Ok(())
}
