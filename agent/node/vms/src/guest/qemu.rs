//! QEMU's guest agent, for images without our own agent. The agent runs programs and reports their end, reads and
//! writes files, and sets the clock. Each message is one line of JSON, and the agent handles one question at a time.
//! See `interop/qemu-ga-ref` in QEMU's documentation.
//!
//! [`Qemu`] puts questions into a queue. One task for each VM (`contact`) asks them.

mod clock;
mod contact;
mod wire;

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout},
};

pub(super) use self::contact::speak;
use super::{GuestUnreachable, no_answer};

/// Maximum input for a program, in bytes.
pub const MAX_INPUT: usize = 1 << 20;
/// Interval between two checks whether a program has ended. Grows by half each time.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
/// Maximum of that interval.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// Time limit for a question including its wait in the queue, which stands still while the agent is silent.
const QUEUED_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of displayed text from the agent, in characters.
const MAX_SHOWN: usize = 300;

/// An agent that answers.
#[derive(Debug)]
pub struct Qemu {
    /// The incarnation of the VM.
    pub incarnation: String,
    /// Time of the first answer.
    pub since: Instant,
    /// The agent's version.
    pub version: String,
    /// Steps that failed at the start of the contact.
    pub failed: Vec<String>,
    asked: mpsc::Sender<QueuedCall>,
}

/// An entry in the queue.
#[derive(Debug)]
enum QueuedCall {
    Question(Question),
    /// Set the clock.
    Clock,
}

/// A question to the agent, with the channel for the answer if a caller waits for it.
#[derive(Debug)]
struct Question {
    command: &'static str,
    arguments: Value,
    answer: Option<oneshot::Sender<Result<Value, GuestUnreachable>>>,
}

impl Question {
    fn is_abandoned(&self) -> bool {
        self.answer.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    fn reply(self, result: Result<Value, GuestUnreachable>) {
        if let Some(answer) = self.answer {
            // The caller may have stopped waiting.
            let _gone = answer.send(result);
        }
    }
}

/// The result of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramOutcome {
    /// Exit code, if the program has exited.
    pub code: Option<i32>,
    /// The signal that ended the program.
    pub signal: Option<i32>,
    /// Standard output.
    pub out: Vec<u8>,
    /// Standard error.
    pub err: Vec<u8>,
}

impl Qemu {
    /// Queues a command, and waits for the result.
    async fn ask(
        &self,
        command: &'static str,
        arguments: Value,
    ) -> Result<Value, GuestUnreachable> {
        let (answer, answered) = oneshot::channel();
        let question = Question {
            command,
            arguments,
            answer: Some(answer),
        };

        let asking = async {
            self.asked.send(QueuedCall::Question(question)).await.ok()?;
            answered.await.ok()
        };
        match timeout(QUEUED_TIMEOUT, asking).await {
            Ok(answer) => answer.ok_or(GuestUnreachable::Silent)?,
            Err(_) => Err(no_answer(QUEUED_TIMEOUT)),
        }
    }

    /// Queues a command without waiting for the result.
    fn tell(&self, command: &'static str, arguments: Value) {
        let question = Question {
            command,
            arguments,
            answer: None,
        };
        if self.asked.try_send(QueuedCall::Question(question)).is_err() {
            tracing::debug!(command, "too many commands are waiting for a guest's agent");
        }
    }

    /// Queues setting the clock.
    pub fn send_time(&self) {
        if self.asked.try_send(QueuedCall::Clock).is_err() {
            tracing::debug!(
                "too many commands are waiting for a guest's agent; its clock is not set"
            );
        }
    }

    /// Runs a program with `input`, and waits for its end. If the caller stops waiting, the program continues: the
    /// agent cannot end it.
    pub async fn exec(
        &self,
        argv: &[String],
        env: &[String],
        input: &[u8],
    ) -> Result<ProgramOutcome, GuestUnreachable> {
        let (path, arguments) = argv
            .split_first()
            .ok_or(GuestUnreachable::Unable("there is no command"))?;
        let started = self
            .ask(
                "guest-exec",
                json!({
                    "path": path,
                    "arg": arguments,
                    "env": env,
                    "input-data": STANDARD.encode(input),
                    "capture-output": true,
                }),
            )
            .await?;

        let pid = &started["pid"];
        let mut pause = FIRST_PAUSE;
        loop {
            let status = self.ask("guest-exec-status", json!({ "pid": pid })).await?;
            if status["exited"] == true {
                return ran(&status);
            }
            sleep(pause).await;
            pause = (pause * 3 / 2).min(MAX_PAUSE);
        }
    }
}

/// An open file in a guest. Dropping it closes the file without checking for errors.
#[derive(Debug)]
pub struct OpenFile<'a> {
    qemu: &'a Qemu,
    /// The agent's handle of the file; null once closed.
    handle: Value,
}

impl Qemu {
    /// Opens a file as fopen(3) does. `mode` is for example "r" or "w".
    pub async fn open(&self, path: &str, mode: &str) -> Result<OpenFile<'_>, GuestUnreachable> {
        let open = json!({ "path": path, "mode": mode });
        let handle = self.ask("guest-file-open", open).await?;
        Ok(OpenFile { qemu: self, handle })
    }
}

impl OpenFile<'_> {
    /// Reads the next bytes, at most `most`. Returns no bytes at the end of the file.
    pub async fn read(&self, most: usize) -> Result<Vec<u8>, GuestUnreachable> {
        let read = json!({ "handle": self.handle, "count": most });
        let answer = self.qemu.ask("guest-file-read", read).await?;
        let bytes = decoded(&answer, "buf-b64")?;
        if bytes.len() > most || (bytes.is_empty() && answer["eof"] != true) {
            return Err(GuestUnreachable::Unsound(
                "it read more of a file than it was asked for, or nothing".to_owned(),
            ));
        }
        Ok(bytes)
    }

    /// Writes `bytes` at the current position.
    pub async fn write(&self, mut bytes: &[u8]) -> Result<(), GuestUnreachable> {
        while !bytes.is_empty() {
            let write = json!({ "handle": self.handle, "buf-b64": STANDARD.encode(bytes) });
            let answer = self.qemu.ask("guest-file-write", write).await?;
            let count = answer["count"]
                .as_u64()
                .and_then(|count| usize::try_from(count).ok());
            bytes = match count.and_then(|count| bytes.get(count..)) {
                Some(rest) if rest.len() < bytes.len() => rest,
                _ => {
                    return Err(GuestUnreachable::Unsound(
                        "it reported a wrong number of written bytes".to_owned(),
                    ));
                }
            };
        }
        Ok(())
    }

    /// Closes the file. All written data is then in the file.
    pub async fn close(mut self) -> Result<(), GuestUnreachable> {
        let close = json!({ "handle": self.handle.take() });
        self.qemu.ask("guest-file-close", close).await.map(drop)
    }
}

impl Drop for OpenFile<'_> {
    fn drop(&mut self) {
        if !self.handle.is_null() {
            let close = json!({ "handle": self.handle.take() });
            self.qemu.tell("guest-file-close", close);
        }
    }
}

/// Decodes a field with base64.
fn decoded(answer: &Value, field: &str) -> Result<Vec<u8>, GuestUnreachable> {
    let text = answer[field].as_str().unwrap_or_default();
    STANDARD
        .decode(text)
        .map_err(|_| GuestUnreachable::Unsound(format!("{field} is not base64")))
}

fn number(answer: &Value, field: &str) -> Option<i32> {
    i32::try_from(answer[field].as_i64()?).ok()
}

/// Reads the result of a program that has ended.
fn ran(status: &Value) -> Result<ProgramOutcome, GuestUnreachable> {
    if status["out-truncated"] == true || status["err-truncated"] == true {
        return Err(GuestUnreachable::Unable(
            "it keeps no more than 16 MiB of a program's output",
        ));
    }
    Ok(ProgramOutcome {
        code: number(status, "exitcode"),
        signal: number(status, "signal"),
        out: decoded(status, "out-data")?,
        err: decoded(status, "err-data")?,
    })
}

#[cfg(test)]
mod tests;
