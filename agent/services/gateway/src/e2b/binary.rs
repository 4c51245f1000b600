//! Translates between the binary protobuf of a client and the JSON of a guest, as `proto/sandbox.proto` describes them.

use std::sync::LazyLock;

use bytes::Bytes;
use hyper::HeaderMap;
use prost::Message as _;
use prost_reflect::{
    DescriptorError, DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor,
};
use serde_json::Value;
use tonic::Status;

use crate::{
    body::{invalid, media_type},
    connect::wire,
};

/// Maximum number of values in an answer: twice as many as the longest list of files has. A decoded value takes much
/// more memory than its JSON, which a guest could exploit.
const MAX_VALUES: usize = 500_000;

static DESCRIPTORS: LazyLock<Result<DescriptorPool, DescriptorError>> =
    LazyLock::new(|| DescriptorPool::decode(proto::SANDBOX_DESCRIPTOR_SET));

/// The binary encoding of one method's messages.
pub struct Binary(MethodDescriptor);

impl Binary {
    /// Returns `None` if the request's content type is not binary protobuf.
    pub fn of(headers: &HeaderMap, method: &str) -> Result<Option<Self>, Status> {
        let kind = media_type(headers);
        if ![wire::BINARY, wire::BINARY_STREAM].contains(&kind.as_str()) {
            return Ok(None);
        }

        let pool = DESCRIPTORS
            .as_ref()
            .map_err(|error| Status::internal(error.to_string()))?;
        let found = pool.services().find_map(|service| {
            service
                .methods()
                .find(|descriptor| descriptor.name() == method)
        });
        let found = found.ok_or_else(|| Status::internal(format!("{method} has no descriptor")))?;
        Ok(Some(Self(found)))
    }

    /// Reads a message of the client.
    pub fn decode(&self, bytes: Bytes) -> Result<Value, Status> {
        let message = DynamicMessage::decode(self.0.input(), bytes).map_err(invalid)?;
        serde_json::to_value(message).map_err(invalid)
    }

    /// Encodes an answer of the guest. Fields that only a newer agent knows are left out.
    pub fn encode(&self, json: &[u8]) -> Result<Bytes, Status> {
        if json.iter().filter(|byte| **byte == b',').count() > MAX_VALUES {
            return Err(Status::resource_exhausted(
                "the answer is too large for binary protobuf: use JSON",
            ));
        }
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut json = serde_json::Deserializer::from_slice(json);
        DynamicMessage::deserialize_with_options(self.0.output(), &mut json, &options)
            .map(|message| message.encode_to_vec().into())
            .map_err(|error| Status::internal(format!("the guest's answer is invalid: {error}")))
    }
}
