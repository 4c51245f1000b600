//! Sends a command's output and result to one caller.

use std::{io, time::Duration};

use fp_guest::{
    channel::mux::Broken,
    sandbox::{Frame, PayloadKind},
};
use serde_json::json;
use tokio::time::timeout;

use super::{output::Followers, talk::Talk, unconfirmed::Unconfirmed};

const GAP: &str = "fpguest: warning: output is missing here, because more than 8 MiB were written without a connection\n";

/// What can be followed of a command. It may outlive the process.
pub struct Output {
    pub pid: u32,
    pub tag: Option<String>,
    /// The kind of frame that carries a warning.
    pub warnings: PayloadKind,
    pub followers: Followers,
}

impl Output {
    /// Sends what no client has got yet, and all that follows. Returns when the caller has left.
    pub async fn follow(&self, talk: &mut Talk, confirms: bool) -> io::Result<()> {
        let unconfirmed = &self.followers.unconfirmed;
        unconfirmed.send_modify(|kept| kept.is_wanted |= confirms);
        let missed = unconfirmed.borrow().clone();
        let mut backlog = self.followers.add();

        let start = json!({"event": {"start": {"pid": self.pid}}});
        let mut opening = vec![Frame::json(PayloadKind::Message, &start)?];
        opening.extend(missed.has_gap().then(|| Frame(self.warnings, GAP.into())));
        let own_frames = opening.len() as u64;

        let caller = talk.sender();
        let sending = async {
            for frame in opening.into_iter().chain(missed.frames) {
                caller.send(&frame).await?;
            }
            while let Some(frame) = backlog.next().await {
                caller.send(&frame).await?;
            }
            caller.send(&Frame::DONE).await
        };

        let error = tokio::select! {
            Err(error) = sending => error,
            Err(error) = self.take_confirmations(talk, missed.first, own_frames) => error,
        };
        if !matches!(error.downcast(), Ok(Broken::Lost(_))) {
            unconfirmed.send_modify(Unconfirmed::forget);
        }
        Ok(())
    }

    /// The caller counts `own_frames`, and then the command's from the number `first` on. Ends only with an error.
    async fn take_confirmations(
        &self,
        talk: &mut Talk,
        first: u64,
        own_frames: u64,
    ) -> io::Result<()> {
        loop {
            let count: u64 = serde_json::from_slice(&talk.next().await?.1)?;
            let number = first.saturating_add(count.saturating_sub(own_frames));
            self.followers
                .unconfirmed
                .send_modify(|kept| kept.confirm(number));
        }
    }

    /// Returns false as soon as no client will return for the output, and true after `time`.
    pub async fn stays_wanted(&self, time: Duration) -> bool {
        let mut unconfirmed = self.followers.unconfirmed.subscribe();
        timeout(time, unconfirmed.wait_for(|kept| !kept.is_wanted))
            .await
            .is_err()
    }
}
