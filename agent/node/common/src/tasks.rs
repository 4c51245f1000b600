//! Spawns and tracks the agent's tasks.

use futures::future::BoxFuture;
use tokio::{runtime::Handle, task::JoinHandle};

/// Tokio's task tracker, with every task boxed. Tokio's code for a task is large, and is otherwise compiled again for
/// each place that spawns one.
#[derive(Debug, Clone, Default)]
pub struct TaskTracker(tokio_util::task::TaskTracker);

impl TaskTracker {
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns `task` on the current runtime.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.spawn_on(task, &Handle::current())
    }

    /// Spawns `task` on `runtime`.
    pub fn spawn_on<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
        runtime: &Handle,
    ) -> JoinHandle<T> {
        let task: BoxFuture<'static, T> = Box::pin(task);
        self.0.spawn_on(task, runtime)
    }

    /// Runs `work` on a thread outside the async runtime.
    pub fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        let work: Box<dyn FnOnce() + Send> = Box::new(work);
        self.0.spawn_blocking(work);
    }

    /// Lets [`Self::wait`] return. Tasks can still be spawned.
    pub fn close(&self) {
        self.0.close();
    }

    /// Waits until the tracker is closed and all tasks have ended.
    pub async fn wait(&self) {
        self.0.wait().await;
    }
}
