//! Gives any bytes to the gateway's private parsers, for `tests/fuzz`.
//! Each function panics if a property does not hold.

use std::io::Cursor;

use bytes::Bytes;
use futures::TryStreamExt as _;
use guest::sandbox::What;
use hyper::{
    HeaderMap, Request,
    header::{self, HeaderValue},
};

use crate::{
    body,
    connect::wire::{self, Framing},
    e2b::{binary::Binary, create::New, files::byte_range, templates::recipe::Recipe},
    limits,
    ports::Address,
    sandbox,
};

/// Reads the bytes as each header that the gateway interprets.
pub fn header(bytes: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(bytes) else {
        return;
    };
    let mut request = Request::new(());
    for name in ["host", "authorization", "connect-timeout-ms"] {
        request.headers_mut().insert(name, value.clone());
    }

    if let Some(address) = Address::of(&request, "vms.example") {
        assert!(address.port != 0 && !address.vm.contains('.'));
        assert!(!sandbox::is_id(&address.vm) || sandbox::vm_of(&address.vm).is_some());
    }
    if let Some((user, _)) = body::basic(request.headers()) {
        assert!(!user.contains(':'));
    }
    if let Ok(Some(milliseconds)) = wire::timeout(request.headers()) {
        assert!(milliseconds < 10_000_000_000);
    }
    if let Some(range) = value.to_str().ok().and_then(byte_range) {
        let part = range.of(1000);
        assert!(part.offset + part.length <= part.size);
    }
}

/// Reads the bytes as the JSON of a new sandbox, of a recipe, and of a call for a guest.
pub fn json(bytes: &[u8]) {
    if let Ok(settings) = body::parse::<New>(bytes).and_then(|mut new| new.settings()) {
        assert!(settings.timeout_ms > 0);
        assert!(!settings.host_mask.contains(['\r', '\n', '@']));
    }
    if let Ok(request) =
        body::parse::<Recipe>(bytes).and_then(|recipe| recipe.into_request(String::new()))
    {
        assert!(request.steps.iter().all(|step| step.action.is_some()));
    }
    if let Ok(call) = body::parse::<What>(bytes) {
        assert!(serde_json::to_vec(&call).is_ok_and(|sent| body::parse::<What>(&sent).is_ok()));
    }
}

/// Reads the bytes as a client's protobuf, and as a guest's answer that becomes protobuf.
pub fn protobuf(bytes: &[u8]) {
    let headers =
        HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(wire::BINARY))]);
    for method in ["Start", "StreamInput", "ListDir"] {
        let Ok(Some(binary)) = Binary::of(&headers, method) else {
            unreachable!("sandbox.proto has {method}");
        };

        if let Ok(message) = binary.decode(Bytes::copy_from_slice(bytes)) {
            assert!(message.is_object());
        }
        if let Ok(answer) = binary.encode(bytes) {
            assert!(answer.len() <= 2 * bytes.len());
        }
    }
}

/// Splits the bytes into the messages of a stream.
pub async fn stream(bytes: &[u8]) {
    for framing in [Framing::Envelopes, Framing::Lines] {
        let mut messages = framing.split(Box::new(Cursor::new(bytes.to_vec())));
        while let Ok(Some(message)) = messages.try_next().await {
            assert!(message.len() <= limits::MESSAGE);
        }
    }
}
