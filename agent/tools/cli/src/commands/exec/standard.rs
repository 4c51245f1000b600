//! This command's standard streams and terminal, as the user's side of a program in a guest.

use std::{
    future::pending,
    io::{self, IsTerminal as _, Write as _},
};

use bytes::Bytes;
use client::failure::Failure;
use proto::v1::TerminalSize;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use crate::{
    talk::{Peer, PeerEvent},
    terminal,
};

pub(super) struct Standard {
    /// Whether standard input is passed on, and has not ended.
    has_input: bool,
    /// Standard input. It is not read before the program has started.
    keys: Option<mpsc::Receiver<io::Result<Vec<u8>>>>,
    /// Changes of the terminal's size; none without a terminal.
    resized: Option<Signal>,
}

impl Standard {
    pub fn new(has_input: bool, has_terminal: bool) -> io::Result<Self> {
        let resized = has_terminal.then(|| signal(SignalKind::window_change()));
        Ok(Self {
            has_input,
            keys: None,
            resized: resized.transpose()?,
        })
    }
}

impl Peer for Standard {
    async fn next(&mut self, takes_input: bool) -> Result<PeerEvent, Failure> {
        let reads = takes_input && self.has_input;
        let typed = async { self.keys.get_or_insert_with(terminal::input).recv().await };

        tokio::select! {
            typed = typed, if reads => {
                self.has_input = typed.is_some();
                let bytes = typed.transpose()?.map(Bytes::from);
                Ok(bytes.map_or(PeerEvent::InputEnd, PeerEvent::Input))
            }
            () = changed(&mut self.resized) => Ok(PeerEvent::Resized(size())),
        }
    }

    async fn write_output(&mut self, bytes: Bytes) -> io::Result<()> {
        io::stdout().write_all(&bytes)?;
        io::stdout().flush()
    }

    async fn write_errors(&mut self, bytes: Bytes) -> io::Result<()> {
        io::stderr().write_all(&bytes)
    }

    fn has_terminal(&self) -> bool {
        io::stderr().is_terminal()
    }
}

async fn changed(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => drop(signal.recv().await),
        None => pending().await,
    }
}

pub(super) fn size() -> TerminalSize {
    let (rows, columns) = terminal::size();
    TerminalSize { rows, columns }
}
