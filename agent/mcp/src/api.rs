//! Calls the gateway's JSON API.

use std::time::Duration;

use rmcp::model::{ContentBlock, IntoContents};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use ulid::Ulid;

/// Time limit for connecting to the gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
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
    /// An agent is too old for the call, with this explanation.
    #[error("{0}")]
    Unimplemented(String),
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

/// A gateway and a key for it.
#[derive(Clone)]
pub(crate) struct Api {
    http: reqwest::Client,
    url: String,
    key: String,
    /// The deadline of each call. By default, the agent chooses one.
    seconds: Option<u32>,
}

impl Api {
    pub fn new(url: &str, key: &str) -> Result<Self, Error> {
        let _selected_earlier = rustls::crypto::ring::default_provider().install_default();
        Ok(Self {
            http: reqwest::Client::builder()
                .connect_timeout(CONNECT_TIMEOUT)
                .build()?,
            url: url.trim().trim_end_matches('/').to_owned(),
            key: key.trim().to_owned(),
            seconds: None,
        })
    }

    /// The same gateway, for calls that may take this long.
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
            request["requestId"] = Ulid::new().to_string().into();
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
                // An agent answers when 95 % of the time is over, or earlier if it ends.
                Err(Error::TimedOut(_)) if left > seconds / 10 => {}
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
        let lines: Vec<String> = requests.iter().map(Value::to_string).collect();
        let mut request = self
            .http
            .post(format!("{}/forkypig.v1.{method}", self.url))
            .bearer_auth(&self.key);
        if let Some(seconds) = self.seconds {
            request = request.header("connect-timeout-ms", u64::from(seconds) * 1000);
        }
        let mut response = request
            .header("content-type", "application/json")
            .body(lines.join("\n"))
            .send()
            .await?;
        if !response.status().is_success() {
            return Err(refusal(&serde_json::from_slice(&response.bytes().await?)?));
        }

        let mut line = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if line.ends_with(b"\n") {
                    let answer: Value = serde_json::from_slice(&std::mem::take(&mut line))?;
                    if answer["error"].is_object() {
                        return Err(refusal(&answer["error"]));
                    }
                    take(answer);
                }
            }
        }
        Ok(())
    }
}

fn refusal(error: &Value) -> Error {
    let message = error["message"]
        .as_str()
        .map_or_else(|| error.to_string(), str::to_owned);

    match error["code"].as_str() {
        Some("unimplemented") => Error::Unimplemented(message),
        Some("deadline_exceeded") => Error::TimedOut(message),
        Some("unavailable") => Error::Unavailable(message),
        _ => Error::Refused(message),
    }
}
