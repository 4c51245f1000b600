//! The two ends of the channel, and the limits for their streams.

/// The lane for messages.
pub const MESSAGES: u8 = 3;
/// Number of lanes of a stream.
pub const LANES: usize = 4;
/// The window of a byte lane, in bytes. Only streams opened by the host have byte lanes.
pub const WINDOW: u32 = 256 << 10;
/// The window of the message lane, in bytes.
pub const MESSAGE_WINDOW: u32 = 64 << 10;
/// Maximum number of open streams that the host opened.
pub const HOST_STREAMS: usize = 768;
/// Maximum number of open streams that the guest opened.
pub const GUEST_STREAMS: usize = 32;

/// The two ends of the channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The host. Its streams have odd numbers.
    Host,
    /// The guest. Its streams have even numbers.
    Guest,
}

impl Side {
    /// Returns the side that opened a stream.
    pub(super) fn of_stream(id: u32) -> Self {
        if id % 2 == 1 { Self::Host } else { Self::Guest }
    }

    /// Returns the initial windows of the streams that this side opens, in bytes for each lane.
    pub(super) fn windows(self) -> [u32; LANES] {
        match self {
            Self::Host => [WINDOW, WINDOW, WINDOW, MESSAGE_WINDOW],
            Self::Guest => [0, 0, 0, MESSAGE_WINDOW],
        }
    }

    /// Returns how many streams that this side opened may be open.
    pub(super) fn max_streams(self) -> usize {
        match self {
            Self::Host => HOST_STREAMS,
            Self::Guest => GUEST_STREAMS,
        }
    }
}
