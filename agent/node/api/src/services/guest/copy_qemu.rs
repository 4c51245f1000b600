//! Copies files into and out of guests that run only QEMU's guest agent. This works for one file at a time, copies no
//! times into the guest, and cannot resume an interrupted copy. For operations that QEMU's agent lacks, it runs
//! programs in the guest (`test`, `stat`, `mv`).

use std::{fmt::Display, sync::Arc};

use guest::{
    channel::{
        message::{Piece, PieceKind},
        mux::Broken,
    },
    files::{
        CHUNK, Content, Done, Reply, SenderMessage, TreeEnd, Wanted, api,
        check::{self, is_name},
    },
};
use proto::{
    rpc::Answers,
    v1::{
        CopyInRequest, CopyInResponse, CopyInStart, CopyOutRequest, CopyOutResponse, CopyOutStart,
        copy_in_request::Part as In, copy_out_request::Part as Back,
    },
};
use rustix::fs::FileType;
use tonic::Streaming;
use vms::guest::{GuestUnreachable, Qemu, shown};

use super::access::{Answer, Guests};
use crate::calls::cluster_access::Found;

/// Maximum length of a guest program's error message in ours, characters.
const MAX_SHOWN: usize = 300;
/// Exit code of `test` for "false".
const NO: i32 = 1;

/// Copies a file into a VM.
pub(super) fn open_in(
    guests: &Guests,
    found: &Found,
    qemu: Arc<Qemu>,
    start: CopyInStart,
    inputs: Streaming<CopyInRequest>,
) -> Answers<CopyInResponse> {
    super::access::attended(guests, found, |answers| async move {
        let mut inputs = Inputs(inputs);
        let piece = inputs.only_file().await?;
        let target = target(&qemu, &start).await?;
        send_reply(&answers, Reply::Wanted(Wanted::default())).await?;

        // Write to a temporary file next to the target, and rename it when it is complete.
        let part = format!("{target}{}", guest::files::PART_ENDING);
        let placed = async {
            write_file(&qemu, &part, &mut inputs).await?;
            let mode = format!("{:o}", piece.mode);
            run(&qemu, &["chmod", &mode, "--", &part]).await?;
            run(&qemu, &["mv", "-f", "-T", "--", &part, &target]).await
        };
        if let Err(problem) = placed.await {
            // Report the first error, not a failure to clean up.
            let _left = run(&qemu, &["rm", "-f", "--", &part]).await;
            return Err(problem);
        }

        send_reply(&answers, Reply::Done(Done::default())).await
    })
}

async fn write_file(qemu: &Qemu, path: &str, inputs: &mut Inputs) -> Result<(), GuestUnreachable> {
    let file = qemu.open(path, "w").await?;
    loop {
        let content = inputs.content().await?;
        file.write(&content.bytes).await?;
        if content.last {
            break;
        }
    }
    inputs.end().await?;
    file.close().await
}

async fn send_reply(
    answers: &Answer<CopyInResponse>,
    reply: Reply,
) -> Result<(), GuestUnreachable> {
    let part = Some(api::copy_in_reply(reply));
    let sent = answers.send(Ok(CopyInResponse { part })).await;
    sent.map_err(|_| Broken::Cancelled.into())
}

/// Copies a file out of a VM.
pub(super) fn open_out(
    guests: &Guests,
    found: &Found,
    qemu: Arc<Qemu>,
    start: CopyOutStart,
    mut inputs: Streaming<CopyOutRequest>,
) -> Answers<CopyOutResponse> {
    super::access::attended(guests, found, |answers| async move {
        let path = text(&start.path)?;
        let (piece, bytes) = stat(&qemu, &path).await?;
        send_message(&answers, SenderMessage::Piece(piece)).await?;

        let Back::Wanted(reply) = back(&mut inputs).await? else {
            return Err(failed("the client ended the copy too early"));
        };
        if !api::wanted(reply).same {
            send_content(&qemu, &path, bytes, &answers).await?;
        }

        send_message(&answers, SenderMessage::End(TreeEnd::default())).await?;
        match back(&mut inputs).await? {
            Back::Done(_) => Ok(()),
            _ => Err(failed("the client asked for more after the last file")),
        }
    })
}

/// Sends the first `bytes` bytes of a guest's file to the caller.
async fn send_content(
    qemu: &Qemu,
    path: &str,
    bytes: u64,
    answers: &Answer<CopyOutResponse>,
) -> Result<(), GuestUnreachable> {
    let file = qemu.open(path, "r").await?;
    let mut offset = 0;
    loop {
        let left = bytes - offset;
        let chunk = match left.min(CHUNK as u64) as usize {
            0 => Vec::new(),
            length => file.read(length).await?,
        };
        if chunk.is_empty() && left > 0 {
            return Err(failed(format!(
                "{path}: it became shorter while it was read"
            )));
        }

        let last = chunk.len() as u64 == left;
        let content = Content {
            offset,
            last,
            bytes: chunk.into(),
            gone: false,
        };
        offset += content.bytes.len() as u64;
        send_message(answers, SenderMessage::Content(content)).await?;
        if last {
            return file.close().await;
        }
    }
}

async fn send_message(
    answers: &Answer<CopyOutResponse>,
    message: SenderMessage,
) -> Result<(), GuestUnreachable> {
    let part = Some(api::copy_out(message));
    let sent = answers.send(Ok(CopyOutResponse { part })).await;
    sent.map_err(|_| Broken::Cancelled.into())
}

fn failed(why: impl Display) -> GuestUnreachable {
    Broken::Failed(why.to_string()).into()
}

/// Converts a path for QEMU's agent, which needs absolute paths in UTF-8.
fn text(path: &[u8]) -> Result<String, GuestUnreachable> {
    match std::str::from_utf8(path) {
        Ok(path) if path.starts_with('/') => Ok(path.to_owned()),
        Ok(_) => Err(GuestUnreachable::Unable(
            "it needs absolute paths, which begin with /",
        )),
        Err(_) => Err(GuestUnreachable::Unable("it accepts only paths in UTF-8")),
    }
}

/// Runs a program in the guest. Returns its output if it ended with 0, else its exit code and error message.
async fn try_run(
    qemu: &Qemu,
    argv: &[&str],
) -> Result<Result<String, (Option<i32>, String)>, GuestUnreachable> {
    let words: Vec<String> = argv.iter().map(|word| (*word).to_owned()).collect();
    let outcome = qemu.exec(&words, &[], &[]).await?;
    if outcome.code == Some(0) {
        return Ok(Ok(String::from_utf8_lossy(&outcome.out).into_owned()));
    }
    let stderr = shown(String::from_utf8_lossy(&outcome.err).trim(), MAX_SHOWN);
    Ok(Err((outcome.code, stderr)))
}

/// Like [`try_run`], but any exit code other than 0 is an error.
async fn run(qemu: &Qemu, argv: &[&str]) -> Result<String, GuestUnreachable> {
    let outcome = try_run(qemu, argv).await?;
    outcome.map_err(|(_, stderr)| failed(stderr))
}

/// Returns the path of the new file: inside `path` if that is a folder, else `path` itself.
async fn target(qemu: &Qemu, start: &CopyInStart) -> Result<String, GuestUnreachable> {
    let path = text(&start.path)?;
    match try_run(qemu, &["test", "-d", &path]).await? {
        Ok(_) if is_name(&start.name) => {
            let name = std::str::from_utf8(&start.name)
                .map_err(|_| GuestUnreachable::Unable("it accepts only paths in UTF-8"))?;
            Ok(format!("{}/{name}", path.trim_end_matches('/')))
        }
        Ok(_) => Err(failed(format!("{path}: it is a directory"))),
        Err((Some(NO), _)) if !path.ends_with('/') => Ok(path),
        Err((Some(NO), _)) => Err(failed(format!("{path}: there is no such directory"))),
        Err((_, stderr)) => Err(failed(stderr)),
    }
}

/// Returns a file's metadata and its size in bytes.
async fn stat(qemu: &Qemu, path: &str) -> Result<(Piece, u64), GuestUnreachable> {
    // Follows links (`-L`). Prints the mode in hexadecimal, the size and the time in decimal.
    let stdout = run(qemu, &["stat", "-L", "-c", "%f %s %Y", "--", path]).await?;
    let mut numbers = stdout.split_whitespace();
    let mode = numbers
        .next()
        .and_then(|mode| u32::from_str_radix(mode, 16).ok());
    let mut decimals = numbers.map(|number| number.parse::<i64>().ok());
    let bytes = decimals
        .next()
        .flatten()
        .and_then(|bytes| u64::try_from(bytes).ok());
    let seconds = decimals.next().flatten();
    let (Some(mode), Some(bytes), Some(seconds)) = (mode, bytes, seconds) else {
        let stdout = shown(&stdout, MAX_SHOWN);
        return Err(GuestUnreachable::Unsound(format!(
            "its stat printed {stdout:?} for a file"
        )));
    };

    if FileType::from_raw_mode(mode) != FileType::RegularFile {
        return Err(GuestUnreachable::Unable(
            "it copies files one at a time, no directories or devices",
        ));
    }
    let piece = Piece {
        kind: PieceKind::File.into(),
        mode: mode & 0o777,
        modified_ns: seconds.saturating_mul(1_000_000_000),
        bytes: Some(bytes),
        ..Piece::default()
    };
    check::piece(&piece).map_err(|malformed| GuestUnreachable::Unsound(malformed.to_string()))?;
    Ok((piece, bytes))
}

async fn back(inputs: &mut Streaming<CopyOutRequest>) -> Result<Back, GuestUnreachable> {
    loop {
        match inputs.message().await {
            Ok(Some(CopyOutRequest { part: Some(part) })) => return Ok(part),
            // The part is of a kind that only newer clients know.
            Ok(Some(CopyOutRequest { part: None })) => {}
            Ok(None) | Err(_) => return Err(Broken::Cancelled.into()),
        }
    }
}

/// The caller's messages for the one file that it sends.
struct Inputs(Streaming<CopyInRequest>);

impl Inputs {
    async fn next(&mut self) -> Result<SenderMessage, GuestUnreachable> {
        loop {
            let part = match self.0.message().await {
                Ok(Some(CopyInRequest { part: Some(part) })) => part,
                // The part is of a kind that only newer clients know.
                Ok(Some(CopyInRequest { part: None })) => continue,
                Ok(None) | Err(_) => return Err(Broken::Cancelled.into()),
            };
            return Ok(match part {
                In::Piece(piece) => SenderMessage::Piece(api::piece(piece)),
                In::Content(content) => SenderMessage::Content(api::content(content)),
                In::End(end) => SenderMessage::End(api::end(end)),
                In::Failed(why) => return Err(failed(why)),
                In::Start(_) => return Err(failed("a call can start only one copy")),
            });
        }
    }

    async fn only_file(&mut self) -> Result<Piece, GuestUnreachable> {
        let SenderMessage::Piece(piece) = self.next().await? else {
            return Err(failed("the first part must describe a file"));
        };
        match check::piece(&piece).map_err(failed)? {
            PieceKind::File if piece.path.is_empty() => Ok(piece),
            _ => Err(GuestUnreachable::Unable(
                "it copies files one at a time, no directories or devices",
            )),
        }
    }

    /// Returns the next chunk of the file.
    async fn content(&mut self) -> Result<Content, GuestUnreachable> {
        let SenderMessage::Content(content) = self.next().await? else {
            return Err(failed("the file's content is incomplete"));
        };
        check::content(&content).map_err(failed)?;
        if content.gone {
            return Err(failed("the file was deleted before it was read"));
        }
        Ok(content)
    }

    async fn end(&mut self) -> Result<(), GuestUnreachable> {
        match self.next().await? {
            SenderMessage::End(_) => Ok(()),
            _ => Err(GuestUnreachable::Unable(
                "it copies files one at a time, no directories or devices",
            )),
        }
    }
}
