//! Connects the thread that copies with the task that moves its messages.

use tokio::sync::mpsc;

use super::{AHEAD, Reply, SenderMessage, error::CopyError, protocol::Peer};
use crate::channel::mux::Broken;

/// Capacity of the message queues between the thread and the task. With a short queue, they would take turns for each small
/// file, and each answer would cross the channel alone.
const QUEUE: usize = 64;

/// The blocking end of a conversation, for the thread that copies.
#[derive(Debug)]
pub struct Ends<Out, In> {
    to: mpsc::Sender<Out>,
    from: mpsc::Receiver<Result<In, Broken>>,
}

/// The asynchronous end of a conversation, for the task that moves the messages.
#[derive(Debug)]
pub struct Mover<Out, In> {
    /// Messages from the thread. Closes when the thread ends.
    pub said: mpsc::Receiver<Out>,
    /// Messages to the thread. An error ends the thread.
    pub heard: mpsc::Sender<Result<In, Broken>>,
}

/// Creates the two ends of a sender's conversation. The sender announces up to [`AHEAD`] files
/// before it reads the first answer, so the queue must hold all of these answers. Otherwise both
/// sides could wait for each other.
pub fn sender() -> (Ends<SenderMessage, Reply>, Mover<SenderMessage, Reply>) {
    ends(AHEAD + 1)
}

/// Creates the two ends of a receiver's conversation.
pub fn receiver() -> (Ends<Reply, SenderMessage>, Mover<Reply, SenderMessage>) {
    ends(QUEUE)
}

fn ends<Out, In>(unheard: usize) -> (Ends<Out, In>, Mover<Out, In>) {
    let (to, said) = mpsc::channel(QUEUE);
    let (heard, from) = mpsc::channel(unheard);
    (Ends { to, from }, Mover { said, heard })
}

impl<Out, In> Peer<Out, In> for Ends<Out, In> {
    type Error = CopyError;

    async fn send(&mut self, message: Out) -> Result<(), CopyError> {
        if self.to.blocking_send(message).is_ok() {
            return Ok(());
        }
        // The reason is the last message in the queue.
        while let Ok(heard) = self.from.try_recv() {
            if let Err(broken) = heard {
                return Err(broken.into());
            }
        }
        Err(Broken::Cancelled.into())
    }

    async fn receive(&mut self) -> Result<In, CopyError> {
        let heard = self.from.blocking_recv();
        Ok(heard.unwrap_or(Err(Broken::Cancelled))?)
    }
}
