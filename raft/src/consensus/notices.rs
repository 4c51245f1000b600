//! Decides when a new commit index travels with the next entries instead of in a message of its own. Pure.
//!
//! After each commit, openraft sends every member an empty message with the new index: a *notice*. A member gets one
//! message at a time, so in a run of writes the notices double the messages, and each write waits for one.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use crate::types::{LogId, TypeConfig, Vote};

/// How long a notice waits for the next entries.
pub(super) const DELAY: Duration = Duration::from_millis(2);

/// Follows one stream of messages to a member.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// Set if the member has accepted the last message that was sent.
    accepted: Option<Accepted>,
    /// True if the last entries followed the message before them within [`DELAY`].
    is_in_run: bool,
}

/// What a member confirms by accepting a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    vote: Vote,
    pub last: Option<LogId>,
}

#[derive(Debug)]
struct Accepted {
    position: Position,
    at: Instant,
}

impl Position {
    pub fn of(message: &AppendEntriesRequest<TypeConfig>) -> Self {
        let last_entry = message.entries.last().map(|entry| entry.log_id);
        Self {
            vote: message.vote,
            last: last_entry.or(message.prev_log_id),
        }
    }
}

impl Notices {
    /// True if more entries will probably follow, and the member has just confirmed all that `message` asks.
    pub fn can_defer(&self, message: &AppendEntriesRequest<TypeConfig>, now: Instant) -> bool {
        self.is_in_run
            && message.entries.is_empty()
            && self.just_accepted(now) == Some(Position::of(message))
    }

    pub fn note_sent(&mut self, message: &AppendEntriesRequest<TypeConfig>, now: Instant) {
        self.is_in_run = !message.entries.is_empty() && self.just_accepted(now).is_some();
        self.accepted = None;
    }

    pub fn note_accepted(&mut self, position: Position, at: Instant) {
        self.accepted = Some(Accepted { position, at });
    }

    fn just_accepted(&self, now: Instant) -> Option<Position> {
        let accepted = self.accepted.as_ref()?;
        (now - accepted.at < DELAY).then_some(accepted.position)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::types::{Entry, log_id};

    fn message(term: u64, entries: Range<u64>) -> AppendEntriesRequest<TypeConfig> {
        let id = |index| log_id(1, 1, index);
        AppendEntriesRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: Some(id(entries.start - 1)),
            leader_commit: Some(id(entries.start - 1)),
            entries: entries.map(id).map(Entry::new_blank).collect(),
        }
    }

    fn exchange(notices: &mut Notices, entries: Range<u64>, now: Instant) {
        let message = message(1, entries);
        notices.note_sent(&message, now);
        notices.note_accepted(Position::of(&message), now);
    }

    #[test]
    fn a_read_or_a_single_write_is_never_deferred() {
        let now = Instant::now();
        let mut notices = Notices::default();
        assert!(!notices.can_defer(&message(1, 1..1), now));

        exchange(&mut notices, 1..2, now);
        exchange(&mut notices, 2..3, now + DELAY);
        assert!(!notices.can_defer(&message(1, 3..3), now + DELAY));
    }

    #[test]
    fn only_what_the_member_has_just_confirmed_is_deferred() {
        let now = Instant::now();
        let mut notices = Notices::default();
        exchange(&mut notices, 1..2, now);
        exchange(&mut notices, 2..3, now);
        assert!(notices.can_defer(&message(1, 3..3), now));

        assert!(!notices.can_defer(&message(1, 3..3), now + DELAY));
        assert!(!notices.can_defer(&message(2, 3..3), now));
        assert!(!notices.can_defer(&message(1, 4..4), now));
        assert!(!notices.can_defer(&message(1, 3..4), now));

        notices.note_sent(&message(1, 3..4), now);
        assert!(!notices.can_defer(&message(1, 3..3), now));
    }
}
