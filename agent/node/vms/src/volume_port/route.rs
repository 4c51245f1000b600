//! Carries the connections of one mount to its volume's server, one after the other.

use std::{io, time::Duration};

use bytes::Bytes;
use client::failure::chain;
use domain::VolumeId;
use guest::volume::{
    frame::{self, HEADER_BYTES},
    port::{Header, MAX_TO_GUEST, PacketKind, Route},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    sync::{OwnedSemaphorePermit, mpsc},
    time::{Instant, sleep_until},
};

use super::{
    window::Window,
    wire::{ToGuest, violation},
};
use crate::{
    guest::{Guest, identity::VolumeRoutes},
    volumes::{Client, Volumes},
};

/// Minimum time between two attempts to reach a server.
const CONNECT_INTERVAL: Duration = Duration::from_millis(300);

/// Bytes from the guest.
#[derive(Debug)]
pub struct Chunk {
    pub route: Route,
    pub bytes: Vec<u8>,
    pub _room: OwnedSemaphorePermit,
}

/// The relay of one mount during one session.
pub struct MountRelay<'a, 'port> {
    pub volume: VolumeId,
    pub routes: &'a VolumeRoutes,
    pub volumes: &'a Volumes,
    pub guest: &'a Guest,
    pub to_guest: &'a ToGuest<'port>,
    pub window: &'a Window,
}

impl MountRelay<'_, '_> {
    /// Connects whenever the guest uses a new route. An error ends the session.
    pub async fn run(self, mut chunks: mpsc::Receiver<Chunk>) -> io::Result<()> {
        let mut ended = None;
        while let Some(first) = chunks.recv().await {
            let route = first.route;
            if ended == Some(route) {
                continue;
            }

            let begun = Instant::now();
            let end = self.carry(first, &mut chunks).await?;
            sleep_until(begun + CONNECT_INTERVAL).await;
            self.to_guest.send(Header::bare(end, route)).await?;
            ended = Some(route);
        }
        Ok(())
    }

    /// Carries one connection, and returns how it ended.
    async fn carry(
        &self,
        first: Chunk,
        chunks: &mut mpsc::Receiver<Chunk>,
    ) -> io::Result<PacketKind> {
        let client = Client::Vm {
            id: self.routes.vm,
            incarnation: self.routes.incarnation,
        };
        let mut server = match self.volumes.connect(self.volume, client).await {
            Ok(server) => server,
            Err(error) => {
                tracing::debug!(vm = %self.routes.vm, error = %chain(&error), "a guest cannot reach its volume");
                return Ok(if error.is_temporary() {
                    PacketKind::Closed
                } else {
                    PacketKind::Refused
                });
            }
        };

        let route = first.route;
        let (replies, requests) = server.split();
        tokio::select! {
            error = self.pass_requests(first, chunks, requests) => Err(error),
            passed = self.pass_replies(route, replies) => passed.map(|()| PacketKind::Closed),
        }
    }

    async fn pass_requests(
        &self,
        first: Chunk,
        chunks: &mut mpsc::Receiver<Chunk>,
        mut server: impl AsyncWrite + Unpin,
    ) -> io::Error {
        let route = first.route;
        let mut next = Some(first);
        while let Some(chunk) = next.filter(|chunk| chunk.route == route) {
            self.guest
                .limits()
                .volume_from_guest(chunk.bytes.len())
                .await;
            if server.write_all(&chunk.bytes).await.is_err() {
                // The replies then end, too.
                let _closed = server.shutdown().await;
            }
            drop(chunk);
            next = chunks.recv().await;
        }
        violation("a mount has two connections")
    }

    /// Returns when the server's connection has ended.
    async fn pass_replies(&self, route: Route, server: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut server = BufReader::new(server);
        while let Ok(frames) = read_frames(&mut server).await {
            let length = frames.len();
            self.guest.limits().volume_to_guest(length).await;
            match self.window.fill(&frames).await.map(PacketKind::DataInSlot) {
                Some(kind) => {
                    self.to_guest
                        .send(Header {
                            kind,
                            route,
                            length,
                        })
                        .await?
                }
                None => self.to_guest.send_data(route, &frames).await?,
            }
        }
        Ok(())
    }
}

/// Reads one frame, or several that have arrived together. The guest need not copy frames that it gets whole.
async fn read_frames(server: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<Bytes> {
    let mut frames = Vec::new();
    loop {
        let mut header = [0; HEADER_BYTES];
        server.read_exact(&mut header).await?;
        let (message_bytes, data_bytes) = frame::lengths(&header)?;

        frames.reserve(HEADER_BYTES + message_bytes + data_bytes);
        frames.extend_from_slice(&header);
        let mut rest = (&mut *server).take((message_bytes + data_bytes) as u64);
        while rest.limit() > 0 {
            if rest.read_buf(&mut frames).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }

        if server.buffer().is_empty() || frames.len() >= MAX_TO_GUEST {
            return Ok(frames.into());
        }
    }
}
