//! The transfers that bring a VM to this node. `api::moving` receives them from the VM's old node, and passes them to
//! the operation.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard, PoisonError},
};

use bytes::Bytes;
use raft::state::{Content, FileId, OperationId};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::vms::fork::{Forks, errors::OperationError};

/// A transfer from the VM's old node.
#[derive(Debug)]
pub struct Arrival {
    /// The captured snapshot; `None` if the VM has no process.
    pub content: Option<Content>,
    /// The layers of the disk, if the VM has no process.
    pub disk: Option<Vec<FileId>>,
    /// True for the last transfer.
    pub last: bool,
    /// Time at which the VM was stopped.
    pub stopped: Option<Instant>,
    /// New console output since the previous transfer.
    pub printed: Bytes,
    /// Length of the earlier console output, in bytes.
    pub printed_before: u64,
}

/// A transfer, with the channel for its answer.
#[derive(Debug)]
pub struct Sent {
    /// The transfer.
    pub arrival: Arrival,
    /// Answered when the files are on this node.
    pub done: oneshot::Sender<Result<(), Arc<OperationError>>>,
}

/// Registers the operation as the receiver of its transfers until this is dropped.
pub(super) struct Expecting<'a> {
    forks: &'a Forks,
    operation: OperationId,
}

impl Drop for Expecting<'_> {
    fn drop(&mut self) {
        self.forks.expected().remove(&self.operation);
    }
}

impl Forks {
    fn expected(&self) -> MutexGuard<'_, BTreeMap<OperationId, mpsc::Sender<Sent>>> {
        self.expected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the operation as a receiver. The result also has the channel of its transfers.
    pub(super) fn expect(&self, operation: OperationId) -> (Expecting<'_>, mpsc::Receiver<Sent>) {
        let (sender, receiver) = mpsc::channel(1);
        self.expected().insert(operation, sender);
        let forks = self;
        (Expecting { forks, operation }, receiver)
    }

    /// The channel to the task that receives a VM. `None` while there is no such task.
    pub fn taker(&self, operation: OperationId) -> Option<mpsc::Sender<Sent>> {
        self.expected().get(&operation).cloned()
    }
}
