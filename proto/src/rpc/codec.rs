//! Encodes and decodes the messages of all calls.

use std::pin::Pin;

use prost::bytes::{Buf as _, Bytes};
use tonic::{
    Response, Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use super::Need;

/// Initial size of a call's buffers. Most messages are small, and tonic's 8 KiB miss the allocator's thread cache.
const BUFFER_BYTES: usize = 1 << 10;
/// Encoded messages are passed on when they reach this size. This is tonic's default.
const YIELD_BYTES: usize = 32 << 10;

/// The future response to a call.
pub type Reply<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// A request or response. Unlike those of `prost::Message`, its methods are not generic, so they are compiled once.
pub trait Payload: Send + Sync + 'static {
    fn encode(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;

    fn decode(bytes: Bytes) -> Result<Self, Status>
    where
        Self: Sized;

    /// Adds the fields that are set, and that older agents would ignore.
    fn needs(&self, _found: &mut Vec<Need>) {}

    /// False if [`Self::needs`] never adds any.
    fn may_need() -> bool
    where
        Self: Sized,
    {
        false
    }
}

/// A message to send.
pub struct AnyMessage(pub Box<dyn Payload>);

/// Implements [`Payload`] for a message. gRPC specifies the code `INTERNAL` for malformed messages.
macro_rules! payload {
    ($message:ty $(, $finder:ident)?) => {
        impl $crate::rpc::codec::Payload for $message {
            fn encode(
                &self,
                buffer: &mut tonic::codec::EncodeBuf<'_>,
            ) -> Result<(), tonic::Status> {
                prost::Message::encode(self, buffer).map_err($crate::rpc::codec::internal)
            }

            fn decode(bytes: prost::bytes::Bytes) -> Result<Self, tonic::Status> {
                prost::Message::decode(bytes).map_err($crate::rpc::codec::internal)
            }

            $(
                fn needs(&self, found: &mut Vec<$crate::rpc::Need>) {
                    self.$finder(found);
                }

                fn may_need() -> bool {
                    true
                }
            )?
        }
    };
}
pub(crate) use payload;

pub fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

/// Sends any message, and converts received ones with its function.
pub struct PayloadCodec<T>(pub fn(Bytes) -> Result<T, Status>);

/// Leaves received messages encoded.
pub const UNDECODED: PayloadCodec<Bytes> = PayloadCodec(Ok);

impl<T: Send + 'static> Codec for PayloadCodec<T> {
    type Encode = AnyMessage;
    type Decode = T;
    type Encoder = PayloadEncoder;
    type Decoder = Self;

    fn encoder(&mut self) -> PayloadEncoder {
        PayloadEncoder
    }

    fn decoder(&mut self) -> Self {
        Self(self.0)
    }
}

impl<T> Decoder for PayloadCodec<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        // `DecodeBuf` splits the bytes off without a copy.
        self.0(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}

pub struct PayloadEncoder;

impl Encoder for PayloadEncoder {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.encode(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}
