//! Failures of commands: their messages and exit codes.

use std::{fmt::Display, io};

use credentials::{TrustError, connect::ConnectError};
use proto::v1::Reason;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// A command that failed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The kind of failure, which gives the exit code.
    pub kind: FailureKind,
    /// The machine-readable reason from the agent.
    pub reason: Reason,
    /// The problem and, after a semicolon, a hint.
    message: String,
}

/// Kinds of failures. Each has an exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The request was refused or failed: 1.
    Refused,
    /// Wrong usage: 2.
    Usage,
    /// The cluster is not reachable: 3.
    Unreachable,
    /// A time limit was reached: 124.
    TimedOut,
    /// The reader of the output is gone (closed pipe): ends with 0 and no message.
    NoReader,
    /// A guest, or a program in it, ended with this exit code. The command ends with the same code
    /// and no message.
    Guest(u8),
}

impl FailureKind {
    /// Returns the exit code of the command.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::NoReader => 0,
            Self::Refused => 1,
            Self::Usage => 2,
            Self::Unreachable => 3,
            Self::TimedOut => 124,
            Self::Guest(code) => code,
        }
    }

    /// True if no message is printed for this kind.
    pub fn is_silent(self) -> bool {
        matches!(self, Self::NoReader | Self::Guest(_))
    }
}

impl Failure {
    /// Creates a failure from a message and a hint. The hint may be empty.
    pub fn new(kind: FailureKind, message: impl Display, hint: &str) -> Self {
        let message = if hint.is_empty() {
            message.to_string()
        } else {
            format!("{message}; {hint}")
        };
        let reason = Reason::Unspecified;
        Self {
            kind,
            reason,
            message,
        }
    }

    /// Creates a failure for a request that was refused or failed.
    pub fn refused(message: impl Display, hint: &str) -> Self {
        Self::new(FailureKind::Refused, message, hint)
    }

    /// Creates a failure for wrong usage.
    pub fn usage(message: impl Display, hint: &str) -> Self {
        Self::new(FailureKind::Usage, message, hint)
    }

    pub fn with_reason(self, reason: Reason) -> Self {
        Self { reason, ..self }
    }

    /// Appends another sentence to the message.
    pub fn and(mut self, more: &str) -> Self {
        self.message = format!("{}; {more}", self.message);
        self
    }

    /// Returns the message with the hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the line for standard error.
    pub fn line(&self) -> String {
        // Text from the cluster must neither break the line nor control the terminal.
        let text: String = self
            .message
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .collect();
        format!("fpagent: {text}")
    }
}

/// Returns the reason in the details of a status, or `Unspecified` if there is none or it is
/// unknown.
pub fn reason_of(status: &Status) -> Reason {
    status
        .get_details_error_info()
        .and_then(|info| Reason::from_str_name(&format!("REASON_{}", info.reason)))
        .unwrap_or(Reason::Unspecified)
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        if let Some(error) = ConnectError::within(&status) {
            return error.clone().into();
        }

        let mut details = status
            .get_details_error_info()
            .map(|info| info.metadata)
            .unwrap_or_default();
        let kind = match (status.code(), reason_of(&status)) {
            (Code::DeadlineExceeded, Reason::BootTimeout)
            | (Code::Unavailable, Reason::NodeOffline) => FailureKind::Refused,
            (Code::DeadlineExceeded, _) => FailureKind::TimedOut,
            (Code::Unavailable, _) => FailureKind::Unreachable,
            _ => FailureKind::Refused,
        };

        let mut message = match status.message() {
            "" => format!("the agent answered {}", status.code()),
            message => message.to_owned(),
        };
        let field = details.remove("field").unwrap_or_default();
        if !field.is_empty() && !message.contains(&field) {
            message = format!("{field}: {message}");
        }

        let mut hint = details.remove("hint").unwrap_or_default();
        let operation = details.remove("operation").unwrap_or_default();
        if hint.is_empty() {
            hint = default_hint(status.code(), &operation);
        }
        if !operation.is_empty() && !hint.contains(&operation) && !message.contains(&operation) {
            message = format!("{message} (operation {operation})");
        }

        Self {
            reason: reason_of(&status),
            ..Self::new(kind, message, &hint)
        }
    }
}

fn default_hint(code: Code, operation: &str) -> String {
    match code {
        Code::DeadlineExceeded if !operation.is_empty() => {
            format!("`fpagent op show {operation}` tells how it goes on")
        }
        Code::Unavailable => "try again, and see `fpagent status`".to_owned(),
        Code::Unimplemented => {
            "the agent is older than this fpagent: use the cluster's version".to_owned()
        }
        Code::Internal | Code::Unknown => "see the agent's log".to_owned(),
        _ => String::new(),
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        let (kind, hint) = match &error {
            ConnectError::Unreachable { .. } | ConnectError::TimedOut { .. } => (
                FailureKind::Unreachable,
                "check that the agent runs, or name another one with --addr or FPAGENT_ADDR, or use `fpagent login`",
            ),
            ConnectError::Gateway { .. } => (
                FailureKind::Unreachable,
                "check its address, any proxy on the way, and that its agent runs with --http",
            ),
            ConnectError::GatewayRefused { hint, .. } => (FailureKind::Refused, *hint),
            ConnectError::Untrusted { .. } => (
                FailureKind::Refused,
                "this may be another cluster, or the cluster's authority was replaced: check the address, \
                 and create a new certificate (fpagent cert create) or token (fpagent token create)",
            ),
            ConnectError::Refused { .. } => (
                FailureKind::Refused,
                "use a certificate of this cluster with --certs, or a join token that is unused and has not \
                 expired",
            ),
        };
        Self::new(kind, chain(&error), hint)
    }
}

impl From<TrustError> for Failure {
    fn from(error: TrustError) -> Self {
        let (kind, hint) = match &error {
            TrustError::Name(_) | TrustError::Token(_) => (FailureKind::Usage, ""),
            TrustError::OtherCluster { .. }
            | TrustError::OtherNode { .. }
            | TrustError::NotEmpty { .. } => (FailureKind::Refused, "choose another --data-dir"),
            TrustError::NoNode { .. } => (
                FailureKind::Refused,
                "prepare it with `fpagent init` or `fpagent join`",
            ),
            TrustError::Removed { .. } => (
                FailureKind::Refused,
                "save what you need and empty the directory, or choose another --data-dir, and join with a \
                 new token",
            ),
            TrustError::Locked { .. } => (
                FailureKind::Refused,
                "stop the other agent first, or choose another --data-dir",
            ),
            TrustError::File { .. }
            | TrustError::Damaged { .. }
            | TrustError::Certificate(_)
            | TrustError::NoRandomness
            | TrustError::Malformed { .. }
            | TrustError::Tls(_) => (FailureKind::Refused, ""),
        };
        Self::new(kind, chain(&error), hint)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::new(FailureKind::NoReader, error, ""),
            _ => Self::refused(format!("cannot write the output: {error}"), ""),
        }
    }
}

/// Returns an error's text with the texts of all its causes. A text that is already included is not repeated.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use tonic_types::ErrorDetails;

    fn status(code: Code, message: &str, reason: &str, metadata: &[(&str, &str)]) -> Status {
        let metadata: HashMap<String, String> = metadata
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        Status::with_error_details(
            code,
            message,
            ErrorDetails::with_error_info(reason, "forkypig", metadata),
        )
    }

    #[test]
    fn statuses_become_one_line_and_an_exit_code() {
        let cases = [
            (
                status(
                    Code::InvalidArgument,
                    "must not be 0",
                    "INVALID_FIELD",
                    &[("field", "count"), ("hint", "ask for 1 to 1,000")],
                ),
                1,
                "fpagent: count: must not be 0; ask for 1 to 1,000",
            ),
            (
                status(
                    Code::DeadlineExceeded,
                    "not done yet",
                    "PENDING",
                    &[("operation", "01A")],
                ),
                124,
                "fpagent: not done yet; `fpagent op show 01A` tells how it goes on",
            ),
            (
                status(
                    Code::DeadlineExceeded,
                    "the guest did not boot",
                    "BOOT_TIMEOUT",
                    &[],
                ),
                1,
                "fpagent: the guest did not boot",
            ),
            (
                status(Code::Unavailable, "no leader", "NO_QUORUM", &[]),
                3,
                "fpagent: no leader; try again, and see `fpagent status`",
            ),
            (
                status(
                    Code::Unavailable,
                    "host-b is away",
                    "NODE_OFFLINE",
                    &[("hint", "wait")],
                ),
                1,
                "fpagent: host-b is away; wait",
            ),
            (
                status(
                    Code::NotFound,
                    "there is no VM \"a\nb\x1b[2J\"",
                    "NEW_REASON",
                    &[],
                ),
                1,
                "fpagent: there is no VM \"a b [2J\"",
            ),
            (
                Status::permission_denied(""),
                1,
                "fpagent: the agent answered The caller does not have permission to execute the specified \
                 operation",
            ),
        ];
        for (status, code, line) in cases {
            let failure = Failure::from(status);
            assert_eq!(
                (failure.kind.exit_code(), failure.line().as_str()),
                (code, line)
            );
        }
    }

    #[test]
    fn a_closed_pipe_is_no_failure() {
        assert_eq!(
            Failure::from(io::Error::from(io::ErrorKind::BrokenPipe))
                .kind
                .exit_code(),
            0
        );
    }
}
