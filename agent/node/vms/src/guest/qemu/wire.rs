//! The messages of QEMU's guest agent: sends a question, and reads the answer.

use std::{io, time::Duration};

use ::qemu::port::Connection;
use os::backoff::Backoff;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use ulid::Ulid;

/// Time limit for an answer.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
/// Time limits for the first answer, after which the question is repeated.
const SYNC_TIMEOUTS: Backoff = Backoff::from_millis(200, 5000);
/// Maximum length of an answer in bytes: more than two encoded outputs of a program at the agent's limit.
const MAX_ANSWER: u64 = 48 << 20;
/// The byte before the answer to `guest-sync-delimited`, see the agent's documentation.
pub(super) const DELIMITER: u8 = 0xff;

/// The connection to an agent.
pub(super) type Wire = BufReader<Connection>;

/// Asks until the agent answers the latest question. This discards answers to earlier questions.
pub(super) async fn synchronize(wire: &mut Wire) -> io::Result<()> {
    let mut timeouts = SYNC_TIMEOUTS.start();
    loop {
        let id = (Ulid::generate().0 as u32) >> 1;
        let ask = json!({"execute": "guest-sync-delimited", "arguments": {"id": id}});
        wire.write_all(&[DELIMITER]).await?;
        wire.write_all(format!("{ask}\n").as_bytes()).await?;
        let answered = async {
            loop {
                pass_delimiter(wire).await?;
                let line = line(wire).await?;
                let answer: Value = serde_json::from_slice(&line).unwrap_or_default();
                if answer["return"] == id {
                    return io::Result::Ok(());
                }
            }
        };
        if let Ok(answered) = tokio::time::timeout(timeouts.next_pause(), answered).await {
            return answered;
        }
    }
}

/// Skips input up to and including the next delimiter.
async fn pass_delimiter(wire: &mut Wire) -> io::Result<()> {
    loop {
        let bytes = wire.fill_buf().await?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let found = bytes.iter().position(|byte| *byte == DELIMITER);
        let passed = found.map_or(bytes.len(), |at| at + 1);
        wire.consume(passed);
        if found.is_some() {
            return Ok(());
        }
    }
}

/// Reads one line. The end of the connection is an error.
async fn line(wire: &mut Wire) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    let count = wire.take(MAX_ANSWER).read_until(b'\n', &mut line).await?;
    if count == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if count as u64 == MAX_ANSWER {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "an answer of the guest's agent is too long",
        ));
    }
    Ok(line)
}

/// An error answer of the guest's agent, with its message if it has one. The message is untrusted.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.as_deref().unwrap_or("it gave no reason"))]
pub(super) struct Refusal(Option<String>);

/// Asks a question. The inner result is the answer, or the agent's error message.
pub(super) async fn question(
    wire: &mut Wire,
    command: &str,
    arguments: &Value,
) -> io::Result<Result<Value, Refusal>> {
    let ask = json!({"execute": command, "arguments": arguments});
    wire.write_all(format!("{ask}\n").as_bytes()).await?;
    let line = line(wire).await?;
    let mut answer: Value = serde_json::from_slice(&line)?;
    Ok(match answer.get_mut("return") {
        Some(value) => Ok(value.take()),
        None => Err(Refusal(answer["error"]["desc"].as_str().map(str::to_owned))),
    })
}
