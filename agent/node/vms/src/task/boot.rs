//! A boot in progress, and the signs that end it.

use std::{future::pending, time::Duration};

use os::own_time::OwnTimer;
use qemu::{
    console::{LOGIN, ReadyLine},
    machine::Launch,
};
use tokio::{
    sync::{
        broadcast::{self, error::RecvError},
        watch,
    },
    time::{Instant, sleep, timeout_at},
};

use crate::{command::BootAttachments, guest::Contact};

/// How long after a login prompt a new guest agent may answer. OpenRC starts it just before the prompt.
const AGENT_AFTER_LOGIN: Duration = Duration::from_secs(15);

/// How long the console of a guest without an agent must be silent for its boot to count as complete.
const SILENCE: Duration = Duration::from_secs(30);

/// A boot in progress.
#[derive(Debug)]
pub(super) struct Boot {
    pub launch: Launch,
    pub equipment: BootAttachments,
    pub timeout: Duration,
    pub attempt: u32,
    pub method: BootMethod,
    pub timer: OwnTimer,
    /// Becomes true when the guest has printed its ready line.
    pub ready: watch::Receiver<bool>,
    pub contact: watch::Receiver<Contact>,
    pub agent: AgentAnswer,
    /// Set if a silent console ends the boot.
    pub silence: Option<Silence>,
}

/// Watches a console for a long time without output.
#[derive(Debug)]
pub(super) struct Silence {
    output: broadcast::Receiver<Vec<u8>>,
    since: Instant,
}

impl Silence {
    pub fn new(output: broadcast::Receiver<Vec<u8>>) -> Self {
        let since = Instant::now();
        Self { output, since }
    }

    /// Returns false if the console is closed first. Cancellation safe.
    async fn wait(&mut self) -> bool {
        loop {
            match timeout_at(self.since + SILENCE, self.output.recv()).await {
                Ok(Ok(_) | Err(RecvError::Lagged(_))) => self.since = Instant::now(),
                Ok(Err(RecvError::Closed)) => return false,
                Err(_) => return true,
            }
        }
    }
}

/// What an answer of the guest's agent means for a boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AgentAnswer {
    /// Only the ready line counts.
    Ignored,
    /// The answer ends the boot, even without the ready line.
    Sufficient,
    /// The boot needs both the ready line and the answer: the agent was just installed, or prints that line itself.
    Required,
}

/// How an attempt to boot starts the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BootMethod {
    Starter,
    /// The kernel or the firmware runs from its beginning.
    Cold,
}

impl Boot {
    /// True if a login prompt ends the boot. `fpguest` would have answered before it.
    pub fn ends_at_login(&self) -> bool {
        match &self.launch.ready_line {
            ReadyLine::Login | ReadyLine::LoginOrSilence => true,
            ReadyLine::Text(line) => self.agent == AgentAnswer::Sufficient && line == LOGIN,
            ReadyLine::None => false,
        }
    }

    /// True if only the silence has ended the boot. The guest may then just be slow.
    pub fn is_only_silent(&self) -> bool {
        self.silence.is_some() && !*self.ready.borrow()
    }

    pub fn lacks_only_agent(&self) -> bool {
        self.agent == AgentAnswer::Required && *self.ready.borrow()
    }

    /// Waits until the guest has booted.
    pub async fn wait(&mut self) {
        let printed = ready_line(&mut self.ready, &self.launch.ready_line);
        let is_ready = match self.agent {
            AgentAnswer::Ignored => printed.await,
            AgentAnswer::Required => printed.await && own_agent(&mut self.contact).await,
            AgentAnswer::Sufficient => tokio::select! {
                printed = printed => printed,
                answers = any_agent(&mut self.contact) => answers,
                is_silent = silence(self.silence.as_mut()) => is_silent,
            },
        };

        if !is_ready {
            // The console is closed, so the process has ended, which is handled separately.
            pending().await
        }
    }
}

/// Waits for the ready line. Returns false if the console is closed first.
async fn ready_line(ready: &mut watch::Receiver<bool>, line: &ReadyLine) -> bool {
    let is_printed = ready.wait_for(|ready| *ready).await.is_ok();
    if is_printed && *line == ReadyLine::Login {
        sleep(AGENT_AFTER_LOGIN).await;
    }
    is_printed
}

async fn silence(silence: Option<&mut Silence>) -> bool {
    match silence {
        Some(silence) => silence.wait().await,
        None => pending().await,
    }
}

/// Waits until `fpguest` answers.
async fn own_agent(contact: &mut watch::Receiver<Contact>) -> bool {
    contact
        .wait_for(|contact| matches!(contact, Contact::Speaking(_)))
        .await
        .is_ok()
}

/// Waits until `fpguest` or QEMU's guest agent answers.
async fn any_agent(contact: &mut watch::Receiver<Contact>) -> bool {
    contact
        .wait_for(|contact| matches!(contact, Contact::Speaking(_) | Contact::Qemu(_)))
        .await
        .is_ok()
}
