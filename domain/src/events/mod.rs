//! The event log: the newest events of the cluster in one order, each with a position. Events are derived from the
//! changes that commands make ([`tell`]). All members therefore have the same events at the same positions, even
//! members that received the state as a snapshot. The API reads the events and shows each user only those about visible
//! objects.

mod filter;
mod kind;
mod tell;

use std::sync::Arc;

use crate::{
    ids::{
        CertificateId, ImageId, LeaseId, MapId, NodeId, OperationId, SnapshotId, TokenId, VmId,
        VolumeId,
    },
    layout::{LayoutError, Reader, Stored, Writer, layouts},
    model::Millis,
    owners::{Actor, Captured, Ownership},
    shared_map::SharedMap,
};

pub use kind::EventKind;
pub(super) use tell::Before;

/// Minimum number of events that are kept.
pub const KEPT_EVENTS: usize = 8_192;

/// Number of events that are dropped at once, oldest first.
const FORGOTTEN_AT_ONCE: usize = 256;

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// When it happened, in cluster time.
    pub at: Millis,
    /// What happened.
    pub kind: EventKind,
    /// The object that it happened to.
    pub subject: Subject,
    /// The object's name at that time; empty if it had none.
    pub name: String,
    /// The node where it happened or that it is about; empty if there is none.
    pub node: String,
    /// Details for users, such as the reason for a failure or a new value.
    pub detail: String,
    /// Who may see the event.
    pub audience: Audience,
    /// For snapshots and operations: the VM that they belong to, as it was at that time.
    pub vm: Option<Captured>,
}

/// The object of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The cluster as a whole, including its certificate authority.
    Cluster,
    Node(NodeId),
    /// A join token.
    Token(TokenId),
    /// A user's certificate.
    Certificate(CertificateId),
    /// An owner's quota. The event's name is the owner's.
    Quota,
    Lease(LeaseId),
    Image(ImageId),
    Vm(VmId),
    Snapshot(SnapshotId),
    Operation(OperationId),
    /// A map that the cluster runs.
    Map(MapId),
    Volume(VolumeId),
}

/// Who may see an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Audience {
    /// Everybody, for events about the cluster or its nodes.
    Everybody,
    /// Administrators only.
    Administrators,
    /// Users who could see the object at that time.
    Of(Ownership),
}

/// The newest events by position. Positions start at 1 and have no gaps; dropped events keep theirs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Events(SharedMap<u64, Arc<Event>>);

/// A position from which events cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadPosition {
    /// The next events have already been dropped.
    #[error("the events after {position} are no longer kept: the oldest is {oldest}")]
    TooOld {
        /// The requested position.
        position: u64,
        /// Position of the oldest event that is kept.
        oldest: u64,
    },
    /// The position has not been reached yet.
    #[error("event {position} does not exist yet: the newest is {newest}")]
    NotYet {
        /// The requested position.
        position: u64,
        /// Position of the newest event.
        newest: u64,
    },
}

impl Events {
    /// Position of the newest event; 0 if there are no events.
    pub fn newest(&self) -> u64 {
        self.0.last().map_or(0, |(position, _)| *position)
    }

    /// The position before the oldest event that is kept.
    pub fn before_oldest(&self) -> u64 {
        self.0.keys().next().map_or(0, |oldest| oldest - 1)
    }

    /// Number of events that are kept.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// True if there are no events.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All events that are kept, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Arc<Event>)> {
        self.0.iter().map(|(position, event)| (*position, event))
    }

    /// Events after `position`, oldest first.
    ///
    /// # Errors Some of these events were dropped, or `position` is in the future.
    pub fn after(
        &self,
        position: u64,
    ) -> Result<impl Iterator<Item = (u64, &Arc<Event>)>, BadPosition> {
        let before_oldest = self.before_oldest();
        let newest = self.newest();
        if position < before_oldest {
            let oldest = before_oldest + 1;
            return Err(BadPosition::TooOld { position, oldest });
        }
        if position > newest {
            return Err(BadPosition::NotYet { position, newest });
        }
        let after = self.0.range(position + 1..);
        Ok(after.map(|(position, event)| (*position, event)))
    }

    /// Appends an event. Drops the oldest events when there are too many.
    fn push(&mut self, event: Event) {
        self.0.insert(self.newest() + 1, Arc::new(event));
        if self.len() >= KEPT_EVENTS + FORGOTTEN_AT_ONCE {
            let oldest: Vec<u64> = self.0.keys().take(FORGOTTEN_AT_ONCE).copied().collect();
            for position in oldest {
                self.0.remove(&position);
            }
        }
    }

    /// True if the number of events is bounded and positions have no gap. For checks.
    pub(super) fn is_sound(&self) -> bool {
        self.len() < KEPT_EVENTS + FORGOTTEN_AT_ONCE
            && self.newest() - self.before_oldest() == self.len() as u64
    }
}

impl FromIterator<(u64, Arc<Event>)> for Events {
    fn from_iter<I: IntoIterator<Item = (u64, Arc<Event>)>>(events: I) -> Self {
        Self(events.into_iter().collect())
    }
}

/// The stored detail of [`EventKind::VmMoved`].
fn origin_detail(node: &str) -> String {
    format!("from {node}")
}

impl Event {
    /// True if a VM has moved away from the node with this name.
    pub fn is_move_from(&self, node: &str) -> bool {
        self.kind == EventKind::VmMoved && self.detail == origin_detail(node)
    }

    /// True if the event is about this VM, or about a snapshot or operation of it.
    pub fn is_about(&self, vm: VmId) -> bool {
        self.subject == Subject::Vm(vm) || self.vm.as_ref().is_some_and(|of| of.vm == vm)
    }

    /// The details that `by` may read. Only the owner and administrators learn with whom an object is shared.
    pub fn detail_for(&self, by: &Actor) -> &str {
        let is_of_owner = match &self.audience {
            Audience::Of(ownership) => ownership.is_ruled_by(by),
            Audience::Everybody | Audience::Administrators => true,
        };
        if is_of_owner || !self.kind.is_about_sharing() {
            &self.detail
        } else {
            ""
        }
    }
}

layouts! {
    struct Event { at, kind, subject, name, node, detail, audience, vm }
    enum Subject {
        0: Cluster, 1: Node(id), 2: Token(id), 3: Certificate(id), 4: Quota, 5: Lease(id), 6: Image(id), 7: Vm(id),
        8: Snapshot(id), 9: Operation(id), 10: Map(id), 11: Volume(id) in "volumes",
    }
    enum Audience { 0: Everybody, 1: Administrators, 2: Of(ownership) }
}

impl Stored for Events {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.read().map(Self)
    }
}
