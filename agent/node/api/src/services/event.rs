//! Streams the cluster's events from any position. Readers take the events from the replicated state at their own
//! speed: slow readers need no buffer, and nobody waits for them.

use std::sync::Arc;

use common::cluster::clock::timestamp;
use domain::{Actor, Audience, BadPosition, Event, EventKind, Published, State, Subject, VmId};
use prost::Message as _;
use proto::{
    rpc::Answers,
    v1::{self, ReadEventsRequest, ReadEventsResponse, event_service_server::EventService},
};
use tokio::{sync::watch, task::yield_now};
use tonic::{Request, Status};
use trust::audit;
use ulid::Ulid;

use crate::{
    calls::{
        call::asked,
        cluster_access::ClusterAccess,
        follow::{Follower, Follows, into_stream, wait_for_change},
    },
    errors::ApiError,
    parts::from_node,
};

/// Maximum number of events in a message, and the size in bytes at which it is complete.
const PART: usize = 64;
const ENOUGH: usize = 256 << 10;
/// Maximum number of events that are examined before other tasks run. Also the number of skipped events after which the
/// reader is told its new position.
const AT_ONCE: usize = 1_024;
/// Maximum length of an invalid text that is quoted in an error, bytes.
const SHOWN: usize = 64;

from_node! {
    /// Implements `EventService`.
    EventApi {
        cluster: ClusterAccess,
        follower: Follower,
    }
}

impl EventService for EventApi {
    async fn read_events(
        &self,
        request: Request<ReadEventsRequest>,
    ) -> Result<Answers<ReadEventsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        if !request.vm.is_empty() {
            audit::about(|| format!("VM {}", request.vm));
        }
        check_kinds(&request.kinds)?;

        let state = self.cluster.read(deadline).await?;
        let vm = match request.vm.as_str() {
            "" => None,
            vm => Some(state.vm_of_events(&by, vm).map_err(ApiError::from)?),
        };

        let incarnation = self.cluster.identity.incarnation;
        let position = match (request.since.as_str(), request.follow) {
            ("oldest", _) | ("", false) => state.events.before_oldest(),
            ("newest", _) | ("", true) => state.events.newest(),
            (since, _) => parse(since, incarnation)?,
        };
        state
            .events
            .after(position)
            .map(drop)
            .map_err(out_of_range)?;

        let reader = Reader {
            follower: self.follower.clone(),
            published: self.cluster.raft.published(),
            by,
            vm,
            kinds: request.kinds,
            until: (!request.follow).then(|| state.events.newest()),
            position,
            last_sent: None,
        };
        Ok(into_stream(reader))
    }
}

fn check_kinds(kinds: &[String]) -> Result<(), ApiError> {
    let unknown = kinds
        .iter()
        .find(|text| !EventKind::ALL.iter().any(|kind| kind.is_meant_by(text)));
    let Some(unknown) = unknown else {
        return Ok(());
    };

    let unknown = &unknown[..unknown.floor_char_boundary(SHOWN)];
    Err(ApiError::InvalidField {
        field: "kinds",
        problem: format!("{unknown:?} is not a kind of event: see `fpagent events --help`"),
    })
}

fn out_of_range(problem: BadPosition) -> ApiError {
    ApiError::PositionOutOfRange(problem)
}

/// Parses a position: `INCARNATION.NUMBER`, or the number alone for this incarnation.
fn parse(text: &str, incarnation: Ulid) -> Result<u64, ApiError> {
    let (of, number) = match text.split_once('.') {
        Some((of, number)) => (Some(of), number),
        None => (None, text),
    };
    let number = number.parse().ok();
    let of = of.map(Ulid::from_string).transpose().ok();
    let (Some(number), Some(of)) = (number, of) else {
        let text = &text[..text.floor_char_boundary(SHOWN)];
        let problem = format!(
            "{text:?} is no position: use \"oldest\", \"newest\", or the position of an event"
        );
        return Err(ApiError::BadPosition(problem));
    };
    if of.is_some_and(|of| of != incarnation) {
        return Err(ApiError::BadPosition(format!(
            "the position {text} is of another incarnation: the cluster was recovered or restored since, and is now \
             {incarnation}"
        )));
    }
    Ok(number)
}

/// A reader of events.
struct Reader {
    follower: Follower,
    published: watch::Receiver<Published>,
    by: Actor,
    vm: Option<VmId>,
    kinds: Vec<String>,
    /// The last position to send. `None` if the reader follows new events.
    until: Option<u64>,
    /// All events up to this position were examined.
    position: u64,
    /// The last position that was sent to the reader.
    last_sent: Option<u64>,
}

impl Follows for Reader {
    type Part = ReadEventsResponse;

    async fn next(&mut self) -> Result<Option<ReadEventsResponse>, Status> {
        loop {
            // Drop the state before waiting: a reader must not keep old states in memory.
            let (events, is_behind) = {
                let state = Arc::clone(&self.published.borrow_and_update().view);
                let events = self.inspect(&state).map_err(out_of_range)?;
                let until = self.until.unwrap_or(state.events.newest());
                (events, self.position < until)
            };

            let passed = self.last_sent.map(|sent| self.position - sent);
            let is_due = match passed {
                None => true,
                Some(0) => false,
                Some(passed) => passed >= AT_ONCE as u64 || (!is_behind && self.until.is_some()),
            };
            if !events.is_empty() || is_due {
                self.last_sent = Some(self.position);
                return Ok(Some(ReadEventsResponse {
                    events,
                    position: self.shown(self.position),
                }));
            }

            if is_behind {
                yield_now().await;
            } else if self.until.is_some() {
                return Ok(None);
            } else {
                wait_for_change(&self.follower, &mut self.published).await?;
            }
        }
    }
}

impl Reader {
    /// Returns the next events that fit into a message, and moves the position behind them.
    fn inspect(&mut self, state: &State) -> Result<Vec<v1::Event>, BadPosition> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut position = self.position;
        for (number, event) in state.events.after(position)?.take(AT_ONCE) {
            let is_over = self.until.is_some_and(|until| number > until);
            if is_over || events.len() == PART || bytes >= ENOUGH {
                break;
            }
            position = number;
            if self.wants(event) && state.shows_event(event, &self.by) {
                let event = self.message(state, number, event);
                bytes += event.encoded_len();
                events.push(event);
            }
        }
        self.position = position;
        Ok(events)
    }

    fn wants(&self, event: &Event) -> bool {
        let kinds = &self.kinds;
        self.vm.is_none_or(|vm| event.is_about(vm))
            && (kinds.is_empty() || kinds.iter().any(|kind| event.kind.is_meant_by(kind)))
    }

    fn shown(&self, position: u64) -> String {
        format!("{}.{position}", self.follower.cluster.identity.incarnation)
    }

    fn message(&self, state: &State, position: u64, event: &Event) -> v1::Event {
        let owner = match &event.audience {
            Audience::Of(ownership) => ownership.owner.clone(),
            Audience::Everybody | Audience::Administrators => String::new(),
        };
        let vm = event
            .vm
            .as_ref()
            .filter(|vm| vm.is_seen_by(state, &self.by));
        v1::Event {
            position: self.shown(position),
            at: Some(timestamp(event.at)),
            kind: event.kind.word().to_owned(),
            id: id(event.subject),
            name: event.name.clone(),
            owner,
            node: event.node.clone(),
            vm: vm.map(|vm| vm.vm.to_string()).unwrap_or_default(),
            detail: event.detail_for(&self.by).to_owned(),
        }
    }
}

fn id(subject: Subject) -> String {
    match subject {
        Subject::Cluster | Subject::Quota => String::new(),
        Subject::Node(id) => id.to_string(),
        Subject::Token(id) => id.to_string(),
        Subject::Certificate(id) => id.to_string(),
        Subject::Lease(id) => id.to_string(),
        Subject::Image(id) => id.to_string(),
        Subject::Vm(id) => id.to_string(),
        Subject::Snapshot(id) => id.to_string(),
        Subject::Operation(id) => id.to_string(),
        Subject::Map(id) => id.to_string(),
        Subject::Volume(id) => id.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_of_one_incarnation() {
        let (own, other) = (Ulid::from_parts(3, 4), Ulid::from_parts(3, 5));
        let read = |text: &str| parse(text, own).map_err(|error| error.to_string());
        assert_eq!(read(&format!("{own}.17")), Ok(17));
        assert_eq!(read("17"), Ok(17));
        let problem = read(&format!("{other}.17")).unwrap_err();
        assert!(problem.contains("another incarnation"), "{problem}");
        for text in [
            "x",
            "-1",
            "1.2.3",
            "now",
            &format!("{own}."),
            &format!("{own}.x"),
        ] {
            let problem = read(text).unwrap_err();
            assert!(problem.contains("no position"), "{problem}");
        }
    }
}
