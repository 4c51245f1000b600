//! Carries the connection of a VNC viewer to a VM on this node.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use proto::{
    rpc::Answers,
    v1::{VncRequest, VncResponse},
};
use qemu::screen::{
    Resolution,
    picture::PictureError,
    rfb::{ViewerFilter, ViewerRequest},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::unix::{OwnedReadHalf, OwnedWriteHalf},
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use vms::{
    command::CommandError,
    screen::{Screen, ScreenError},
};

use crate::{
    calls::cluster_access::Found,
    errors::{ApiError, invalid},
    services::guest::access::Guests,
};

/// Largest data in a message, bytes.
const MAX_DATA: usize = 64 << 10;
/// Number of answers that are buffered for a slow viewer. QEMU then leaves out pictures.
const ANSWERS: usize = 4;

/// Pause after each press and release. A script sends them faster than the programs of a guest read them.
const KEY_DELAY: Duration = Duration::from_millis(6);
/// How long the size of the guest's mode is reused for the pointer. Finding it costs QEMU a screenshot.
const MODE_LIFETIME: Duration = Duration::from_secs(3);

/// What a caller may do with a screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    Watch,
    Control,
}

pub(super) async fn open(
    guests: &Guests,
    screen: Screen,
    found: &Found,
    right: Right,
    start: VncRequest,
    inputs: Streaming<VncRequest>,
) -> Result<Answers<VncResponse>, ApiError> {
    let server = screen.connect_viewer().await;
    let (from_server, to_server) = server
        .map_err(|problem| found.screen_failed(problem))?
        .into_split();
    let mut viewer = Viewer {
        screen,
        found: found.clone(),
        right,
        filter: ViewerFilter::default(),
        server: to_server,
        mode: None,
        has_acted: false,
    };

    let (answers, receiver) = mpsc::channel(ANSWERS);
    let stopping = guests.cancel.clone();
    let usage = (right == Right::Control).then(|| guests.activity.of(found.vm));
    guests.tasks.spawn(async move {
        let _awake = usage;
        let ended = tokio::select! {
            () = stopping.cancelled() => Ok(()),
            () = to_viewer(from_server, &answers) => Ok(()),
            ended = viewer.attend(start.data, inputs) => ended,
        };

        if viewer.has_acted {
            viewer.screen.release_all().await;
        }
        if let Err(error) = ended {
            let _viewer_may_be_gone = answers.try_send(Err(error.into()));
        }
    });
    Ok(ReceiverStream::new(receiver).boxed())
}

/// Passes on QEMU's data until its process ends. If the viewer has left, its last input may still be on its way, so this
/// then discards the data.
async fn to_viewer(mut server: OwnedReadHalf, answers: &mpsc::Sender<Result<VncResponse, Status>>) {
    loop {
        let mut data = BytesMut::with_capacity(MAX_DATA);
        if !matches!(server.read_buf(&mut data).await, Ok(1..)) {
            return;
        }
        let data = data.freeze();
        let _viewer_may_be_gone = answers.send(Ok(VncResponse { data })).await;
    }
}

/// The direction from the viewer to the VM.
struct Viewer {
    screen: Screen,
    found: Found,
    right: Right,
    filter: ViewerFilter,
    server: OwnedWriteHalf,
    /// The size of the guest's mode, and when it was read.
    mode: Option<(Resolution, Instant)>,
    /// Whether the viewer may have left a key or a button down.
    has_acted: bool,
}

impl Viewer {
    /// Takes the viewer's data until it ends.
    async fn attend(
        &mut self,
        first: Bytes,
        mut inputs: Streaming<VncRequest>,
    ) -> Result<(), ApiError> {
        self.take(&first).await?;
        // A broken connection counts as a normal end.
        while let Ok(Some(next)) = inputs.message().await {
            self.take(&next.data).await?;
        }
        Ok(())
    }

    async fn take(&mut self, data: &[u8]) -> Result<(), ApiError> {
        if data.len() > MAX_DATA {
            return Err(invalid("data", "must be at most 64 KiB"));
        }

        let requests = self.filter.feed(data);
        for request in requests.map_err(|error| invalid("data", &error.to_string()))? {
            let carried_out = self.carry_out(request).await;
            carried_out.map_err(|problem| self.found.screen_failed(problem))?;
        }
        Ok(())
    }

    async fn carry_out(&mut self, request: ViewerRequest) -> Result<(), ScreenError> {
        match (request, self.right) {
            (ViewerRequest::Watch(message), _) => self.write(&message).await,
            (ViewerRequest::Pointer(_) | ViewerRequest::Keys(_), Right::Watch) => {}
            (ViewerRequest::Pointer(event), Right::Control) => {
                self.has_acted = true;
                let message = event.message(self.mode().await?);
                self.write(&message).await;
            }
            (ViewerRequest::Keys(events), Right::Control) => {
                self.has_acted = true;
                match self.screen.send(&events).await {
                    // The viewer stays connected to a paused VM, and sees that nothing happens.
                    Err(ScreenError::Command(CommandError::NotRunning)) => {}
                    sent => sent?,
                }
                sleep(KEY_DELAY).await;
            }
        }
        Ok(())
    }

    async fn mode(&mut self) -> Result<Resolution, ScreenError> {
        if let Some((mode, read_at)) = self.mode
            && read_at.elapsed() < MODE_LIFETIME
        {
            return Ok(mode);
        }

        let mode = match self.screen.mode().await {
            // Viewers can show modes that are too large for a screenshot.
            Ok(mode) | Err(ScreenError::Picture(PictureError::TooLarge(mode))) => mode,
            Err(error) => return Err(error),
        };
        self.mode = Some((mode, Instant::now()));
        Ok(mode)
    }

    async fn write(&mut self, message: &[u8]) {
        // If QEMU has ended, so does the other direction, and with it the call.
        let _ended = self.server.write_all(message).await;
    }
}
