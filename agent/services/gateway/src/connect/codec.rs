//! Encodes messages whose type is known only by its descriptor.

use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::Value;
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::body::{invalid, json_text};

/// How a client writes messages.
#[derive(Debug, Clone, Copy)]
pub enum Encoding {
    Json,
    Binary,
}

impl Encoding {
    /// Unknown fields of JSON are refused: they are mostly misspelled options.
    pub fn decode(self, kind: &MessageDescriptor, bytes: Bytes) -> Result<DynamicMessage, Status> {
        match self {
            Self::Binary => DynamicMessage::decode(kind.clone(), bytes).map_err(invalid),
            Self::Json => {
                let text = json_text(&bytes)?;
                if text.contains("\"allow\"")
                    && serde_json::from_str(&text).is_ok_and(|json| allows_nothing(&json))
                {
                    return Err(invalid(
                        "an egress policy with an empty allow list needs a scope; EGRESS_SCOPE_NONE closes everything",
                    ));
                }
                let mut json = serde_json::Deserializer::from_str(&text);
                let message =
                    DynamicMessage::deserialize(kind.clone(), &mut json).map_err(invalid)?;
                json.end().map(|()| message).map_err(invalid)
            }
        }
    }

    /// JSON is one line, with its line break.
    pub fn encode(self, message: &DynamicMessage) -> Result<Bytes, Status> {
        Ok(match self {
            Self::Binary => message.encode_to_vec().into(),
            Self::Json => (serde_json::to_string(message).map_err(internal)? + "\n").into(),
        })
    }
}

/// True if a request has a policy with `"allow": []` and no scope. The message would look as if it had no allow list.
fn allows_nothing(json: &Value) -> bool {
    json.as_object().is_some_and(|fields| {
        let is_empty = json["allow"].as_array().is_some_and(Vec::is_empty);
        is_empty && json["scope"].is_null() || fields.values().any(allows_nothing)
    })
}

/// The gRPC codec of a call whose answers have this type.
#[derive(Clone)]
pub struct Dynamic(pub MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(
        &mut self,
        message: DynamicMessage,
        buffer: &mut EncodeBuf<'_>,
    ) -> Result<(), Status> {
        message.encode(buffer).map_err(internal)
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        DynamicMessage::decode(self.0.clone(), buffer)
            .map(Some)
            .map_err(internal)
    }
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}
