//! Passes the host's input on to a program.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use fp_guest::channel::{link::Stream, message::FromProgram};
use tokio::{io::AsyncWriteExt as _, sync::mpsc, task::JoinSet};

use crate::agent::runner::InputPipe;

/// The host is told after this many bytes that they have arrived.
const REPORT: u64 = 64 << 10;

/// The standard input of a program, which several streams of the host supply one after the other.
#[derive(Debug)]
pub struct Input {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// To the writing task; `None` after the end of the input.
    sender: Option<mpsc::Sender<Bytes>>,
    /// Number of bytes taken from the host.
    taken: u64,
    /// Writes to the program. Ends with this value.
    writing: JoinSet<()>,
}

impl Input {
    /// Creates the input of a program, which may have none.
    pub fn new(pipe: Option<InputPipe>) -> Self {
        let mut writing = JoinSet::new();
        let sender = pipe.map(|mut pipe| {
            let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
            writing.spawn(async move {
                // If the program closes its input, the remaining data is discarded.
                let mut reads = true;
                while let Some(bytes) = receiver.recv().await {
                    reads = reads && pipe.write_all(&bytes).await.is_ok();
                }
                // Dropping `pipe` closes it.
            });
            sender
        });
        Self {
            state: Mutex::new(State {
                sender,
                taken: 0,
                writing,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the program's input, and takes no more from the host.
    pub fn close(&self) {
        self.state().writing.abort_all();
    }

    /// Returns the pipe's present state. While that lives, the program gets the bytes that have arrived, and an end of its
    /// input only if the host has sent one.
    pub fn freeze(&self) -> impl Send + use<> {
        let mut state = self.state();
        (state.sender.take(), std::mem::take(&mut state.writing))
    }

    /// Returns a message with the number of bytes that have arrived.
    pub fn report(&self) -> FromProgram {
        FromProgram {
            input_taken: Some(self.state().taken),
            ..FromProgram::default()
        }
    }

    /// Takes input from a stream until it ends. Nothing is lost if the future is dropped: bytes that
    /// were not counted are still in the stream.
    pub async fn feed(&self, stream: &Stream, reports: bool) {
        let Some(sender) = self.state().sender.clone() else {
            return;
        };
        let mut reported = self.state().taken;
        // Take bytes only when they can be passed on at once.
        while let Ok(room) = sender.reserve().await {
            match stream.take(0).await {
                Ok(Some(bytes)) => {
                    let taken = {
                        let mut state = self.state();
                        state.taken += bytes.len() as u64;
                        state.taken
                    };
                    room.send(bytes);
                    if reports && taken - reported >= REPORT {
                        reported = taken;
                        // An error ends the stream, which its other users notice.
                        let _broken = stream.tell(&self.report()).await;
                    }
                }
                Ok(None) => {
                    self.state().sender = None;
                    return;
                }
                // The input continues on another stream, or the program is ended.
                Err(_) => return,
            }
        }
    }
}
