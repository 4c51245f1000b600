//! Options and values that many commands have.

use std::time::Duration;

use clap::Args;
use ulid::Ulid;

use super::error::ValueError;

/// The option of commands that change the cluster.
#[derive(Debug, Clone, Args)]
pub struct Change {
    /// Id of this request, which makes the command safe to repeat: requests with the same id are
    /// carried out once [default: a new id].
    #[arg(long, value_name = "ID", value_parser = request_id)]
    pub(super) request_id: Option<String>,
}

/// The option of commands that need capacity in the cluster.
#[derive(Debug, Clone, Args)]
pub struct Queue {
    /// Wait this long for capacity if the cluster is full, such as `5m`, but less than an hour. The time is added to
    /// --timeout [default: refuse at once].
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    queue: Option<Duration>,
}

impl Queue {
    /// The time for the API, in milliseconds.
    pub fn millis(&self) -> u64 {
        self.queue.map_or(0, units::millis)
    }
}

impl Change {
    /// Returns the id given by the user, or a new ULID.
    pub fn id(&self) -> String {
        self.request_id
            .clone()
            .unwrap_or_else(|| Ulid::generate().to_string())
    }

    /// Returns the id of request number `index`, when one command sends `count` requests.
    pub fn id_of(&self, index: usize, count: usize) -> String {
        if count == 1 {
            self.id()
        } else {
            format!("{}-{index}", self.id())
        }
    }
}

pub(super) fn timeout(text: &str) -> Result<Duration, ValueError> {
    match units::parse_duration(text)? {
        Duration::ZERO => Err(ValueError::ZeroTime),
        timeout => Ok(timeout),
    }
}

pub(super) fn request_id(text: &str) -> Result<String, ValueError> {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
    // Names with a suffix (`-0`, `-999`) must fit into the 64 characters that the API allows.
    if (1..=58).contains(&text.len()) && is_plain {
        Ok(text.to_owned())
    } else {
        Err(ValueError::RequestId)
    }
}

/// Reads `KEY=VALUE`.
pub(super) fn label(text: &str) -> Result<(String, String), ValueError> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(ValueError::Label(text.to_owned())),
    }
}
