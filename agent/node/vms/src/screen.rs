//! The screen, keyboard and pointer of a VM on this node, for calls. All waiting happens here, so that the VM's task
//! stays free. Work on pixels runs on other threads, so that it delays neither calls nor the consensus.

use std::{fs::File, sync::Arc, time::Duration};

use qemu::screen::Stroke;
use qemu::{
    machine::Delivery,
    screen::{
        InputEvent, KEY_EVENTS_AT_ONCE, Resolution,
        picture::{self, Picture, PictureError},
    },
};
use tokio::{
    net::UnixStream,
    sync::MutexGuard,
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::{
    command::{CommandError, VmCommand},
    handle::{Gone, VmHandle},
};

/// Time between two pictures while a call waits for one.
const PICTURE_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two attempts to send input to a busy guest. It doubles up to [`MAX_BUSY_PAUSE`].
const BUSY_PAUSE: Duration = Duration::from_millis(1);
const MAX_BUSY_PAUSE: Duration = Duration::from_millis(50);
/// How long a guest may leave keys unread.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// A key or a button that is down for longer counts as forgotten.
const HOLD_TIME: Duration = Duration::from_secs(60);

/// Why a VM's screen, keyboard or pointer cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ScreenError {
    #[error("it has no screen")]
    Missing,
    #[error("its guest has not read its keyboard for {} s", BUSY_TIMEOUT.as_secs())]
    KeysUnread,
    #[error(transparent)]
    Gone(#[from] Gone),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Picture(#[from] PictureError),
}

/// The screen of one VM.
#[derive(Debug, Clone)]
pub struct Screen(VmHandle);

impl VmHandle {
    pub fn screen(&self) -> Screen {
        Screen(self.clone())
    }
}

impl Screen {
    /// Returns the size of the mode that the guest has chosen.
    pub async fn mode(&self) -> Result<Resolution, ScreenError> {
        self.with_dump(picture::read_size).await
    }

    async fn with_dump<T: Send + 'static>(
        &self,
        read: impl FnOnce(&File) -> Result<T, PictureError> + Send + 'static,
    ) -> Result<T, ScreenError> {
        let file = self.0.ask(|done| VmCommand::DumpScreen { done }).await??;
        let read = spawn_blocking(move || read(&file)).await;
        Ok(read.map_err(|panic| PictureError::Read(panic.into()))??)
    }

    /// Waits for a picture with another checksum than `checksum`.
    pub async fn changed_picture(&self, checksum: &str) -> Result<Picture, ScreenError> {
        loop {
            let checksum = checksum.to_owned();
            let changed = self.with_dump(move |file| {
                let picture = Picture::read(file)?;
                Ok((picture.checksum() != checksum).then_some(picture))
            });
            if let Some(picture) = changed.await? {
                return Ok(picture);
            }
            sleep(PICTURE_INTERVAL).await;
        }
    }

    /// Waits until, for the time `still`, no more than `ignored_pixels` have differed from one picture. Returns the
    /// latest picture.
    pub async fn still_picture(
        &self,
        still: Duration,
        ignored_pixels: usize,
    ) -> Result<Picture, ScreenError> {
        let mut reference = Arc::new(self.with_dump(Picture::read).await?);
        let mut since = Instant::now();
        loop {
            sleep(PICTURE_INTERVAL.min(still)).await;
            let earlier = Arc::clone(&reference);
            let compared = self.with_dump(move |file| {
                let picture = Picture::read(file)?;
                Ok((picture.count_differences(&earlier), picture))
            });
            let (differences, picture) = compared.await?;

            if differences > ignored_pixels {
                reference = Arc::new(picture);
                since = Instant::now();
            } else if since.elapsed() >= still {
                return Ok(picture);
            }
        }
    }

    /// Returns a connection to the screen's VNC server: see [`qemu::machine::Machine::connect_viewer`].
    pub async fn connect_viewer(&self) -> Result<UnixStream, ScreenError> {
        let connected = self.0.ask(|done| VmCommand::ConnectViewer { done });
        Ok(connected.await??)
    }

    /// Waits until no other call types. Two texts would otherwise be mixed.
    pub async fn turn(&self) -> MutexGuard<'_, ()> {
        self.0.attached.typing.lock().await
    }

    /// Sends events as fast as the guest reads them.
    pub async fn send(&self, events: &[InputEvent]) -> Result<(), ScreenError> {
        for some in events.chunks(KEY_EVENTS_AT_ONCE) {
            self.send_at_once(some).await?;
            some.iter().for_each(|event| self.note(*event));
        }
        Ok(())
    }

    fn note(&self, event: InputEvent) {
        let release = match event {
            InputEvent::Key(key, _) => InputEvent::Key(key, Stroke::Release),
            InputEvent::Button(button, _) => InputEvent::Button(button, Stroke::Release),
            InputEvent::Move(_) => return,
        };

        let mut releases = self.0.attached.releases.lock();
        releases.retain(|(other, _)| *other != release);
        if event != release {
            releases.push((release, Instant::now()));
        }
    }

    /// True if a call has lately left a key or a button pressed. A capture would release it.
    pub fn is_holding(&self) -> bool {
        let releases = self.0.attached.releases.lock();
        releases
            .iter()
            .any(|(_, since)| since.elapsed() < HOLD_TIME)
    }

    async fn send_at_once(&self, events: &[InputEvent]) -> Result<(), ScreenError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        let mut pause = BUSY_PAUSE;
        loop {
            let events = events.to_vec();
            let sending = self.0.ask(|done| VmCommand::SendInput { events, done });
            if sending.await?? == Delivery::Sent {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(ScreenError::KeysUnread);
            }

            sleep(pause).await;
            pause = MAX_BUSY_PAUSE.min(pause * 2);
        }
    }

    /// Releases all keys and buttons, unless the VM is gone.
    pub async fn release_all(&self) {
        self.0.attached.releases.lock().clear();
        let _gone = self.0.tell(VmCommand::ReleaseInput).await;
    }
}
