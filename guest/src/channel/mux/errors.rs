//! Why a stream or a session ended.

use bytes::{BufMut as _, Bytes, BytesMut};

/// Why a stream was aborted or closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// The other side closed the stream.
    #[error("the other side closed it")]
    Closed,
    /// The other side cancelled the stream.
    #[error("the other side cancelled it")]
    Cancelled,
    /// The request could not be started or failed.
    #[error("{0}")]
    Failed(String),
    /// The VM was forked and this is the child. The stream continues in the parent.
    #[error("the VM was forked; the request continues in the parent only")]
    Forked,
    /// The session ended.
    #[error("the connection between the host and the guest's agent ended: {0}")]
    Lost(String),
}

impl Broken {
    /// The longest reason in bytes.
    const MAX_REASON: usize = 1 << 10;

    /// Encodes the reason for a frame.
    pub(super) fn encode(&self) -> Bytes {
        let (code, reason) = match self {
            Self::Closed => (0, ""),
            Self::Cancelled => (1, ""),
            Self::Failed(reason) => (2, reason.as_str()),
            Self::Forked => (3, ""),
            Self::Lost(reason) => (4, reason.as_str()),
        };
        let mut bytes = BytesMut::new();
        bytes.put_u8(code);
        let mut end = reason.len().min(Self::MAX_REASON);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        bytes.put_slice(&reason.as_bytes()[..end]);
        bytes.freeze()
    }

    /// Decodes a reason. Unknown codes count as [`Self::Cancelled`].
    pub(super) fn decode(payload: &[u8]) -> Self {
        let (code, reason) = payload.split_first().unwrap_or((&1, &[]));
        let reason = String::from_utf8_lossy(&reason[..reason.len().min(Self::MAX_REASON)]);
        match code {
            0 => Self::Closed,
            2 => Self::Failed(reason.into_owned()),
            3 => Self::Forked,
            4 => Self::Lost(reason.into_owned()),
            _ => Self::Cancelled,
        }
    }
}

/// The other side violated the protocol. The session cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The data received on a lane exceeds its window.
    #[error("the data exceeds the flow control window")]
    Window,
    #[error("a frame belongs to a stream that was never opened")]
    Stream,
    #[error("a frame is not valid in this state")]
    Sense,
    /// The other side causes answers without reading them.
    #[error("too many answers are waiting to be read")]
    Answers,
}
