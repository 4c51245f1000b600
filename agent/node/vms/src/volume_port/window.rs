//! Passes large replies to a guest through its disk for layers. Without that window, they take the port, which is slower.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use guest::volume::port::{Header, PacketKind, Route, SLOTS, WINDOW_START, slot_start};
use tokio::{
    sync::{Mutex, Notify, mpsc, oneshot},
    task::spawn_blocking,
};

use super::wire::{ToGuest, violation};
use crate::command::VmCommand;

// The engine and the guest do not depend on each other, but must agree.
const _: () = assert!(slot_start(SLOTS) <= qemu::layer_disk::WINDOW_BYTES);

/// Fewer bytes reach the guest sooner through the port.
const MIN_BYTES: usize = 48 << 10;

/// The window during one session.
pub struct Window {
    demand: Notify,
    file: OnceLock<Arc<File>>,
    /// True once the guest has found the window.
    is_accepted: AtomicBool,
    freed: mpsc::Sender<u8>,
    free_slots: Mutex<mpsc::Receiver<u8>>,
}

impl Window {
    pub fn new() -> Self {
        let (freed, free_slots) = mpsc::channel(SLOTS.into());
        Self {
            demand: Notify::new(),
            file: OnceLock::new(),
            is_accepted: AtomicBool::new(false),
            freed,
            free_slots: Mutex::new(free_slots),
        }
    }

    /// Opens the window at the first large reply, and offers it to the guest.
    pub async fn open_on_demand(
        &self,
        commands: &mpsc::WeakSender<VmCommand>,
        to_guest: &ToGuest<'_>,
    ) -> io::Result<()> {
        self.demand.notified().await;
        match open(commands, to_guest.session).await {
            Ok(Some(file)) => {
                self.file.get_or_init(|| file);
                to_guest
                    .send(Header::bare(PacketKind::WindowOpen, Route::default()))
                    .await?;
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "a guest reads its volumes slowly: cannot open its window")
            }
        }
        Ok(())
    }

    pub fn free(&self, slot: u8) -> io::Result<()> {
        self.is_accepted.store(true, Ordering::Relaxed);
        self.freed
            .try_send(slot)
            .map_err(|_| violation("too many slots are free"))
    }

    /// Writes `bytes` to the next free slot. Returns `None` if they must take the port.
    pub async fn fill(&self, bytes: &Bytes) -> Option<u8> {
        if bytes.len() < MIN_BYTES {
            return None;
        }
        if !self.is_accepted.load(Ordering::Relaxed) {
            self.demand.notify_one();
            return None;
        }

        let file = self.file.get()?;
        let slot = self.free_slots.lock().await.recv().await?;
        if let Err(error) = write(file, bytes.clone(), slot_start(slot)).await {
            tracing::debug!(%error, "cannot write to a guest's window");
            self.free(slot).ok()?;
            return None;
        }
        Some(slot)
    }
}

/// Returns `None` if the VM has no disk for layers, or is being deleted.
async fn open(
    commands: &mpsc::WeakSender<VmCommand>,
    session: u64,
) -> io::Result<Option<Arc<File>>> {
    let (done, answer) = oneshot::channel();
    if let Some(commands) = commands.upgrade() {
        let _may_be_gone = commands.send(VmCommand::OpenWindow { done }).await;
    } else {
        return Ok(None);
    }
    let Some(file) = answer.await.unwrap_or(Ok(None)).map_err(io::Error::other)? else {
        return Ok(None);
    };

    let file = Arc::new(file);
    write(
        &file,
        Bytes::from_owner(session.to_le_bytes()),
        WINDOW_START,
    )
    .await?;
    Ok(Some(file))
}

async fn write(file: &Arc<File>, bytes: Bytes, offset: u64) -> io::Result<()> {
    let file = Arc::clone(file);
    spawn_blocking(move || file.write_all_at(&bytes, offset)).await?
}
