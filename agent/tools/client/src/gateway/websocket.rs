//! A WebSocket as a stream of bytes, for both of its ends. Each binary message has the next bytes.

use std::{future::ready, io};

use bytes::Bytes;
use futures::{SinkExt as _, TryStreamExt as _};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        protocol::{Role, WebSocketConfig},
    },
};
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

use super::dial::Stream;

/// The gateway's path for a WebSocket with HTTP/2 inside.
pub const PATH: &str = "/grpc";
/// The subprotocol of all WebSockets of the API.
pub const PROTOCOL: &str = "forkypig.v1";

/// Limit for a message, bytes: the most that the flow control of HTTP/2 lets a client send at once, and its frames.
const MAX_MESSAGE: usize = 17 << 20;
/// The library clears this many bytes before each read.
const READ_BUFFER: usize = 32 << 10;

pub type ByteStream = Box<dyn Stream>;

/// Takes over a connection whose handshake is complete.
pub async fn bytes(connection: Upgraded, role: Role) -> ByteStream {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER)
        .max_message_size(Some(MAX_MESSAGE))
        .max_frame_size(Some(MAX_MESSAGE));
    let messages =
        WebSocketStream::from_raw_socket(TokioIo::new(connection), role, Some(config)).await;

    let pieces = messages
        .sink_map_err(io::Error::other)
        .with(|bytes: Bytes| ready(io::Result::Ok(Message::Binary(bytes))))
        .map_err(io::Error::other)
        .try_filter(|message| ready(message.is_binary()))
        .map_ok(Message::into_data);
    Box::new(SinkWriter::new(StreamReader::new(CopyToBytes::new(pieces))))
}
