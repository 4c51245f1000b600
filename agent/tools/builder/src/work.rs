//! Long work in a temporary folder, with its progress and its failures.

use std::{error::Error, fmt::Display, sync::Arc, time::Duration};

use client::{
    failure::{Failure, chain},
    progress::Progress,
};
use container::scratch::Scratch;
use tokio::task::spawn_blocking;

/// Turns an error with its causes into a failure.
pub fn refused(error: impl Error) -> Failure {
    Failure::refused(chain(&error), "")
}

/// Says what a failure is about.
pub fn about(what: impl Display, failure: &Failure) -> Failure {
    Failure::new(failure.kind, format!("{what}: {}", failure.message()), "")
        .with_reason(failure.reason)
}

/// A temporary folder. Dropping it stops the threads that work in it.
pub struct Work(Arc<Scratch>);

impl Work {
    pub fn new() -> Result<Self, Failure> {
        let scratch = Scratch::new().map_err(|error| {
            Failure::refused(
                format!("cannot create a temporary directory: {error}"),
                "set TMPDIR to a directory of yours",
            )
        })?;
        Ok(Self(Arc::new(scratch)))
    }

    pub fn scratch(&self) -> &Scratch {
        &self.0
    }

    /// Shows the bytes that `work` processes. `total` is 0 if it is unknown.
    pub async fn shown<T>(&self, what: &str, total: u64, work: impl Future<Output = T>) -> T {
        let progress = match total {
            0 => Progress::spinner(what),
            _ => Progress::bytes(what, total),
        };
        let before = self.0.done();
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(done) = tokio::time::timeout(Duration::from_millis(100), &mut work).await {
                return done;
            }
            let bytes = self.0.done() - before;
            match total {
                0 => progress.say(format!("{what}: {}", units::show_size(bytes))),
                _ => progress.at(bytes),
            }
        }
    }

    /// Like [`Work::aside`], for work whose errors need no advice.
    pub async fn run<T: Send + 'static, E: Error + Send + 'static>(
        &self,
        what: &str,
        work: impl FnOnce(&Scratch) -> Result<T, E> + Send + 'static,
    ) -> Result<T, Failure> {
        self.aside(what, work).await?.map_err(refused)
    }

    /// Runs `work` in another thread, and shows its progress.
    pub async fn aside<T: Send + 'static>(
        &self,
        what: &str,
        work: impl FnOnce(&Scratch) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let scratch = Arc::clone(&self.0);
        let done = self
            .shown(what, 0, spawn_blocking(move || work(&scratch)))
            .await;
        done.map_err(refused)
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.0.stop();
    }
}
