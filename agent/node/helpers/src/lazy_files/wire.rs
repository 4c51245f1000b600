//! Messages between the agent and the page server: JSON, one message a line, over a Unix socket.

use serde::{Deserialize, Serialize};

/// Messages from the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum ToServer {
    /// Shows a file. The answer is [`ToAgent::Shown`].
    Show {
        /// Name of the file.
        file: String,
        /// Path of the partial file, relative to the data directory.
        part: String,
        /// Size in bytes.
        size: u64,
        /// The group that may read the file; `None` for root only.
        group: Option<u32>,
    },
    /// Bytes have been written to the partial file.
    Here {
        /// Name of the file.
        file: String,
        /// First byte.
        from: u64,
        /// End, exclusive.
        to: u64,
    },
    /// The file is complete.
    Whole {
        /// Name of the file.
        file: String,
    },
    /// The download was given up: reads of missing pages fail.
    GivenUp {
        /// Name of the file.
        file: String,
    },
}

/// Messages from the page server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum ToAgent {
    /// The state of the server, its first message to a new agent.
    Shows {
        /// All unfinished files.
        files: Vec<PartialFile>,
    },
    /// Answers [`ToServer::Show`].
    Shown {
        /// Name of the file.
        file: String,
        /// The reason if the file cannot be shown.
        problem: Option<String>,
    },
    /// A process waits for these bytes.
    Wanted {
        /// Name of the file.
        file: String,
        /// First byte.
        from: u64,
        /// End, exclusive.
        to: u64,
    },
}

/// An unfinished file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PartialFile {
    /// Name of the file.
    pub file: String,
    /// Size in bytes.
    pub size: u64,
    /// Missing ranges, ascending: start, end.
    pub lacking: Vec<(u64, u64)>,
    /// Ranges that processes wait for: start, end.
    pub wanted: Vec<(u64, u64)>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::line;

    #[test]
    fn messages_are_lines_that_later_versions_can_read() {
        let message = ToServer::Here {
            file: "base-1".into(),
            from: 0,
            to: 4096,
        };
        let line = line(&message).unwrap();
        assert_eq!(
            line,
            b"{\"here\":{\"file\":\"base-1\",\"from\":0,\"to\":4096}}\n"
        );
        assert_eq!(serde_json::from_slice::<ToServer>(&line).unwrap(), message);
    }
}
