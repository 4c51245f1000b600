//! Messages between the agent and the switch: JSON, one message a line, over a Unix socket. The agent waits for the
//! answer before it sends the next message. A `Plug` message carries the member's socket, after the file of its rate if it
//! has one.

use serde::{Deserialize, Serialize};

/// Maximum length of a message, in bytes.
pub const LONGEST: usize = 4096;

/// Messages from the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum ToSwitch {
    /// Connects a member through the attached socket. Replaces an earlier connection.
    Plug {
        /// Id of the group.
        segment: String,
        /// The member's number in the group.
        number: u8,
        /// True if the file of the member's network rate is attached (`os::rate::Bandwidth::share`).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_rate: bool,
    },
}

/// Answers from the switch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum ToAgent {
    /// Result of a message.
    Done {
        /// The reason for a failure; `None` after success.
        problem: Option<String>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::line;

    #[test]
    fn messages_are_lines_that_later_versions_can_read() {
        let message = ToSwitch::Plug {
            segment: "01A".into(),
            number: 3,
            has_rate: false,
        };
        let line = line(&message).unwrap();
        assert_eq!(line, b"{\"plug\":{\"segment\":\"01A\",\"number\":3}}\n");
        assert_eq!(serde_json::from_slice::<ToSwitch>(&line).unwrap(), message);
    }
}
