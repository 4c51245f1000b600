//! Streams the output of a VM's serial console: the kept log, and new output.

use std::pin::Pin;

use bytes::Bytes;
use domain::VmId;
use futures::{Stream, StreamExt as _, stream};
use tokio::sync::broadcast;
use tonic::Status;
use vms::vm_name;

use crate::{errors::ApiError, services::guest::access::Guests};

/// Size of the chunks in which the log is sent, bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// A stream of console output.
pub type Chunks = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;

/// Streams the console of a VM on this node: first the log, then with `follow` new output until the VM or the node
/// ends.
pub(crate) fn stream_log(guests: &Guests, vm: VmId, follow: bool) -> Result<Chunks, ApiError> {
    let log = guests.vms.engine().layout.vm(&vm_name(vm)).console_log();
    // Subscribe before the log is read: output in between may come twice, but none is lost.
    let receiver = if follow {
        guests.vms.get(vm).map(|handle| handle.follow_console())
    } else {
        None
    };

    let kept = qemu::console::read_log(&log).map_err(|error| {
        ApiError::Internal(format!("the console's log cannot be read: {error}"))
    })?;
    let kept: Vec<_> = kept
        .chunks(CHUNK_BYTES)
        .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
        .collect();

    let ended = guests.cancel.clone().cancelled_owned();
    let live = stream::unfold(receiver, |receiver| async move {
        let mut receiver = receiver?;
        match receiver.recv().await {
            Ok(chunk) => Some((Ok(Bytes::from(chunk)), Some(receiver))),
            Err(broadcast::error::RecvError::Lagged(missed)) => {
                let note =
                    format!("\n[{missed} pieces of output were skipped: the reader is too slow]\n");
                Some((Ok(Bytes::from(note)), Some(receiver)))
            }
            Err(broadcast::error::RecvError::Closed) => None,
        }
    });
    Ok(stream::iter(kept).chain(live).take_until(ended).boxed())
}
