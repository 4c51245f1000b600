//! Lets work that lacks disk space wait while checkpoints yield theirs. `control::reconcile::yielding` answers the requests.

use std::time::Duration;

use tokio::{
    sync::{Mutex, mpsc, oneshot},
    time::timeout,
};

/// The longest wait for space.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Asks for `bytes` of free space beyond the reserve. It is answered by being dropped.
#[derive(Debug)]
pub struct RoomRequest {
    pub bytes: u64,
    _answer: oneshot::Sender<()>,
}

#[derive(Debug)]
pub struct RoomRequests {
    sender: mpsc::Sender<RoomRequest>,
    receiver: Mutex<mpsc::Receiver<RoomRequest>>,
}

impl RoomRequests {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(1);
        Self {
            sender,
            receiver: Mutex::new(receiver),
        }
    }

    /// Waits for the next request. Can be dropped at any point.
    pub async fn next(&self) -> Option<RoomRequest> {
        self.receiver.lock().await.recv().await
    }

    /// Waits until checkpoints have yielded `bytes` of free space, if they can. The caller must measure the disk again.
    pub async fn make_room(&self, bytes: u64) {
        let (_answer, answered) = oneshot::channel();
        let _measured_by_caller = timeout(TIMEOUT, async {
            self.sender
                .send(RoomRequest { bytes, _answer })
                .await
                .ok()?;
            answered.await.ok()
        })
        .await;
    }
}
