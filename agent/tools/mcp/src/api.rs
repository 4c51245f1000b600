//! Calls the JSON API, and repeats calls where that is safe.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{TryStreamExt as _, stream::BoxStream};
use rmcp::model::{ContentBlock, IntoContents};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use ulid::Ulid;

/// The deadline that agents give a call without one.
const DEFAULT_SECONDS: u32 = 60;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Methods that a request id makes safe to repeat.
const CHANGES: [&str; 10] = [
    "CreateSnapshot",
    "CreateVm",
    "CreateVolume",
    "DeleteSnapshot",
    "DeleteVm",
    "DeleteVolume",
    "Fork",
    "ResetVm",
    "SetEgress",
    "Undo",
];
/// Methods that are safe to repeat as they are.
const REPEATABLE: [&str; 6] = [
    "GetHistory",
    "PullImage",
    "ReadConnections",
    "Screenshot",
    "SetCheckpoints",
    "WaitVm",
];

/// Why a call or the session failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The gateway cannot be reached.
    #[error("cannot reach the gateway")]
    Unreachable(#[from] reqwest::Error),
    #[error("the answer is not from a gateway of Forky Pig")]
    Garbled(#[from] serde_json::Error),
    /// The cluster cannot answer at present, with this explanation.
    #[error("{0}")]
    Unavailable(String),
    /// The deadline has passed, with this explanation.
    #[error("{0}")]
    TimedOut(String),
    /// The gateway or the guest refused, with this explanation.
    #[error("{0}")]
    Refused(String),
    /// The session with the assistant failed.
    #[error("the MCP session failed")]
    Session(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl IntoContents for Error {
    fn into_contents(self) -> Vec<ContentBlock> {
        self.to_string().into_contents()
    }
}

/// The answers of a call, each a JSON object. That of a failure has the field `error`.
pub type Answers = BoxStream<'static, Result<Bytes, Error>>;

/// The way to the API, with the rights of one key.
pub trait Transport: Send + Sync + 'static {
    /// Sends JSON `requests` to a path such as `/forkypig.v1.VmService/Fork`. Dropping the answers cancels the call.
    fn call(&self, path: String, requests: Vec<String>, timeout_ms: Option<u64>) -> Answers;
}

#[derive(Clone)]
pub(crate) struct Api {
    transport: Arc<dyn Transport>,
    /// The deadline of each call. By default, the agent chooses one.
    seconds: Option<u32>,
}

impl Api {
    pub fn new(transport: impl Transport) -> Self {
        Self {
            transport: Arc::new(transport),
            seconds: None,
        }
    }

    /// The same API, for calls that may take this long.
    pub fn within(&self, seconds: u32) -> Self {
        Self {
            seconds: Some(seconds),
            ..self.clone()
        }
    }

    /// Makes a call with one answer. `method` is `SERVICE/METHOD`. Where that is safe, the call is repeated through
    /// restarts and elections until its deadline.
    pub async fn call(&self, method: &str, mut request: Value) -> Result<Value, Error> {
        let name = method.split_once('/').map_or(method, |(_, name)| name);
        if CHANGES.contains(&name) {
            request["requestId"] = Ulid::generate().to_string().into();
        } else if !REPEATABLE.contains(&name) {
            return self.attempt(method, request).await;
        }

        let seconds = self.seconds.unwrap_or(DEFAULT_SECONDS);
        let end = Instant::now() + Duration::from_secs(seconds.into());
        let mut left = seconds;
        loop {
            let outcome = self.within(left).attempt(method, request.clone()).await;
            left = end
                .saturating_duration_since(Instant::now() + RETRY_PAUSE)
                .as_secs() as u32;
            match outcome {
                Err(Error::Unreachable(_) | Error::Unavailable(_)) if left > 0 => {}
                outcome => return outcome,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn attempt(&self, method: &str, request: Value) -> Result<Value, Error> {
        let mut last = Value::Null;
        self.stream(method, &[request], &mut |answer| last = answer)
            .await?;
        Ok(last)
    }

    /// Sends all requests, and passes each answer to `take`.
    pub async fn stream(
        &self,
        method: &str,
        requests: &[Value],
        take: &mut (dyn FnMut(Value) + Send),
    ) -> Result<(), Error> {
        let mut answers = self.transport.call(
            format!("/forkypig.v1.{method}"),
            requests.iter().map(Value::to_string).collect(),
            self.seconds.map(|seconds| u64::from(seconds) * 1000),
        );
        while let Some(json) = answers.try_next().await? {
            let answer: Value = serde_json::from_slice(&json)?;
            if answer["error"].is_object() {
                return Err(refusal(&answer["error"]));
            }
            take(answer);
        }
        Ok(())
    }
}

pub(crate) fn refusal(error: &Value) -> Error {
    let message = error["message"]
        .as_str()
        .map_or_else(|| error.to_string(), str::to_owned);

    let info = &error["details"][0]["debug"];
    if info["reason"] == "PENDING" && info["metadata"]["cause"] != "deadline" {
        return Error::Unavailable(message);
    }

    match error["code"].as_str() {
        Some("deadline_exceeded") => Error::TimedOut(message),
        Some("unavailable") => Error::Unavailable(message),
        _ => Error::Refused(message),
    }
}
