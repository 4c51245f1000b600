//! Keeps a connection usable when a request is answered before its body was read to the end.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::{runtime::Handle, time::timeout};

use crate::limits;

/// The body of a request. If it is dropped before its end, a short rest is read and discarded.
///
/// hyper would close an HTTP/1 connection whose body has not arrived completely, without saying so in the answer. The
/// client's next request on that connection would fail.
pub struct Draining(Option<Incoming>);

impl From<Incoming> for Draining {
    fn from(body: Incoming) -> Self {
        Self(Some(body))
    }
}

impl Body for Draining {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(body).poll_frame(context);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.0 = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for Draining {
    fn drop(&mut self) {
        let unread = self.0.take().filter(|body| !body.is_end_stream());
        if let (Some(body), Ok(runtime)) = (unread, Handle::try_current()) {
            runtime.spawn(async {
                let mut rest = Limited::new(body, limits::UNREAD);
                let discard = async { while let Some(Ok(_)) = rest.frame().await {} };
                let _late = timeout(limits::READ_TIMEOUT, discard).await;
            });
        }
    }
}
