//! E2B's services for commands and files, which use the Connect protocol with JSON or binary protobuf.

use std::{future::ready, time::Duration};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use guest::sandbox::{Frame, PayloadKind, What};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::{binary::Binary, guest::Call};
use crate::{
    answer::{self, Answer},
    body::{self, Request, invalid},
    caller::Caller,
    connect::wire::{self, Framing, Messages},
    sandbox::Sandbox,
};

/// Interval of the messages that keep a quiet stream open in proxies.
const KEEPALIVE: Duration = Duration::from_secs(25);

/// Events are confirmed this long after the client's connection has taken them. A short command has ended by then.
const CONFIRM_AFTER: Duration = Duration::from_millis(20);

/// What a method sends and receives.
#[derive(Clone, Copy)]
enum CallKind {
    Unary,
    /// A stream of answers, with this message to keep it open.
    Events(&'static str),
    Input,
    InputStream,
}

fn call_kind(service: &str, method: &str) -> Option<CallKind> {
    Some(match (service, method) {
        ("/process.Process", "Start" | "Connect") => {
            CallKind::Events(r#"{"event":{"keepalive":{}}}"#)
        }
        ("/process.Process", "SendInput") => CallKind::Input,
        ("/process.Process", "StreamInput") => CallKind::InputStream,
        ("/filesystem.Filesystem", "WatchDir") => CallKind::Events(r#"{"keepalive":{}}"#),
        ("/process.Process", "List" | "Update" | "SendSignal" | "CloseStdin")
        | (
            "/filesystem.Filesystem",
            "Stat" | "MakeDir" | "Move" | "ListDir" | "Remove" | "CreateWatcher"
            | "GetWatcherEvents" | "RemoveWatcher",
        ) => CallKind::Unary,
        _ => return None,
    })
}

pub async fn answer(
    caller: &Caller,
    sandbox: &Sandbox,
    request: Request,
) -> Result<Answer, Status> {
    let path = request.uri().path().to_owned();
    let (service, method) = path.rsplit_once('/').unwrap_or_default();
    let call_kind = call_kind(service, method)
        .ok_or_else(|| Status::unimplemented(format!("Forky Pig does not support {path}")))?;

    let binary = Binary::of(request.headers(), method)?;
    let (framing, kind) = match (call_kind, &binary) {
        (CallKind::Unary | CallKind::Input, None) => (Framing::Whole, answer::JSON),
        (CallKind::Unary | CallKind::Input, Some(_)) => (Framing::Whole, wire::BINARY),
        (CallKind::Events(_) | CallKind::InputStream, None) => {
            (Framing::Envelopes, wire::JSON_STREAM)
        }
        (CallKind::Events(_) | CallKind::InputStream, Some(_)) => {
            (Framing::Envelopes, wire::BINARY_STREAM)
        }
    };

    let (user, _) = body::basic(request.headers()).unwrap_or_default();
    let rpc = Rpc {
        caller,
        sandbox,
        method,
        call_kind,
        user,
        timeout: wire::timeout(request.headers())?,
    };
    let answers = match framing.read(request) {
        Ok(messages) => rpc.call(messages, binary.as_ref()).await,
        Err(status) => Err(status),
    };

    let encoded = answers.map(|answers| match binary {
        Some(binary) => answers
            .and_then(move |json| ready(binary.encode(&json)))
            .boxed(),
        None => answers,
    });
    Ok(framing.answer(kind, encoded).await)
}

/// A client's call of one method in a sandbox.
struct Rpc<'a> {
    caller: &'a Caller,
    sandbox: &'a Sandbox,
    method: &'a str,
    call_kind: CallKind,
    user: String,
    /// The time limit of a command in milliseconds.
    timeout: Option<u64>,
}

impl Rpc<'_> {
    /// Passes the client's messages to the guest, and returns the answers as JSON.
    async fn call(&self, messages: Messages, binary: Option<&Binary>) -> Result<Messages, Status> {
        let mut requests = messages.and_then(|message| {
            ready(match binary {
                Some(binary) => binary.decode(message),
                None => body::parse::<Value>(&message),
            })
        });
        let first = requests
            .try_next()
            .await?
            .ok_or_else(|| invalid("there is no message"))?;

        let answer = match self.call_kind {
            CallKind::Events(keepalive) => {
                let call = self.open(self.method, &first).await?;
                return Ok(kept_alive(events(call), keepalive));
            }
            CallKind::Unary => self.open(self.method, &first).await?.answer().await,
            CallKind::Input => {
                let mut call = self.open("Input", &first).await?;
                call.upload(stream::iter([input(&first)])).await
            }
            CallKind::InputStream => {
                let mut call = self.open("Input", &first["start"]).await?;
                let data = requests.and_then(|message| ready(input(&message["data"])));
                call.upload(data).await
            }
        };
        Ok(stream::iter([answer]).boxed())
    }

    /// Opens a call in the guest. `variant` names a variant of [`What`].
    async fn open(&self, variant: &str, arguments: &Value) -> Result<Call, Status> {
        let mut what = serde_json::from_value(json!({variant: arguments})).map_err(invalid)?;
        if let What::Start(start) = &mut what {
            start.about = self.sandbox.variables();
            start.timeout = self.timeout;
        }
        Call::open(self.caller, self.sandbox.vm.id, &self.user, what).await
    }
}

/// The data in a message of input. Empty for a message that only keeps the stream open.
fn input(message: &Value) -> Result<Bytes, Status> {
    let text = ["stdin", "pty"]
        .into_iter()
        .find_map(|field| message["input"][field].as_str());
    BASE64_STANDARD
        .decode(text.unwrap_or_default())
        .map(Bytes::from)
        .map_err(invalid)
}

fn events(call: Call) -> Messages {
    let events = Events {
        call,
        count: 0,
        confirm_at: None,
    };
    let events = stream::try_unfold(events, |mut events| async move {
        Ok(events.next().await?.map(|frame| (event(frame), events)))
    });
    events.boxed()
}

/// Tells the guest which events it need not keep for a client that reconnects.
struct Events {
    call: Call,
    count: u64,
    confirm_at: Option<Instant>,
}

impl Events {
    async fn next(&mut self) -> Result<Option<Frame>, Status> {
        let frame = loop {
            let Some(confirm_at) = self.confirm_at else {
                break self.call.next().await;
            };
            tokio::select! {
                biased;
                () = sleep_until(confirm_at) => self.confirm_at = None,
                frame = self.call.next() => break frame,
            }
            self.call.tell(&self.count).await?;
        };

        // Each caller gets a first event of its own.
        self.count += 1;
        if self.count > 1 {
            self.confirm_at
                .get_or_insert_with(|| Instant::now() + CONFIRM_AFTER);
        }
        frame
    }
}

/// Adds `keepalive` to the pauses between events. Never before the first one: the clients require that it is `start`.
fn kept_alive(events: Messages, keepalive: &'static str) -> Messages {
    let first = (events, Duration::MAX);
    let all = stream::unfold(first, move |(mut events, pause)| async move {
        let next = timeout(pause, events.next()).await;
        let event = next.unwrap_or(Some(Ok(keepalive.into())))?;
        Some((event, (events, KEEPALIVE)))
    });
    all.boxed()
}

fn event(Frame(kind, bytes): Frame) -> Bytes {
    let field = match kind {
        PayloadKind::Data => "stdout",
        PayloadKind::Errors => "stderr",
        PayloadKind::Terminal => "pty",
        PayloadKind::Message | PayloadKind::Done | PayloadKind::Failed => return bytes,
    };
    json!({"event": {"data": {field: BASE64_STANDARD.encode(bytes)}}})
        .to_string()
        .into()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_guests_stream_still_begins_with_its_start() {
        let slow = stream::iter(["start", "end"]).then(|event| async move {
            sleep(KEEPALIVE * 3 / 2).await;
            Ok(event.into())
        });
        let sent: Vec<Bytes> = kept_alive(slow.boxed(), "quiet")
            .try_collect()
            .await
            .unwrap();
        assert_eq!(sent, ["start", "quiet", "end"]);
    }
}
