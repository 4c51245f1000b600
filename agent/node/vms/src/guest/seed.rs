//! Gives a guest that was loaded from a snapshot random bytes of its own, before it runs.
//!
//! The greeting has such bytes, too, but it arrives some milliseconds after the guest's start. Until then, its programs
//! would draw the same values as those of its siblings. `guest/fpguest/src/agent/reseed/mod.rs` explains the guest's part.

use std::io;

use bytes::{Bytes, BytesMut};
use guest::channel::frame::{DELIMITER, Frame};
use qemu::machine::Machine;
use ring::rand::{SystemRandom, generate};

/// Sends the seed. The guest must be loaded, and must not run yet.
pub(crate) fn send(machine: &Machine) -> io::Result<()> {
    let entropy: [u8; 32] = generate(&SystemRandom::new())
        .map_err(|_| io::Error::other("the host has no random numbers"))?
        .expose();

    // The capture may have cut off a frame that the guest was reading.
    let mut encoded = BytesMut::from(&[DELIMITER][..]);
    let frame = Frame::seed(Bytes::copy_from_slice(&entropy));
    frame.encode(&mut encoded).map_err(io::Error::other)?;
    machine.send_to_agent(&encoded)
}
