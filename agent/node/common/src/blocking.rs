//! Blocking file operations.

use std::{any::Any, io, sync::Arc};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use os::sizing::Sizing;
use tokio::task::spawn_blocking;

/// Runs blocking `work` on a thread outside the async runtime. Returns a panic of `work` as an error.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let value = run(Box::new(move || Ok(Box::new(work()?)))).await?;
    match value.downcast() {
        Ok(value) => Ok(*value),
        Err(_) => unreachable!("`run` returns the value of `work`"),
    }
}

type AnyResult = io::Result<Box<dyn Any + Send>>;

/// Not generic, so that Tokio's code for a blocking task is compiled once instead of for each caller.
async fn run(work: Box<dyn FnOnce() -> AnyResult + Send>) -> AnyResult {
    spawn_blocking(work)
        .await
        .unwrap_or_else(|panic| Err(io::Error::other(panic)))
}

/// Runs `work` for each item, on several threads. The results keep their order.
pub fn in_parallel<I: Send + 'static, T: Send + 'static>(
    items: Vec<I>,
    work: impl Fn(I) -> io::Result<T> + Send + Sync + 'static,
) -> BoxStream<'static, io::Result<T>> {
    let work = Arc::new(work);
    let started = stream::iter(items).map(move |item| {
        let work = Arc::clone(&work);
        blocking(move || work(item))
    });
    started.buffered(Sizing::here().archive_threads).boxed()
}
