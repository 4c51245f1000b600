//! Screens, keyboards and pointers of VMs: implements `ScreenService`, and the matching calls between nodes.

mod input;
mod screenshot;
mod vnc;

use domain::{Actor, Power, Role};
use proto::{
    rpc::Answers,
    v1::{
        ScreenshotRequest, ScreenshotResponse, SendInputRequest, SendInputResponse, VncRequest,
        VncResponse, screen_service_server::ScreenService,
    },
};
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};
use vms::{
    command::CommandError,
    screen::{Screen, ScreenError},
};

pub(crate) use self::vnc::Right;
use super::guest::access::Guests;
use crate::{
    access::peer_user,
    calls::{
        call::{asked, deadline},
        carry::{carry, cut, find_vm, first, while_seen},
        cluster_access::{ClusterAccess, Found},
        steps::{self, Ending, Steps},
    },
    errors::ApiError,
    parts::from_node,
};

/// Limit for a screenshot from another node, bytes. Noise does not compress.
const MAX_SCREENSHOT: usize = 16 << 20;

from_node! {
    /// Implements `ScreenService`.
    ScreenApi {
        cluster: ClusterAccess,
        guests: Guests,
        steps: Steps,
    }
}

impl ScreenService for ScreenApi {
    async fn screenshot(
        &self,
        request: Request<ScreenshotRequest>,
    ) -> Result<ScreenshotResponse, Status> {
        let (by, deadline) = asked(&request)?;
        // Waking a VM is a change.
        let right = match peer_user(request.extensions()) {
            Some(user) if user.role == Role::Viewer => Right::Watch,
            _ => Right::Control,
        };
        let mut request = request.into_inner();
        let found = self.find(&by, &request.vm, right, deadline).await?;
        if found.node == self.cluster.here() {
            return Ok(
                screenshot::take(&self.own_screen(&found)?, &found, request, deadline).await?,
            );
        }

        request.vm = found.vm.to_string();
        let client = self.cluster.stream_client(&found).await?;
        let mut client = client.max_decoding_message_size(MAX_SCREENSHOT);
        let answer = client.screenshot(until(deadline, request)).await;
        Ok(answer
            .map_err(|status| self.cut(status, &found))?
            .into_inner())
    }

    async fn send_input(
        &self,
        request: Request<SendInputRequest>,
    ) -> Result<SendInputResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let found = self
            .find(&by, &request.vm, Right::Control, deadline)
            .await?;
        let command = || input::describe(&request);
        let step = self.steps.begin(found.vm, steps::new_id(), command).await?;

        let answer = self.send_input_anywhere(&found, request, deadline).await;
        if let Some(step) = step {
            // After other failures, a part of the input may have arrived.
            let is_refused = answer
                .as_ref()
                .is_err_and(|status| status.code() == tonic::Code::InvalidArgument);
            step.end(if is_refused {
                Ending::Withdrawn
            } else {
                Ending::Exited(None)
            })
            .await;
        }
        answer
    }

    async fn watch_screen(
        &self,
        request: Request<Streaming<VncRequest>>,
    ) -> Result<Answers<VncResponse>, Status> {
        self.vnc(request, Right::Watch).await
    }

    async fn control_screen(
        &self,
        request: Request<Streaming<VncRequest>>,
    ) -> Result<Answers<VncResponse>, Status> {
        self.vnc(request, Right::Control).await
    }
}

impl ScreenApi {
    async fn send_input_anywhere(
        &self,
        found: &Found,
        mut request: SendInputRequest,
        deadline: Instant,
    ) -> Result<SendInputResponse, Status> {
        if found.node == self.cluster.here() {
            let screen = self.own_screen(found)?;
            return Ok(input::send(&self.guests, screen, found, request, deadline).await?);
        }

        request.vm = found.vm.to_string();
        let mut client = self.cluster.stream_client(found).await?;
        let answer = client.send_input(until(deadline, request)).await;
        Ok(answer
            .map_err(|status| self.cut(status, found))?
            .into_inner())
    }

    async fn vnc(
        &self,
        request: Request<Streaming<VncRequest>>,
        right: Right,
    ) -> Result<Answers<VncResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let mut start = first(&mut inputs).await?;
        let found = self.find(&by, &start.vm, right, deadline).await?;

        let answers = if found.node == self.cluster.here() {
            let screen = self.own_screen(&found)?;
            vnc::open(&self.guests, screen, &found, right, start, inputs).await?
        } else {
            start.vm = found.vm.to_string();
            let mut client = self.cluster.stream_client(&found).await?;
            let carried = carry(&self.cluster, found.node, start, inputs, move |inputs| {
                Box::pin(async move {
                    match right {
                        Right::Watch => client.watch_screen(inputs).await,
                        Right::Control => client.control_screen(inputs).await,
                    }
                })
            });
            carried.await?
        };
        Ok(while_seen(&self.cluster, &by, found.vm, answers))
    }

    /// Finds the VM of a call, which must have a screen. A caller who may control it wakes it, which decides on its node.
    async fn find(
        &self,
        by: &Actor,
        vm: &str,
        right: Right,
        deadline: Instant,
    ) -> Result<Found, ApiError> {
        let found = find_vm(&self.cluster, by, vm, deadline).await?;
        let state = self.cluster.state();
        let Some(vm) = state.vms.get(&found.vm) else {
            return Ok(found);
        };
        if vm.spec.screen.is_none() {
            return Err(found.screen_failed(ScreenError::Missing));
        }

        if right == Right::Control && (vm.power == Power::Suspended || state.is_switching(vm.id)) {
            Box::pin(self.guests.waker.wake(found.vm, deadline)).await?;
        }
        let state = self.cluster.state();
        Ok(state.vms.get(&found.vm).map_or(found, |vm| Found::of(vm)))
    }

    fn own_screen(&self, found: &Found) -> Result<Screen, ApiError> {
        match self.guests.vms.get(found.vm) {
            Some(handle) => Ok(handle.screen()),
            None => Err(found.screen_failed(CommandError::NoProcess.into())),
        }
    }

    fn cut(&self, status: Status, found: &Found) -> Status {
        cut(status, &self.cluster.state().node_name(found.node))
    }

    /// Handles `PeerService.Screenshot`.
    pub(crate) async fn screenshot_here(
        &self,
        request: Request<ScreenshotRequest>,
    ) -> Result<ScreenshotResponse, Status> {
        let deadline = deadline(&request);
        let request = request.into_inner();
        let found = self.guests.own_vm(&request.vm)?;
        Ok(screenshot::take(&self.own_screen(&found)?, &found, request, deadline).await?)
    }

    /// Handles `PeerService.SendInput`.
    pub(crate) async fn send_input_here(
        &self,
        request: Request<SendInputRequest>,
    ) -> Result<SendInputResponse, Status> {
        let deadline = deadline(&request);
        let request = request.into_inner();
        let found = self.guests.own_vm(&request.vm)?;
        let screen = self.own_screen(&found)?;
        Ok(input::send(&self.guests, screen, &found, request, deadline).await?)
    }

    /// Handles `PeerService.WatchScreen` and `ControlScreen`.
    pub(crate) async fn vnc_here(
        &self,
        request: Request<Streaming<VncRequest>>,
        right: Right,
    ) -> Result<Answers<VncResponse>, Status> {
        let mut inputs = request.into_inner();
        let start = first(&mut inputs).await?;
        let found = self.guests.own_vm(&start.vm)?;
        let screen = self.own_screen(&found)?;
        Ok(vnc::open(&self.guests, screen, &found, right, start, inputs).await?)
    }
}

/// A request for another node, which must answer by `deadline`.
fn until<T>(deadline: Instant, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}
