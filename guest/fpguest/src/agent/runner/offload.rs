//! Keeps system calls that can wait for a volume off the runtime's only thread, for `exec` and the sandbox service.

use std::{io, sync::Arc};

use fp_guest::channel::message::Identity;
use tokio::{sync::watch, task::spawn_blocking};

/// Chooses the thread for work on a caller's paths. Through links, any path can lead into a volume.
#[derive(Debug, Clone)]
pub struct Offload(watch::Receiver<Option<Arc<Identity>>>);

impl Offload {
    pub fn new(identities: watch::Receiver<Option<Arc<Identity>>>) -> Self {
        Self(identities)
    }

    pub fn has_volumes(&self) -> bool {
        let identity = self.0.borrow();
        identity
            .as_ref()
            .is_some_and(|identity| !identity.volumes.is_empty())
    }

    /// Runs `work` on another thread if the guest has volumes, and otherwise at once.
    ///
    /// Without a free process id, `work` waits for an existing thread. So it must not wait for another such thread.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if self.has_volumes() {
            spawn_blocking(work).await?
        } else {
            work()
        }
    }
}
