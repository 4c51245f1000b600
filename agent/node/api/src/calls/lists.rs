//! Sends long lists in several messages.

use std::iter;

use futures::{StreamExt as _, stream};
use prost::Message;
use proto::rpc::Answers;
use tokio::task::yield_now;

/// Maximum number of objects in a message. Other calls wait while a message is built.
const PART: usize = 64;

/// Size in bytes at which a message is complete. gRPC clients accept 4 MiB by default, and no single object is nearly
/// that large.
const ENOUGH: usize = 256 << 10;

/// Streams `objects` as messages of up to [`PART`] objects. `convert` converts an object, or returns `None` to leave it
/// out. The next message is built when the previous one has been taken; other tasks run in between.
pub(crate) fn in_parts<T, M, P>(
    objects: Vec<T>,
    convert: impl Fn(&T) -> Option<M> + Send + 'static,
    part_of: impl Fn(Vec<M>) -> P + Send + 'static,
) -> Answers<P>
where
    T: Send + 'static,
    M: Message + 'static,
    P: Send + 'static,
{
    let mut remaining = objects.into_iter();
    let parts = iter::from_fn(move || {
        let mut part = Vec::new();
        let mut bytes = 0;
        while part.len() < PART
            && bytes < ENOUGH
            && let Some(object) = remaining.next()
        {
            if let Some(message) = convert(&object) {
                bytes += message.encoded_len();
                part.push(message);
            }
        }
        (!part.is_empty()).then(|| Ok(part_of(part)))
    });
    Box::pin(stream::iter(parts).then(async |part| {
        yield_now().await;
        part
    }))
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;

    use super::*;

    /// Returns the message sizes for a list of texts with these lengths. Texts of length 0 are left out.
    async fn parts(sizes: Vec<usize>) -> Vec<Vec<usize>> {
        let shown = |size: &usize| (*size > 0).then(|| "x".repeat(*size));
        let part_of = |texts: Vec<String>| texts.iter().map(String::len).collect();
        in_parts(sizes, shown, part_of).try_collect().await.unwrap()
    }

    #[tokio::test]
    async fn all_come_in_order_and_none_of_the_parts_is_large() {
        for count in [0, 1, PART, PART + 1, 10 * PART] {
            let parts = parts((1..=count).collect()).await;
            assert!(parts.iter().all(|part| (1..=PART).contains(&part.len())));
            assert!(parts.into_iter().flatten().eq(1..=count));
        }
        let large = ENOUGH * 2 / 3;
        assert_eq!(
            parts(vec![large, 1, large, large, 1]).await,
            [vec![large, 1, large], vec![large, 1]]
        );
        let (one, none) = (vec![1], Vec::<Vec<usize>>::new());
        assert_eq!(
            parts([vec![0; 2 * PART], one.clone()].concat()).await,
            [one]
        );
        assert_eq!(parts(vec![0; 2 * PART]).await, none);
    }
}
