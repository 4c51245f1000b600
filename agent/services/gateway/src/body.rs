//! Reads the parts of requests.

use std::{borrow::Cow, fmt::Display, io, str::FromStr};

use async_compression::tokio::bufread::GzipDecoder;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::TryStreamExt as _;
use http_body_util::BodyExt as _;
use hyper::{HeaderMap, http::uri::Authority};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::timeout,
};
use tokio_util::io::StreamReader;
use tonic::Status;

use crate::{draining::Draining, limits};

pub type Request = hyper::Request<Draining>;

/// The value of a header. Empty if it is missing or not text.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// The content type in lower case, without its parameters.
pub fn media_type(headers: &HeaderMap) -> String {
    header(headers, "content-type")
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// The host and port that the client has asked for.
pub fn authority<B>(request: &hyper::Request<B>) -> Option<Authority> {
    request
        .uri()
        .authority()
        .cloned()
        .or_else(|| header(request.headers(), "host").parse().ok())
}

/// True if a browser sends the request for a page of another origin.
pub fn is_cross_origin(request: &Request) -> bool {
    let from = header(request.headers(), "origin").split_once("://");
    request.headers().contains_key("origin")
        && from
            .zip(authority(request))
            .is_none_or(|((_, from), to)| to != from)
}

/// The credentials in the header `Authorization`, if they are of this scheme.
pub fn authorization<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (sent_scheme, credentials) = header(headers, "authorization").split_once(' ')?;
    sent_scheme
        .eq_ignore_ascii_case(scheme)
        .then(|| credentials.trim())
}

/// The user and the password of Basic authentication.
pub fn basic(headers: &HeaderMap) -> Option<(String, String)> {
    let pair = BASE64_STANDARD
        .decode(authorization(headers, "basic")?)
        .ok()?;
    let (user, password) = str::from_utf8(&pair).ok()?.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

pub fn percent_decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// The parameters of a URL.
#[derive(Clone)]
pub struct Query(Vec<(String, String)>);

impl Query {
    pub fn of(request: &Request) -> Self {
        Self(
            form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes())
                .into_owned()
                .collect(),
        )
    }

    pub fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    /// The values of a parameter that may be repeated or separated by commas.
    pub fn list(&self, name: &'static str) -> Vec<&str> {
        self.all(name).flat_map(|list| list.split(',')).collect()
    }

    pub fn get(&self, name: &'static str) -> Option<&str> {
        self.all(name).next()
    }

    pub fn parse<T: FromStr<Err: Display>>(&self, name: &'static str) -> Result<Option<T>, Status> {
        self.get(name)
            .map(str::parse)
            .transpose()
            .map_err(|error| invalid(format_args!("{name}: {error}")))
    }
}

/// The body, decompressed.
pub fn reader(request: Request) -> Result<Box<dyn AsyncRead + Send + Unpin>, Status> {
    let (head, body) = request.into_parts();
    let plain = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    match header(&head.headers, "content-encoding") {
        "" | "identity" => Ok(Box::new(plain)),
        "gzip" => {
            let mut decoder = GzipDecoder::new(plain);
            decoder.multiple_members(true);
            Ok(Box::new(decoder))
        }
        _ => Err(Status::unimplemented(
            "the only supported Content-Encoding is gzip",
        )),
    }
}

/// Reads one message, of limited size and in limited time.
pub async fn message(from: impl AsyncRead + Unpin) -> Result<Bytes, Status> {
    let mut limited = from.take(limits::MESSAGE as u64 + 1);
    let mut bytes = Vec::new();
    match timeout(limits::READ_TIMEOUT, limited.read_to_end(&mut bytes)).await {
        Ok(Ok(..=limits::MESSAGE)) => Ok(bytes.into()),
        Ok(Ok(_)) => Err(invalid("a message may have 4 MiB at most")),
        Ok(Err(error)) => Err(invalid(error)),
        Err(_) => Err(Status::deadline_exceeded(
            "the request's body did not arrive in time",
        )),
    }
}

/// JSON as UTF-8 without a byte order mark. An empty text stands for an empty object.
pub fn json_text(bytes: &[u8]) -> Result<Cow<'_, str>, Status> {
    match encoding_rs::UTF_8.decode(bytes) {
        (_, _, true) => Err(invalid(
            "the text is neither UTF-8, nor UTF-16 with a byte order mark",
        )),
        (text, ..) if text.trim().is_empty() => Ok("{}".into()),
        (text, ..) => Ok(text),
    }
}

pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    serde_json::from_str(&json_text(bytes)?).map_err(invalid)
}

/// Reads a body of JSON.
pub async fn json<T: DeserializeOwned>(request: Request) -> Result<T, Status> {
    parse(&message(reader(request)?).await?)
}

pub fn invalid(problem: impl Display) -> Status {
    Status::invalid_argument(format!("invalid request: {problem}"))
}

/// Refuses an option.
pub fn unsupported(what: &str) -> Status {
    Status::invalid_argument(format!("Forky Pig does not support {what}"))
}
