//! Connections to the ports of guests. They are reused for a moment, because a new one costs a round trip to the guest.

use std::{collections::HashMap, sync::Arc, time::Duration};

use domain::{CertificateId, Vm, VmId};
use http_body_util::{Either, Empty};
use hyper::{
    Response,
    body::{Body as _, Bytes, Incoming},
    client::conn::http1,
};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};
use tonic::Status;

use super::https;
use crate::{
    body::Request,
    caller::Caller,
    draining::Draining,
    limits,
    tunnel::{End, Tunnel},
};

/// How long an unused connection is kept. Shorter than the time after which common servers close it.
const KEPT: Duration = Duration::from_secs(1);

type Sender = http1::SendRequest<Either<Draining, Empty<Bytes>>>;

/// Counts a request against the limit of its VM.
pub type Place = Arc<OwnedSemaphorePermit>;

/// Which requests can use a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Route {
    vm: VmId,
    generation: u64,
    port: u16,
    key: CertificateId,
}

#[derive(Default)]
struct Shared {
    unused: HashMap<Route, Vec<(Instant, Sender)>>,
    places: HashMap<VmId, Arc<Semaphore>>,
}

/// The connections of a gateway.
#[derive(Clone, Default)]
pub struct Pool(Arc<Mutex<Shared>>);

impl Pool {
    /// Sends a request, and returns when the head of the answer is there.
    pub async fn send(
        &self,
        caller: &Caller,
        vm: &Vm,
        port: u16,
        request: Request,
    ) -> Result<(Response<Incoming>, Place), Status> {
        let place = self.place(vm.id).await?;
        let route = Route {
            vm: vm.id,
            generation: vm.generation,
            port,
            key: caller.user.certificate,
        };

        let (head, body) = request.into_parts();
        // The guest may close a connection just when it is reused. A request that only reads is then sent again.
        let again = (head.method.is_safe() && body.is_end_stream())
            .then(|| hyper::Request::from_parts(head.clone(), Either::Right(Empty::new())));
        let mut request = hyper::Request::from_parts(head, Either::Left(body));
        if let Some(mut sender) = self.take(route) {
            match sender.try_send_request(request).await {
                Ok(answer) => return Ok((answer, self.keep(route, sender, place))),
                Err(mut error) => {
                    request = error
                        .take_message()
                        .or(again)
                        .ok_or_else(|| broken(error.into_error()))?
                }
            }
        }

        let mut sender = connect(caller, vm, port).await?;
        let answer = sender.send_request(request).await.map_err(broken)?;
        Ok((answer, self.keep(route, sender, place)))
    }

    async fn place(&self, vm: VmId) -> Result<Place, Status> {
        let places = Arc::clone(
            self.shared()
                .places
                .entry(vm)
                .or_insert_with(|| Semaphore::new(limits::PORT_REQUESTS).into()),
        );
        match timeout(limits::RETRY_TIMEOUT, places.acquire_owned()).await {
            Ok(Ok(place)) => Ok(Arc::new(place)),
            _ => Err(Status::unavailable("this VM has too many open requests")),
        }
    }

    fn take(&self, route: Route) -> Option<Sender> {
        let (since, sender) = self.shared().unused.get_mut(&route)?.pop()?;
        (since.elapsed() < KEPT).then_some(sender)
    }

    /// Holds the request's place until its answer is complete, and then keeps the connection.
    fn keep(&self, route: Route, mut sender: Sender, place: Place) -> Place {
        let pool = self.clone();
        let held = Arc::clone(&place);
        tokio::spawn(async move {
            if sender.ready().await.is_ok() {
                pool.shared()
                    .unused
                    .entry(route)
                    .or_default()
                    .push((Instant::now(), sender));
            }
            drop(held);
        });
        place
    }

    /// Closes unused connections, which would keep their VMs awake.
    pub fn tidy(&self) {
        let mut shared = self.shared();
        shared
            .places
            .retain(|_, places| Arc::strong_count(places) > 1);
        shared.unused.retain(|_, all| {
            all.retain(|(since, _)| since.elapsed() < KEPT);
            !all.is_empty()
        });
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.0.lock()
    }
}

async fn connect(caller: &Caller, vm: &Vm, port: u16) -> Result<Sender, Status> {
    let tunnel = Tunnel::open(caller, vm.id, End::Port(port)).await?;
    let sandbox = vm.serving.sandbox.as_ref();
    if !sandbox.is_some_and(|sandbox| sandbox.https_ports.contains(&port)) {
        return handshake(tunnel).await;
    }

    match https::connect(tunnel).await {
        Ok(stream) => handshake(stream).await,
        Err(error) => Err(Status::aborted(format!(
            "port {port} is in httpsPorts, but TLS with the guest failed: {error}"
        ))),
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<Sender, Status> {
    let (sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(broken)?;
    // The connection's errors reach the request or the body that they concern.
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

fn broken(error: hyper::Error) -> Status {
    let cause = std::error::Error::source(&error).unwrap_or(&error);
    Status::aborted(format!("the guest gave no HTTP answer: {cause}"))
}
