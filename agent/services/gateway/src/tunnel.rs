//! A byte stream into a guest on any node, over `GuestService.Forward`.

use std::{
    future::pending,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use domain::{Published, State, VmId};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use proto::v1::{
    ForwardRequest, ForwardResponse, ForwardStart, forward_request::Part as In,
    forward_response::Part as Out, guest_service_client::GuestServiceClient,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::PollSender;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt as _;

use crate::{
    agent::retry,
    caller::{Caller, holder},
};

/// Largest message of `Forward`, bytes.
const PIECE: usize = 64 << 10;
/// Number of messages that are buffered for a slow guest.
const AHEAD: usize = 2;

/// Where a tunnel ends in its guest.
#[derive(Debug, Clone)]
pub enum End {
    Port(u16),
    /// `step` describes a call that changes the guest, and is empty for others. See [`ForwardStart::joins_step`].
    Sandbox {
        step: String,
        joins_step: String,
    },
}

/// An open stream. It fails in both directions as soon as its caller has lost access.
pub struct Tunnel {
    inward: PollSender<ForwardRequest>,
    /// `None` after the guest has closed its direction.
    outward: Option<Streaming<ForwardResponse>>,
    /// The closed direction, which is kept because dropping it would end the call.
    closed: Option<Streaming<ForwardResponse>>,
    unread: Bytes,
    /// `None` after the tunnel was cut.
    cut: Option<BoxFuture<'static, ()>>,
}

impl Tunnel {
    /// Connects. Waits for a guest on an overloaded host as long as the client does.
    pub async fn open(caller: &Caller, vm: VmId, end: End) -> Result<Self, Status> {
        loop {
            match Self::follow(caller, vm, &end).await {
                Err(status) if is_guest_late(&status) => {}
                outcome => return outcome,
            }
        }
    }

    /// Connects. Wakes the VM if it sleeps, and follows it if it is being moved, reset or restored.
    async fn follow(caller: &Caller, vm: VmId, end: &End) -> Result<Self, Status> {
        retry(|| async {
            let before = caller
                .agent
                .state()
                .vms
                .get(&vm)
                .map(|vm| (vm.node, vm.boot));
            let status = match Self::connect(caller, vm, end).await {
                Err(status)
                    if matches!(status.code(), Code::Aborted | Code::FailedPrecondition) =>
                {
                    status
                }
                outcome => return outcome,
            };

            let state = caller.agent.settled(vm).await?;
            if state.vms.get(&vm).map(|vm| (vm.node, vm.boot)) == before {
                return Err(status);
            }
            // With this code, `retry` connects again.
            Err(Status::unavailable(status.message()))
        })
        .await
    }

    async fn connect(caller: &Caller, vm: VmId, end: &End) -> Result<Self, Status> {
        let mut start = ForwardStart {
            vm: vm.to_string(),
            ..ForwardStart::default()
        };
        match end {
            End::Port(port) => start.port = (*port).into(),
            End::Sandbox { step, joins_step } => {
                start.joins_step.clone_from(joins_step);
                start.sandbox = true;
                start.step.clone_from(step);
            }
        }
        let (inward, requests) = mpsc::channel(AHEAD);
        let requests = tokio_stream::once(ForwardRequest {
            part: Some(In::Start(start)),
        })
        .chain(ReceiverStream::new(requests));

        let mut client = GuestServiceClient::new(caller.clone());
        let mut cut = cut(caller.clone(), vm, end.clone()).boxed();
        let outward = tokio::select! {
            biased;
            called = client.forward(requests) => called?.into_inner(),
            () = &mut cut => return Err(Status::aborted(CUT)),
        };
        Ok(Self {
            inward: PollSender::new(inward),
            outward: Some(outward),
            closed: None,
            unread: Bytes::new(),
            cut: Some(cut),
        })
    }

    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.cut.take_if(|cut| cut.poll_unpin(context).is_ready());
        self.cut
            .as_ref()
            .map(drop)
            .ok_or_else(|| io::Error::other(CUT))
    }

    fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        part: impl FnOnce() -> In,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        let is_sent = ready!(self.inward.poll_reserve(context)).is_ok()
            && self
                .inward
                .send_item(ForwardRequest { part: Some(part()) })
                .is_ok();
        Poll::Ready(
            is_sent
                .then_some(())
                .ok_or(io::ErrorKind::BrokenPipe.into()),
        )
    }
}

/// True if a guest has not answered yet, but is expected to.
fn is_guest_late(status: &Status) -> bool {
    let info = status.get_details_error_info();
    status.code() == Code::Unavailable && info.is_some_and(|info| info.reason == "GUEST_UNHEARD")
}

const CUT: &str = "the VM was moved or deleted, or the access to it has ended";

/// Returns when the caller loses access, or the VM leaves its node. A lost node would not end its streams.
/// Calls of the sandbox service follow a VM that moves.
async fn cut(caller: Caller, id: VmId, end: End) {
    let place = |state: &State| state.vms.get(&id).map(|vm| (vm.node, vm.boot));
    let before = place(&caller.agent.state());
    let valid_for =
        Duration::from_millis(caller.user.expires_at.saturating_sub(caller.agent.now()));
    let ended = until(caller.agent.published(), |state| {
        let is_reachable = match (before, place(state)) {
            (Some((node, boot)), Some((new_node, new_boot))) => {
                node == new_node || matches!(end, End::Sandbox { .. }) && boot == new_boot
            }
            (before, now) => before == now,
        };
        !is_reachable || !is_permitted(state, &caller, id, &end)
    });
    drop(timeout(valid_for, ended).await);
}

/// Returns when the state meets a condition. An agent's shutdown says nothing about the state, so it is ignored.
async fn until(mut published: watch::Receiver<Published>, is_met: impl Fn(&State) -> bool) {
    if published.wait_for(|now| is_met(&now.view)).await.is_err() {
        pending().await
    }
}

fn is_permitted(state: &State, caller: &Caller, vm: VmId, end: &End) -> bool {
    match *end {
        End::Port(port) if caller.is_visitor() => {
            state.is_exposed(vm, port) || state.sandbox(vm).is_some_and(|sandbox| sandbox.is_public)
        }
        _ => holder(state, caller.user.certificate, caller.agent.now()).is_some(),
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        while self.unread.is_empty()
            && let Some(outward) = &mut self.outward
        {
            let next =
                ready!(outward.poll_next_unpin(context)).ok_or(io::ErrorKind::ConnectionAborted)?;
            match next
                .map_err(|status| io::Error::other(status.message()))?
                .part
            {
                Some(Out::Data(bytes)) => self.unread = bytes,
                Some(Out::End(_)) => self.closed = self.outward.take(),
                Some(Out::Connected(_)) | None => {}
            }
        }
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let piece = &bytes[..bytes.len().min(PIECE)];
        self.poll_send(context, || In::Data(Bytes::copy_from_slice(piece)))
            .map_ok(|()| piece.len())
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(context, || In::End(true))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn an_agents_shutdown_is_not_taken_for_a_change_of_the_state() {
        let (agent, published) = watch::channel(Published {
            index: 0,
            view: Arc::new(State::default()),
        });
        assert!(until(published.clone(), |_| true).now_or_never().is_some());

        drop(agent);
        assert!(until(published, |_| false).now_or_never().is_none());
    }
}
