//! A state as its readers get it.

use std::sync::Arc;

use crate::State;

/// The state that is published after each applied batch.
#[derive(Clone, Debug)]
pub struct Published<V = Arc<State>> {
    /// Log index up to which the state includes the log.
    pub index: u64,
    /// The state at this index.
    pub view: V,
}
