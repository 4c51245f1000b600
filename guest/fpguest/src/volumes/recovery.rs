//! Handles a server's replies, and their absence: new connections and time-outs.

use std::{
    io,
    time::{Duration, Instant},
};

use fp_guest::volume::{Operation, Reply, frame, port::Route};
use prost::Message as _;

use super::{process, volume::Volume};

/// Calls fail once the server has answered nothing for this long.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a server that is connected, and may only be slow.
const CONNECTED_TIMEOUT: Duration = Duration::from_secs(600);
/// Calls that begin after that wait for this long.
const LATER_TIMEOUT: Duration = Duration::from_secs(5);
/// A refusal counts once it has lasted this long, because a node's state can lag behind.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Handles the next bytes of a route. An error ends the session.
pub fn receive(volume: &mut Volume, route: Route, bytes: &[u8]) -> io::Result<()> {
    if !volume.connection.uses(route) {
        return Ok(());
    }

    let mut partial = std::mem::take(&mut volume.connection.partial);
    if partial.is_empty() {
        partial = handle_frames(volume, bytes)?.to_vec();
    } else {
        partial.extend_from_slice(bytes);
        let used = partial.len() - handle_frames(volume, &partial)?.len();
        partial.drain(..used);
    }
    volume.connection.partial = partial;
    Ok(())
}

/// Returns the bytes behind the last whole frame.
fn handle_frames<'a>(volume: &mut Volume, mut bytes: &'a [u8]) -> io::Result<&'a [u8]> {
    while let Some((header, rest)) = bytes.split_first_chunk() {
        let (message_bytes, data_bytes) = frame::lengths(header)?;
        let Some((body, rest)) = rest.split_at_checked(message_bytes + data_bytes) else {
            break;
        };

        let (message, data) = body.split_at(message_bytes);
        handle_reply(volume, Reply::decode(message)?, data)?;
        bytes = rest;
    }
    Ok(bytes)
}

fn handle_reply(volume: &mut Volume, mut reply: Reply, data: &[u8]) -> io::Result<()> {
    if reply.id == 0 {
        handle_welcome(volume, &reply);
        return Ok(());
    }

    // Continuations take attributes for a success.
    if reply.errno != 0 {
        reply.attributes = None;
    }
    let then = volume.connection.complete(reply.id)?;
    for attributes in reply.attributes.iter().chain(&reply.folder) {
        volume.nodes.confirm(attributes);
    }
    if let Some(then) = then {
        then(volume, reply, data);
    }
    Ok(())
}

fn handle_welcome(volume: &mut Volume, reply: &Reply) {
    // The server then ends the connection, and the next one tries again.
    if reply.errno != 0 {
        return;
    }

    if !volume.connection.open(reply.epoch) {
        volume.nodes.lose_unsynced();
        volume.lose_locks();
    }
    for file in volume.nodes.open_files() {
        volume.tell(file, Operation::Open(()));
    }
}

/// Fails the calls that have waited for too long, and those of killed programs.
pub fn fail_overdue(volume: &mut Volume, has_host: bool) {
    let silence = volume.connection.silence();
    if silence < CHECK_INTERVAL || volume.checked_at.elapsed() < CHECK_INTERVAL {
        return;
    }
    volume.checked_at = Instant::now();

    let timeout = if has_host && volume.connection.is_open() {
        CONNECTED_TIMEOUT
    } else {
        TIMEOUT
    };
    if volume.connection.refusal() > REFUSAL_TIMEOUT {
        volume.abandon(libc::EACCES, |call| call.since.elapsed() > CHECK_INTERVAL);
        volume.connection.drop_unlocks();
    } else if silence > timeout {
        volume.abandon(libc::EIO, |call| call.since.elapsed() > LATER_TIMEOUT);
    }
    // Programs do not expect other signals to interrupt I/O on a file.
    volume.abandon(libc::EINTR, |call| {
        !call.origin.is_buffered && process::is_killed(call.origin.thread)
    });
}
