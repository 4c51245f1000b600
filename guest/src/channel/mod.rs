//! The channel between a guest's agent and its host's agent: a virtio serial port named [`PORT`].
//! Both ends use this module.
//!
//! The host begins a session with a [`message::Hello`], which contains the guest's identity. The
//! guest applies the identity, unless it did so before, and answers with a [`message::Welcome`].
//! From then on both sides may open streams, each with a [`message::Request`]. A session ends with
//! the connection or with the next `Hello`. Open streams are then aborted, and their users receive
//! an error.
//!
//! A forked guest continues its parent's session until its own host sends a `Hello`. The input that
//! it had not read is cut off, and output that it had not finished may be cut off as well: see
//! [`frame`]. Frames of a session other than the current one are ignored, except for the
//! [seed](frame::Frame::seed), which is waiting for a fork at its first instruction.

pub mod abilities;
pub mod abortive;
pub mod check;
pub mod frame;
pub mod link;
pub mod message;
pub mod mux;
pub mod relay;
pub mod replay;
pub mod resumable;
pub mod secret;

/// The port's name in the guest.
pub const PORT: &str = "org.forkypig.agent";
