//! The framing and the errors of the Connect protocol.

use std::{collections::HashMap, future::ready};

use async_compression::tokio::bufread::GzipDecoder;
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use bytes::{Bytes, BytesMut};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use hyper::{HeaderMap, StatusCode};
use prost::Message as _;
use serde::Serialize;
use serde_json::json;
use tokio::io::AsyncRead;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec, LinesCodec};
use tonic::Status;
use tonic_types::{StatusExt as _, pb};

use crate::{
    answer::{self, Answer, meaning},
    body::{self, Request, header, invalid},
    limits,
};

pub const JSON_STREAM: &str = "application/connect+json";
pub const BINARY: &str = "application/proto";
pub const BINARY_STREAM: &str = "application/connect+proto";
pub const LINES: &str = "application/x-ndjson";

/// Bytes before a message in an envelope: flags and length.
const HEADER: usize = 5;
const COMPRESSED: u8 = 1;
const LAST: u8 = 2;

pub type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// How the messages in a body are separated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// There is only one.
    Whole,
    /// By Connect's envelopes.
    Envelopes,
    /// By line breaks. Not part of Connect: this is for `curl` and `jq`.
    Lines,
}

impl Framing {
    pub fn read(self, request: Request) -> Result<Messages, Status> {
        Ok(self.split(body::reader(request)?))
    }

    pub fn split(self, reader: Box<dyn AsyncRead + Send + Unpin>) -> Messages {
        match self {
            Self::Whole => stream::once(body::message(reader)).boxed(),
            Self::Lines => {
                let lines =
                    FramedRead::new(reader, LinesCodec::new_with_max_length(limits::MESSAGE));
                lines
                    .try_filter(|line| ready(!line.trim().is_empty()))
                    .map_ok(Bytes::from)
                    .map_err(invalid)
                    .boxed()
            }
            Self::Envelopes => {
                let mut codec = LengthDelimitedCodec::builder();
                codec
                    .length_field_offset(1)
                    .length_adjustment(HEADER as isize)
                    .num_skip(0)
                    .max_frame_length(limits::MESSAGE);
                codec
                    .new_read(reader)
                    .map_err(invalid)
                    .and_then(unwrap)
                    .boxed()
            }
        }
    }

    /// Builds the answer of a call. `kind` is its content type.
    pub async fn answer(self, kind: &'static str, outcome: Result<Messages, Status>) -> Answer {
        let messages = match (self, outcome) {
            (Self::Whole, Ok(messages)) => {
                return match messages.try_collect::<Vec<_>>().await {
                    Ok(only) => answer::whole(StatusCode::OK, kind, only.concat()),
                    Err(status) => failure(&status),
                };
            }
            (_, Ok(messages)) => messages,
            (Self::Envelopes, Err(status)) => stream::iter([Err(status)]).boxed(),
            (_, Err(status)) => return failure(&status),
        };

        let parts = stream::unfold(Some(messages), move |messages| async move {
            let mut messages = messages?;
            let end = match messages.next().await {
                Some(Ok(message)) => return Some((self.wrap(0, message), Some(messages))),
                Some(Err(status)) => stream_error(&status),
                None if self == Self::Lines => return None,
                None => "{}".to_owned(),
            };
            Some((self.wrap(LAST, format!("{end}\n").into()), None))
        });
        answer::streamed(kind, parts.map(Ok))
    }

    fn wrap(self, flags: u8, message: Bytes) -> Bytes {
        match self {
            Self::Envelopes => [
                &[flags][..],
                &(message.len() as u32).to_be_bytes(),
                &message,
            ]
            .concat()
            .into(),
            Self::Whole | Self::Lines => message,
        }
    }
}

async fn unwrap(mut envelope: BytesMut) -> Result<Bytes, Status> {
    let message = envelope.split_off(HEADER).freeze();
    match envelope[0] {
        0 => Ok(message),
        COMPRESSED => body::message(GzipDecoder::new(&message[..])).await,
        flags => Err(invalid(format_args!("a message has the flags {flags}"))),
    }
}

/// The caller's time limit in milliseconds.
pub fn timeout(headers: &HeaderMap) -> Result<Option<u64>, Status> {
    match header(headers, "connect-timeout-ms") {
        "" | "0" => Ok(None),
        text if text.len() <= 10 => text
            .parse()
            .map(Some)
            .map_err(|error| invalid(format_args!("Connect-Timeout-Ms: {error}"))),
        _ => Err(invalid("Connect-Timeout-Ms has more than ten digits")),
    }
}

/// The answer of a call that failed before its first message.
pub fn failure(status: &Status) -> Answer {
    answer::json(meaning(status.code()).1, &CallError::of(status))
}

/// The JSON that ends a failed stream.
pub fn stream_error(status: &Status) -> String {
    json!({"error": CallError::of(status)}).to_string()
}

#[derive(Serialize)]
struct CallError<'a> {
    code: &'static str,
    message: &'a str,
    details: Vec<ErrorDetail>,
}

impl<'a> CallError<'a> {
    fn of(status: &'a Status) -> Self {
        let details = pb::Status::decode(status.details())
            .unwrap_or_default()
            .details;
        Self {
            code: meaning(status.code()).0,
            message: status.message(),
            details: details
                .iter()
                .map(|detail| ErrorDetail::of(status, detail))
                .collect(),
        }
    }
}

#[derive(Serialize)]
struct ErrorDetail {
    r#type: String,
    /// Protobuf in Base64.
    value: String,
    /// The content of `value`, for clients without protobuf.
    #[serde(skip_serializing_if = "Option::is_none")]
    debug: Option<ErrorInfo>,
}

#[derive(Serialize)]
struct ErrorInfo {
    reason: String,
    domain: String,
    metadata: HashMap<String, String>,
}

impl ErrorDetail {
    fn of(status: &Status, detail: &prost_types::Any) -> Self {
        let kind = detail.type_url.rsplit('/').next().unwrap_or_default();
        let info = if kind == "google.rpc.ErrorInfo" {
            status.get_details_error_info()
        } else {
            None
        };
        Self {
            r#type: kind.to_owned(),
            value: BASE64_STANDARD_NO_PAD.encode(&detail.value),
            debug: info.map(|info| ErrorInfo {
                reason: info.reason,
                domain: info.domain,
                metadata: info.metadata,
            }),
        }
    }
}
