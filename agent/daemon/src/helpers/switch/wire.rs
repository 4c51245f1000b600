//! Messages between the agent and the switch: JSON, one message a line, over a Unix socket. The agent waits for the
//! answer before it sends the next message. A `Plug` message carries the member's socket.

use std::num::NonZeroU64;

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
        /// The member's bytes a second in each direction.
        #[serde(skip_serializing_if = "Option::is_none")]
        rate: Option<NonZeroU64>,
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
        /// False for the switch of an earlier version, which ignores rates.
        #[serde(default)]
        knows_rates: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::helpers::supervisor::line;

    #[test]
    fn messages_are_lines_that_later_versions_can_read() {
        let message = ToSwitch::Plug {
            segment: "01A".into(),
            number: 3,
            rate: None,
        };
        let line = line(&message).unwrap();
        assert_eq!(line, b"{\"plug\":{\"segment\":\"01A\",\"number\":3}}\n");
        assert_eq!(serde_json::from_slice::<ToSwitch>(&line).unwrap(), message);
    }
}
