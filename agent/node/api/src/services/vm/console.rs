//! A VM's serial console: streams its output, and writes the caller's input.

use bytes::Bytes;
use domain::VmId;
use futures::{StreamExt as _, stream};
use proto::{
    rpc::Answers,
    v1::{ConsoleRequest, ConsoleResponse},
};
use qemu::console::ConsoleWriter;
use tokio::sync::{broadcast, mpsc};
use tonic::{Status, Streaming};
use vms::VmHandle;

use crate::services::guest::access::Guests;

/// Maximum size of one input message, bytes.
const MAX_INPUT: usize = 64 << 10;

/// Opens the console of a VM on this node. The stream ends when the caller's input ends, when the VM ends, or when the
/// node stops.
pub(crate) fn open(
    guests: &Guests,
    vm: VmId,
    first_input: Bytes,
    inputs: Streaming<ConsoleRequest>,
) -> Result<Answers<ConsoleResponse>, Status> {
    let handle = guests.vms.get(vm).filter(|handle| handle.pid() != 0);
    let handle = handle.ok_or_else(|| {
        Status::failed_precondition(
            "the VM has no running process; start it with `fpagent vm start`",
        )
    })?;
    let printed = handle.follow_console();

    // Carries an error of the input. The channel closes when the input ends.
    let (report, failed) = mpsc::channel(1);
    let ended = guests.cancel.clone();
    let usage = guests.activity.of(vm);
    guests.tasks.spawn(async move {
        let _awake = usage;
        let written = tokio::select! {
            () = ended.cancelled() => return,
            // The caller has dropped the output stream.
            () = report.closed() => return,
            // The VM was deleted or moved away. This task must drop its handle, or the console would stay open.
            () = handle.gone() => return,
            written = write(&handle, first_input, inputs) => written,
        };
        if let Err(status) = written {
            // The caller may have disconnected.
            let _gone = report.send(status).await;
        }
    });

    let opened = stream::once(async { Ok(ConsoleResponse::default()) });
    let outputs = stream::unfold((printed, failed), |(mut printed, mut failed)| async move {
        let item = tokio::select! {
            // The end of the input or of the VM ends the call. Output that is already there is sent first.
            status = failed.recv() => match status {
                Some(status) => Err(status),
                None => Ok(printed.try_recv().ok()?.into()),
            },
            chunk = printed.recv() => Ok(match chunk {
                Ok(chunk) => chunk.into(),
                Err(broadcast::error::RecvError::Lagged(missed)) => {
                    format!("\n[{missed} pieces of output were skipped: the reader is too slow]\n").into()
                }
                Err(broadcast::error::RecvError::Closed) => return None,
            }),
        };
        let item = item.map(|output: Bytes| ConsoleResponse { output });
        Some((item, (printed, failed)))
    });
    Ok(opened
        .chain(outputs)
        .take_until(guests.cancel.clone().cancelled_owned())
        .boxed())
}

/// Writes the caller's input to the console until the input ends.
async fn write(
    handle: &VmHandle,
    first_input: Bytes,
    mut inputs: Streaming<ConsoleRequest>,
) -> Result<(), Status> {
    let mut writer: Option<ConsoleWriter> = None;
    let mut input = first_input;
    loop {
        if input.len() > MAX_INPUT {
            return Err(Status::invalid_argument(
                "an input message is larger than 64 KiB: send smaller ones",
            ));
        }
        if !input.is_empty() {
            let writer = match &mut writer {
                Some(writer) => writer,
                None => writer.insert(handle.take_writer().ok_or_else(|| {
                    Status::failed_precondition("somebody else is writing to this console")
                })?),
            };
            writer.write(&input).await.map_err(|error| {
                Status::failed_precondition(format!("the console accepts no input: {error}"))
            })?;
        }
        match inputs.message().await {
            Ok(Some(next)) => input = next.input,
            // A broken connection counts as a normal end.
            Ok(None) | Err(_) => return Ok(()),
        }
    }
}
