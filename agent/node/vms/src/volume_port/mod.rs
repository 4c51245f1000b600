//! Connects a guest's [port for volumes](guest::volume::port) to the servers of its volumes. The relay reads no request:
//! it only keeps the guest to the volumes of its VM, and to bounded memory.
//!
//! It does not depend on the guest's agent, which may itself wait for a volume.

mod route;
mod window;
mod wire;

use std::{collections::BTreeMap, future::pending, io, sync::Arc, time::Duration};

use futures::future::try_join_all;
use guest::volume::{MAX_UNANSWERED, port::PacketKind};
use qemu::port::Connection;
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, sleep},
};

use self::{
    route::{Chunk, MountRelay},
    window::Window,
    wire::{FromGuest, violation},
};
use super::{
    command::VmCommand,
    guest::{Guest, identity::VolumeRoutes},
    handle::VmHandle,
};
use crate::volumes::Volumes;

/// Limit for a guest's bytes that wait for servers. `fpguest` sends at most 3 MiB to a server that does not answer.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// Limits how often a guest can cause a new session.
const SESSION_PAUSE: Duration = Duration::from_millis(500);

/// The relay of one VM.
pub(super) struct Relay {
    guest: Guest,
    /// Weak, because the VM's task ends with its last handle.
    commands: mpsc::WeakSender<VmCommand>,
    volumes: Arc<Volumes>,
}

impl Relay {
    pub fn new(handle: &VmHandle, volumes: &Arc<Volumes>) -> Self {
        Self {
            guest: handle.guest.clone(),
            commands: handle.commands.downgrade(),
            volumes: Arc::clone(volumes),
        }
    }

    /// Serves the ports of the VM's successive processes.
    pub async fn run(self, mut ports: mpsc::Receiver<Connection>) {
        let mut introductions = self.guest.introductions();
        let mut port = None;
        loop {
            let known = introductions.borrow_and_update().clone();
            let routes = known.as_ref().and_then(|known| known.volumes.as_ref());
            tokio::select! {
                () = self.serve(port.as_mut(), routes) => port = None,
                Ok(()) = introductions.changed() => {}
                Some(next) = ports.recv() => port = Some(next),
            }
        }
    }

    /// Runs sessions until the process ends.
    async fn serve(&self, port: Option<&mut Connection>, routes: Option<&VolumeRoutes>) {
        let Some((port, routes)) = port.zip(routes) else {
            return pending().await;
        };

        // Boxed, so that a VM without volumes does not keep the memory of a session.
        while let Err(error) = Box::pin(self.session(port, routes)).await {
            tracing::debug!(vm = %routes.vm, %error, "a session on the port for volumes ended");
            if error.kind() != io::ErrorKind::InvalidData {
                return;
            }
            sleep(SESSION_PAUSE).await;
        }
    }

    async fn session(&self, port: &mut Connection, routes: &VolumeRoutes) -> io::Result<()> {
        let (from_guest, to_guest) = wire::greet(port, routes.fingerprint()).await?;
        let window = Window::new();

        let mut queues = BTreeMap::new();
        let mut mounts = Vec::new();
        for (key, volume) in &routes.volumes {
            let (queue, chunks) = mpsc::channel(MAX_UNANSWERED);
            let mount = MountRelay {
                volume: *volume,
                routes,
                volumes: &self.volumes,
                guest: &self.guest,
                to_guest: &to_guest,
                window: &window,
            };
            queues.insert(*key, queue);
            mounts.push(mount.run(chunks));
        }

        tokio::try_join!(
            distribute(from_guest, &queues, &window, &self.guest),
            try_join_all(mounts),
            window.open_on_demand(&self.commands, &to_guest),
        )?;
        Ok(())
    }
}

/// Passes the guest's packets to the queues of their mounts.
async fn distribute(
    mut from_guest: FromGuest<'_>,
    queues: &BTreeMap<u64, mpsc::Sender<Chunk>>,
    window: &Window,
    guest: &Guest,
) -> io::Result<()> {
    let room = Arc::new(Semaphore::new(MAX_QUEUED_BYTES));
    loop {
        let (header, bytes) = from_guest.next().await?;
        match (header.kind, queues.get(&header.route.mount)) {
            (PacketKind::SlotFree(slot), _) => window.free(slot)?,
            (PacketKind::Data, Some(queue)) => {
                guest.last_volume_use.send_replace(Some(Instant::now()));
                let room = Arc::clone(&room)
                    .acquire_many_owned(bytes.len() as u32)
                    .await;
                let chunk = Chunk {
                    route: header.route,
                    bytes,
                    _room: room.map_err(io::Error::other)?,
                };
                queue.send(chunk).await.map_err(io::Error::other)?;
            }
            // A fork has not unmounted a volume of its parent yet.
            (PacketKind::Data, None) => {}
            _ => return Err(violation("only a host sends such a packet")),
        }
    }
}
