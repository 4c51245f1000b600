//! Runs programs in guests that have only QEMU's guest agent.

use std::sync::Arc;

use bytes::Bytes;
use guest::channel::mux::Broken;
use proto::{
    rpc::Answers,
    v1::{
        ExecEnd, ExecRequest, ExecResponse, ExecStart, exec_end, exec_request::Part as In,
        exec_response::Part as Out,
    },
};
use tokio::time::{Duration, Instant, timeout};
use tonic::Streaming;
use vms::{
    guest as agents,
    guest::{GuestUnreachable, ProgramOutcome, Qemu},
};

use super::access::Guests;
use crate::calls::cluster_access::Found;

/// Maximum size of the output in one answer, bytes.
const PIECE: usize = 64 << 10;

/// Runs a program through QEMU's agent. The program starts when all its input is there, and its output arrives when it
/// has ended.
pub(super) fn open(
    guests: &Guests,
    found: &Found,
    qemu: Arc<Qemu>,
    start: ExecStart,
    inputs: Streaming<ExecRequest>,
) -> Answers<ExecResponse> {
    super::access::attended(guests, found, |answers| async move {
        let (outcome, took_us) = run(&qemu, &start, inputs).await?;
        for part in parts(&outcome, took_us) {
            let answer = ExecResponse { part: Some(part) };
            if answers.send(Ok(answer)).await.is_err() {
                break;
            }
        }
        Ok(())
    })
}

/// Converts a program's output and end to answers.
fn parts(outcome: &ProgramOutcome, took_us: u64) -> Vec<Out> {
    let how = match (outcome.code, outcome.signal) {
        (None, Some(signal)) => exec_end::How::Signal(signal),
        (code, _) => exec_end::How::Code(code.unwrap_or_default()),
    };
    let mut parts = pieces(&outcome.out, Out::Output);
    parts.extend(pieces(&outcome.err, Out::Errors));
    parts.push(Out::End(ExecEnd {
        output_incomplete: false,
        refused: Vec::new(),
        took_us,
        how: Some(how),
    }));
    parts
}

fn pieces(output: &[u8], part: fn(Bytes) -> Out) -> Vec<Out> {
    output
        .chunks(PIECE)
        .map(Bytes::copy_from_slice)
        .map(part)
        .collect()
}

fn words(texts: &[Bytes]) -> Result<Vec<String>, GuestUnreachable> {
    let words: Result<_, _> = texts
        .iter()
        .map(|text| String::from_utf8(text.to_vec()))
        .collect();
    words.map_err(|_| GuestUnreachable::Unable("it accepts only arguments and variables in UTF-8"))
}

async fn run(
    qemu: &Qemu,
    start: &ExecStart,
    mut inputs: Streaming<ExecRequest>,
) -> Result<(ProgramOutcome, u64), GuestUnreachable> {
    if start.terminal.is_some() {
        return Err(GuestUnreachable::Unable("it has no terminals"));
    }
    if !start.cwd.is_empty() || !matches!(start.user.as_str(), "" | "root" | "0") {
        return Err(GuestUnreachable::Unable(
            "it runs programs only as root and in its own directory",
        ));
    }

    let argv = words(&start.argv)?;
    let env = words(&start.env)?;
    let input = if start.input {
        whole_input(&mut inputs).await?
    } else {
        Vec::new()
    };

    let begun = Instant::now();
    let running = qemu.exec(&argv, &env, &input);
    let outcome = match start.timeout_ms {
        0 => running.await?,
        ms => match timeout(Duration::from_millis(ms), running).await {
            Ok(outcome) => outcome?,
            Err(_) => {
                return Err(GuestUnreachable::Unable(
                    "the time limit has passed, but it cannot end the program, which continues to run",
                ));
            }
        },
    };
    Ok((outcome, begun.elapsed().as_micros() as u64))
}

/// Reads all the input that the caller sends for a program.
async fn whole_input(inputs: &mut Streaming<ExecRequest>) -> Result<Vec<u8>, GuestUnreachable> {
    let mut input = Vec::new();
    loop {
        let next = inputs.message().await;
        let next = next.map_err(|_| GuestUnreachable::Broken(Broken::Cancelled))?;
        match next.map(|next| next.part) {
            Some(Some(In::Input(bytes))) => input.extend_from_slice(&bytes),
            Some(Some(In::InputEnd(_))) | None => return Ok(input),
            Some(_) => {}
        }
        if input.len() > agents::MAX_INPUT {
            return Err(GuestUnreachable::Unable(
                "it passes at most 1 MiB of input to a program",
            ));
        }
    }
}
