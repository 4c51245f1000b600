//! The limits of the gateway. docs/internals/gateway.md lists them.

use std::{num::NonZeroU32, time::Duration};

/// Size of a request's line and headers together, bytes.
pub const HEADERS: u32 = 32 << 10;
/// Size of a message or of a JSON body, bytes.
pub const MESSAGE: usize = 4 << 20;
/// Size of the rest of a body that is read only to keep its connection open, bytes.
pub const UNREAD: usize = 1 << 20;
/// Time for a TLS handshake, and for a body that is one message.
pub const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a connection without a complete request is closed. Clients must give up theirs first: E2B's reuse
/// one for 5 min, and Google's load balancers for 10 min.
pub const IDLE: Duration = Duration::from_secs(620);
/// Time after which the kernel checks that the client of a silent connection still exists.
pub const KEEPALIVE: Duration = Duration::from_secs(120);
/// Time after which a connection is closed whose client accepts no data.
pub const STALL: Duration = Duration::from_secs(300);
/// Number of connections, if the limit of open files permits it.
pub const CONNECTIONS: u64 = 20_000;
/// Number of requests at once on an HTTP/2 connection.
pub const STREAMS: u32 = 1_000;
/// Number of requests at once to the ports of one VM: half of the streams that its guest accepts.
pub const PORT_REQUESTS: usize = 128;
/// Requests with unknown credentials from one address in a second.
pub const UNKNOWN_RATE: NonZeroU32 = NonZeroU32::new(50).unwrap();
/// How long a request waits for a leader, for a node, or for the capture of a VM.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts of such a request.
pub const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How long E2B's clients wait for an answer by default, over all their attempts.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a sandbox waits for room, in milliseconds. The rest of the client's time is for its start.
pub const QUEUE_MS: u64 = 45_000;
