//! Passes the transfers of a VM that moves here from the API to the operation that receives the VM.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use domain::{Content, FileId, OperationId};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use vms::errors::OperationError;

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
pub struct Delivery {
    pub arrival: Arrival,
    /// Answered when the files are on this node.
    pub done: oneshot::Sender<Result<(), Arc<OperationError>>>,
}

/// The channels to the operations that receive VMs.
#[derive(Debug, Default)]
pub(super) struct Inboxes(Mutex<BTreeMap<OperationId, mpsc::Sender<Delivery>>>);

impl Inboxes {
    /// Opens an operation's inbox, until the result is dropped.
    pub fn open(&self, operation: OperationId) -> mpsc::Receiver<Delivery> {
        let (sender, receiver) = mpsc::channel(1);
        let mut inboxes = self.0.lock();
        inboxes.retain(|_, inbox| !inbox.is_closed());
        inboxes.insert(operation, sender);
        receiver
    }

    pub fn get(&self, operation: OperationId) -> Option<mpsc::Sender<Delivery>> {
        self.0.lock().get(&operation).cloned()
    }
}
