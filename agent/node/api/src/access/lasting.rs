//! Ends long streams (consoles, programs, copies, events) when the caller's certificate expires or is revoked: a new
//! call would be refused, too.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use control::node::Node;
use futures::{FutureExt as _, future::BoxFuture};
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{sleep, timeout};
use tonic::{Status, body::Body, codegen::http::HeaderMap};
use trust::authority::User;

use super::check_certificate;
use crate::errors::ApiError;

/// Interval at which a certificate is checked for expiry. Revocations are noticed at once.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// An answer that ends when the caller's certificate becomes invalid.
struct Lasting {
    answer: Body,
    /// Becomes ready when the certificate is invalid, with the final status.
    refused: BoxFuture<'static, Status>,
    has_ended: bool,
}

/// Ends an answer when the user's certificate becomes invalid.
pub(super) fn while_valid(node: &Arc<Node>, user: User, answer: Body) -> Body {
    if answer.is_end_stream() {
        return answer;
    }
    Body::new(Lasting {
        answer,
        refused: refused(Arc::clone(node), user).boxed(),
        has_ended: false,
    })
}

/// Returns when a certificate has become invalid, with the reason.
async fn refused(node: Arc<Node>, user: User) -> Status {
    let mut published = node.cluster.raft.published();
    loop {
        let now = node.cluster.now();
        if let Err(why) = check_certificate(&user, &published.borrow_and_update().view, now) {
            return ApiError::NotAllowed(why.to_string()).into();
        }
        if let Ok(Err(_)) = timeout(POLL_INTERVAL, published.changed()).await {
            // The node is being stopped, which ends its calls, too.
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl HttpBody for Lasting {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Poll::Ready(why) = self.refused.poll_unpin(context) {
            self.has_ended = true;
            // Dropping the answer also ends the work behind it.
            self.answer = Body::empty();
            let mut end = HeaderMap::new();
            return Poll::Ready(Some(
                why.add_header(&mut end).map(|()| Frame::trailers(end)),
            ));
        }
        let next = ready!(Pin::new(&mut self.answer).poll_frame(context));
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.answer.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.answer.size_hint()
    }
}
