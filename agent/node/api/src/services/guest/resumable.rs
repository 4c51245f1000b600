//! The host's end of [resumable streams](guest::channel::resumable). It is on the node that the client has called, and
//! follows the VM to its next agent or node.
//!
//! ```text
//! client ==== gRPC call ====> this node ~~~~~~~~~~~~ one stream ~~~~~~~~~~~~> guest
//!                             Driver --- carrier 1 ---> node A's agent -----> |   until the VM moves
//!                                    --- carrier 2 ---> node B's agent -----> |   until that agent restarts
//!                                    --- carrier 3 ---> node B's next agent > |
//! ```
//!
//! The two ends keep what they have sent until it is acknowledged. The nodes in between keep nothing, so a carrier can break
//! anywhere without a lost or repeated byte, and the client notices only a delay.
//!
//! The hard case is a carrier that breaks before the guest has answered: the request may have run, or may never have
//! arrived. The [`Ticket`] lets the guest decide. It continues a stream whose key it knows. It remembers the keys that it has given up
//! for as long as the host repeats a request, and so can begin an unknown one, unless the [`Attempt`] says that the host has
//! had an answer. So a request runs at most once.
//!
//! A stream ends with its guest's run. After an undo or a reboot, the guest does not have it, or has it at an earlier
//! position. The driver therefore looks at the VM's boot and restarts before and after each new connection.

use std::time::Duration;

use domain::{NodeId, Phase, Power, Vm, VmId};
use futures::StreamExt as _;
use guest::channel::{
    link::Stream,
    message::Request,
    mux::{Broken, Side},
    resumable::{Attempt, LATE_ATTEMPTS, RESUME_TIMEOUT, Resumable, Ticket},
};
use proto::v1::{
    ForwardRequest, ForwardResponse, ForwardStart, forward_request::Part as In,
    forward_response::Part as Out,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use ulid::Ulid;
use vms::guest::GuestUnreachable;

use super::{access::Guests, forward};
use crate::calls::{
    carry::cut,
    cluster_access::{Found, node_of},
};
use proto::rpc::Answers;

/// How long a new call waits for the VM's node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a repeated request counts as [`Attempt::Early`]. The guest gives a stream up after 30 s without a carrier.
const EARLY_ATTEMPTS: Duration = Duration::from_secs(25);
/// How long the guest may take to learn that the stream has ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

const _: () = assert!(
    EARLY_ATTEMPTS.as_secs() < LATE_ATTEMPTS.as_secs()
        && LATE_ATTEMPTS.as_secs() <= RESUME_TIMEOUT.as_secs(),
    "a request is repeated as an early one, then as a late one, and no longer than a guest waits"
);

/// Opens a stream to a guest on any node. Returns `None` if the guest or the cluster cannot resume streams, or if there
/// is only one node, whose restart also ends the client's call.
pub(super) async fn open(
    guests: &Guests,
    found: &Found,
    request: Request,
    deadline: Instant,
) -> Result<Option<Stream>, Status> {
    let state = guests.cluster.state();
    if state.nodes.len() < 2 {
        return Ok(None);
    }

    let last_attempt = deadline.min(Instant::now() + OPEN_TIMEOUT);
    let carrier = loop {
        match Box::pin(Carrier::connect(guests, found, deadline)).await {
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            Err(status) if status.code() == Code::Unavailable && Instant::now() < last_attempt => {
                sleep(RETRY_PAUSE).await
            }
            outcome => break outcome?,
        }
    };

    let driver = Driver {
        guests: guests.clone(),
        found: found.clone(),
        run: guests
            .cluster
            .state()
            .vms
            .get(&found.vm)
            .map(|vm| run_of(vm)),
        resumable: Resumable::new(Side::Host),
        key: Ulid::generate().0,
        begun: Instant::now(),
    };
    let opened = driver.resumable.link().open(&request);
    let stream = opened.map_err(|broken| found.unheard(broken.into()))?;
    guests.tasks.spawn(driver.run(carrier));
    Ok(Some(stream))
}

/// Changes whenever a guest loses its streams.
fn run_of(vm: &Vm) -> (u64, u32) {
    (vm.boot, vm.restarts)
}

/// Provides one stream with carriers.
struct Driver {
    guests: Guests,
    found: Found,
    run: Option<(u64, u32)>,
    resumable: Resumable,
    key: u128,
    begun: Instant,
}

impl Driver {
    async fn run(self, first: Carrier) {
        let cluster = &self.guests.cluster;
        let reason = tokio::select! {
            biased;
            () = self.guests.cancel.cancelled() => return,
            reason = self.carry(first) => reason,
            () = self.abandoned() => return,
            node = cluster.lost_node(node_of(self.found.vm)) => {
                format!("node {} does not answer", cluster.state().node_name(node))
            }
        };
        self.resumable.link().lose(&Broken::Lost(reason));
    }

    /// Returns some time after the call has ended.
    async fn abandoned(&self) {
        while !self.resumable.link().is_idle() {
            sleep(FINISH_TIMEOUT).await;
        }
        sleep(FINISH_TIMEOUT).await;
    }

    /// Returns why the stream has ended.
    async fn carry(&self, mut carrier: Carrier) -> String {
        loop {
            self.resumable.begin_carrier(self.ticket());
            let node = carrier.node;
            let end = tokio::select! {
                end = carrier.run(&self.resumable) => end,
                () = leaves(&self.guests, self.found.vm, node) => CarrierEnd::Broken,
            };
            if let CarrierEnd::Final(reason) = end {
                return reason;
            }

            tracing::debug!(vm = self.found.name, "resuming a stream");
            carrier = match Box::pin(self.reconnect()).await {
                Ok(next) => next,
                Err(reason) => return reason,
            };
        }
    }

    fn ticket(&self) -> Ticket {
        let attempt = if self.resumable.has_heard() {
            Attempt::Known
        } else if self.begun.elapsed() < EARLY_ATTEMPTS {
            Attempt::Early
        } else {
            Attempt::Late
        };
        Ticket {
            key: self.key,
            attempt,
        }
    }

    async fn reconnect(&self) -> Result<Carrier, String> {
        let deadline = if self.resumable.has_heard() {
            Instant::now() + RESUME_TIMEOUT
        } else {
            self.begun + LATE_ATTEMPTS
        };

        let mut problem = GuestUnreachable::Silent.to_string();
        while Instant::now() < deadline {
            sleep(RETRY_PAUSE).await;
            if !self.is_same_run() {
                return Err(GuestUnreachable::Ended.to_string());
            }

            match timeout_at(
                deadline,
                Carrier::connect(&self.guests, &self.found, deadline),
            )
            .await
            {
                Ok(Ok(carrier)) if self.is_same_run() => return Ok(carrier),
                Ok(Err(status)) => problem = status.message().to_owned(),
                _ => {}
            }
        }
        Err(problem)
    }

    fn is_same_run(&self) -> bool {
        let state = self.guests.cluster.state();
        state.vms.get(&self.found.vm).is_some_and(|vm| {
            Some(run_of(vm)) == self.run
                && matches!(vm.power, Power::Running | Power::Paused)
                && matches!(vm.phase, Phase::Pending | Phase::Running | Phase::Paused)
        })
    }
}

/// Returns when a VM is no longer on `node`. That node may be unable to end its calls.
async fn leaves(guests: &Guests, vm: VmId, node: NodeId) {
    let mut published = guests.cluster.raft.published();
    let has_left = published.wait_for(|now| !node_of(vm)(&now.view, node));
    if has_left.await.is_err() {
        std::future::pending().await
    }
}

/// A call of `PeerService.Carry`, or the same within this node.
struct Carrier {
    node: NodeId,
    inward: mpsc::Sender<ForwardRequest>,
    outward: Answers<ForwardResponse>,
}

enum CarrierEnd {
    /// Another carrier can continue.
    Broken,
    /// The guest has ended the stream, for this reason.
    Final(String),
}

impl Carrier {
    /// Connects through the node that has the VM now.
    async fn connect(guests: &Guests, found: &Found, deadline: Instant) -> Result<Self, Status> {
        let found = guests
            .cluster
            .state()
            .vms
            .get(&found.vm)
            .map(|vm| Found::of(vm))
            .ok_or_else(|| found.unheard(GuestUnreachable::Ended))?;

        let (inward, requests) = mpsc::channel(2);
        let outward = tokio::select! {
            outward = call(guests, &found, requests.into(), deadline) => outward?,
            () = leaves(guests, found.vm, found.node) => return Err(found.unheard(GuestUnreachable::NotYet).into()),
        };
        Ok(Self {
            node: found.node,
            inward,
            outward,
        })
    }

    async fn run(mut self, resumable: &Resumable) -> CarrierEnd {
        let sending = async {
            while let Ok(room) = self.inward.reserve().await {
                let part = Some(In::Data(resumable.next_bytes().await));
                room.send(ForwardRequest { part });
            }
            // The answers say why.
            std::future::pending().await
        };

        tokio::select! {
            end = receive(&mut self.outward, resumable) => end,
            end = sending => end,
        }
    }
}

async fn call(
    guests: &Guests,
    found: &Found,
    requests: ReceiverStream<ForwardRequest>,
    deadline: Instant,
) -> Result<Answers<ForwardResponse>, Status> {
    let cluster = &guests.cluster;
    if found.node == cluster.here() {
        return Ok(forward::open_carrier(guests, found, requests.map(Ok).boxed(), deadline).await?);
    }

    let start = ForwardStart {
        vm: found.vm.to_string(),
        ..ForwardStart::default()
    };
    let first = tokio_stream::once(ForwardRequest {
        part: Some(In::Start(start)),
    });
    let called = cluster
        .stream_client(found)
        .await?
        .carry(first.chain(requests))
        .await;
    let answers = called.map_err(|status| cut(status, &cluster.state().node_name(found.node)))?;
    Ok(answers.into_inner().boxed())
}

async fn receive(answers: &mut Answers<ForwardResponse>, resumable: &Resumable) -> CarrierEnd {
    while let Some(answer) = answers.next().await {
        match answer.map(|answer| answer.part) {
            Ok(Some(Out::Data(bytes))) => {
                if let Err(violation) = resumable.receive(bytes) {
                    return CarrierEnd::Final(violation.to_string());
                }
            }
            Ok(Some(Out::End(_))) => return CarrierEnd::Final(Broken::Closed.to_string()),
            Ok(Some(Out::Connected(_)) | None) => {}
            Err(refusal) if refusal.code() == Code::FailedPrecondition => {
                return CarrierEnd::Final(refusal.message().to_owned());
            }
            Err(_) => break,
        }
    }
    CarrierEnd::Broken
}
