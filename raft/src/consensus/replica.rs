//! Holds this node's copy of the application's state, and publishes it. Called by the state machine.
//!
//! The state machine is part of openraft's type. [`Replica`] hides the application's type from it, so that the rest of
//! the member is not generic and is compiled once.

use std::sync::Arc;

use domain::Published;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::app::{App, AppError, Members};

/// Outputs of the state machine for the rest of the node.
pub struct Outlets<A: App> {
    /// The state after each applied batch.
    pub published: watch::Receiver<Published<A::View>>,
    /// The last applied index. Updated after `published`.
    pub applied: watch::Receiver<u64>,
    /// The nodes that belong to the cluster, according to the state.
    pub members: watch::Receiver<Members>,
    pub substitute: Substitute<A>,
}

/// A state that replaces the present one before the next entry is applied.
pub type Substitute<A> = Arc<Mutex<Option<A>>>;

/// Encodes the state as it was when the encoder was created. May be slow.
pub(super) type Encoder = Arc<dyn Fn() -> Vec<u8> + Send + Sync>;

/// The state of an [`App`]. Readers see changes only after [`Replica::publish`].
pub(super) trait Replica: Send + Sync {
    /// Switches to the [`Substitute`], if there is one.
    fn take_substitute(&mut self);

    /// See [`App::apply`].
    fn apply(&mut self, proposal: &[u8]) -> Result<Vec<u8>, AppError>;

    /// Replaces the state by that of a snapshot.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), AppError>;

    fn encoder(&self) -> Encoder;

    /// Publishes the state, which includes the entries up to `index`.
    fn publish(&self, index: u64);
}

/// Creates a replica of `app`, whose state includes the entries up to `index`.
pub(super) fn of<A: App>(app: A, index: u64) -> (Box<dyn Replica>, Outlets<A>) {
    let view = app.view();
    let replica = AppReplica {
        published: watch::Sender::new(Published { index, view }),
        applied: watch::Sender::new(index),
        members: watch::Sender::new(app.members()),
        substitute: Arc::default(),
        app,
    };
    let outlets = Outlets {
        published: replica.published.subscribe(),
        applied: replica.applied.subscribe(),
        members: replica.members.subscribe(),
        substitute: Arc::clone(&replica.substitute),
    };
    (Box::new(replica), outlets)
}

struct AppReplica<A: App> {
    app: A,
    substitute: Substitute<A>,
    published: watch::Sender<Published<A::View>>,
    applied: watch::Sender<u64>,
    members: watch::Sender<Members>,
}

impl<A: App> Replica for AppReplica<A> {
    fn take_substitute(&mut self) {
        if let Some(app) = self.substitute.lock().take() {
            self.app = app;
        }
    }

    fn apply(&mut self, proposal: &[u8]) -> Result<Vec<u8>, AppError> {
        self.app.apply(proposal)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), AppError> {
        self.app = A::restore(snapshot)?;
        Ok(())
    }

    fn encoder(&self) -> Encoder {
        let view = self.app.view();
        Arc::new(move || A::snapshot(&view))
    }

    fn publish(&self, index: u64) {
        self.published.send_replace(Published {
            index,
            view: self.app.view(),
        });
        let members = self.app.members();
        self.members.send_if_modified(|before| {
            let changed = *before != members;
            *before = members;
            changed
        });
        self.applied.send_replace(index);
    }
}
