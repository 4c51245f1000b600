//! Builds answers.

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use http_body_util::{Full, StreamBody};
use hyper::{
    Response, StatusCode,
    body::Frame,
    header::{self, HeaderValue},
};
use serde::Serialize;
use serde_json::json;
use tonic::{Code, Status, body::Body};
use tonic_types::StatusExt as _;

pub type Answer = Response<Body>;

pub const JSON: &str = "application/json";

fn new(status: StatusCode, kind: &'static str, body: Body) -> Answer {
    let mut answer = Response::new(body);
    *answer.status_mut() = status;
    set(&mut answer, header::CONTENT_TYPE, kind);
    // Many answers hold data of guests, which a browser must not take for a page.
    set(&mut answer, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    if matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
    ) {
        set(&mut answer, header::RETRY_AFTER, "1");
    }
    answer
}

pub fn set(answer: &mut Answer, name: header::HeaderName, value: &'static str) {
    answer
        .headers_mut()
        .insert(name, HeaderValue::from_static(value));
}

pub fn whole(status: StatusCode, kind: &'static str, content: impl Into<Bytes>) -> Answer {
    new(status, kind, Body::new(Full::new(content.into())))
}

/// An answer of one line of JSON. The fields of objects are sorted by name.
pub fn json(status: StatusCode, content: &impl Serialize) -> Answer {
    whole(status, JSON, format!("{}\n", json!(content)))
}

pub fn nothing() -> Answer {
    whole(StatusCode::NO_CONTENT, JSON, "")
}

/// An answer that is sent while it is produced. An error breaks it off, so that it does not look complete.
pub fn streamed(
    kind: &'static str,
    parts: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Answer {
    new(
        StatusCode::OK,
        kind,
        Body::new(StreamBody::new(parts.map_ok(Frame::data))),
    )
}

/// An error outside the Connect protocol. This is also E2B's format.
#[derive(Serialize)]
pub struct Problem {
    code: u16,
    message: String,
}

impl Problem {
    pub fn new(status: StatusCode, message: &str) -> Self {
        Self {
            code: status.as_u16(),
            message: message.to_owned(),
        }
    }
}

/// Answers with a [`Problem`].
pub fn problem(status: StatusCode, message: &str) -> Answer {
    json(status, &Problem::new(status, message))
}

/// Like [`problem`], for an error of the API with its hint.
pub fn failure(status: &Status) -> Answer {
    let (code, message) = explain(status);
    problem(code, &message)
}

/// Returns the HTTP status of an error of the API, and its message with its hint.
pub fn explain(status: &Status) -> (StatusCode, String) {
    let info = status.get_details_error_info();

    // The request can succeed when the node is back, and clients repeat only after a 5xx.
    let is_node_offline = info
        .as_ref()
        .is_some_and(|info| info.reason == "NODE_OFFLINE");
    let code = if is_node_offline {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        meaning(status.code()).1
    };

    let hint = info.and_then(|mut info| info.metadata.remove("hint"));
    match hint.filter(|hint| !hint.is_empty()) {
        Some(hint) => (code, format!("{}; {hint}", status.message())),
        None => (code, status.message().to_owned()),
    }
}

/// The name and the HTTP status of a code in the Connect protocol.
pub fn meaning(code: Code) -> (&'static str, StatusCode) {
    let (name, number) = match code {
        Code::Cancelled => ("canceled", 499),
        Code::Ok | Code::Unknown => ("unknown", 500),
        Code::InvalidArgument => ("invalid_argument", 400),
        Code::DeadlineExceeded => ("deadline_exceeded", 504),
        Code::NotFound => ("not_found", 404),
        Code::AlreadyExists => ("already_exists", 409),
        Code::PermissionDenied => ("permission_denied", 403),
        Code::ResourceExhausted => ("resource_exhausted", 429),
        Code::FailedPrecondition => ("failed_precondition", 400),
        Code::Aborted => ("aborted", 409),
        Code::OutOfRange => ("out_of_range", 400),
        Code::Unimplemented => ("unimplemented", 501),
        Code::Internal => ("internal", 500),
        Code::Unavailable => ("unavailable", 503),
        Code::DataLoss => ("data_loss", 500),
        Code::Unauthenticated => ("unauthenticated", 401),
    };
    (
        name,
        StatusCode::from_u16(number).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
    )
}
