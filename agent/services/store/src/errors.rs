//! Reasons why a bucket cannot be used. None of their texts contains credentials.

use std::{error::Error, iter};

use object_store::client::{HttpError, HttpErrorKind};

use crate::credentials::Credentials;

/// Most characters of a service's message that an error quotes.
const MAX_QUOTE: usize = 300;
/// A word of this length with a digit may be a key or a token.
const SECRET_LENGTH: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    #[error("a store is s3://BUCKET/PREFIX, or the absolute path of a directory")]
    BadLocation,
    #[error(
        "an endpoint is http://HOST[:PORT] or https://HOST[:PORT], without a user or a password"
    )]
    BadEndpoint,
    #[error("a region consists of letters, digits and hyphens")]
    BadRegion,
    #[error("the credentials are empty, or contain spaces or characters that are not ASCII")]
    BadCredentials,
    #[error("an S3 bucket needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")]
    NoCredentials,
    #[error("it is not the key of a store, which is one line that begins with \"fpstore1-\"")]
    BadKey,
    #[error("the key is not the one with which the store was encrypted")]
    WrongKey,
    #[error("the host has no random numbers")]
    NoRandomness,
    #[error("the cluster has no store; set one with `fpagent store set`")]
    NotSet,
    #[error("the store's settings cannot be decrypted; run `fpagent store set` again")]
    SecretsUnreadable,
    #[error("the object {0} is missing in the store")]
    Missing(String),
    #[error("the object {0} is damaged in the store")]
    Damaged(String),
    #[error(
        "the store does not have this cluster's objects; check its location, and that a directory is mounted"
    )]
    Unclaimed,
    #[error("a cluster that was restored from the store has taken it over")]
    TakenOver,
    #[error("this cluster is a trial restore, and only reads the store")]
    ReadOnly,
    #[error("the store refuses the credentials: {0}")]
    Denied(String),
    #[error("the store does not answer")]
    Silent,
    #[error("the store asks for fewer requests, or is briefly unavailable: {0}")]
    Busy(String),
    #[error("the store cannot be used: {0}")]
    Failed(String),
}

impl BucketError {
    /// Describes a failed request for the object `name`.
    pub(crate) fn of(name: &str, error: &object_store::Error, credentials: &Credentials) -> Self {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};

        let cause = cause(error, credentials);
        match error {
            _ if cause.contains("NoSuchBucket") => {
                Self::Failed("the bucket does not exist (NoSuchBucket)".to_owned())
            }
            _ if is_beyond_end(&cause) => Self::Damaged(name.to_owned()),
            _ if is_silence(error) => Self::Silent,
            _ if cause.starts_with("503 ") || cause.starts_with("429 ") => Self::Busy(cause),
            _ if Demand::of(error) == Some(Demand::BucketInHostName) => Self::Failed(format!(
                "it wants the bucket in the host name, so the endpoint must be its domain: {cause}"
            )),
            NotFound { .. } => Self::Missing(name.to_owned()),
            PermissionDenied { .. } | Unauthenticated { .. } => Self::Denied(cause),
            _ => Self::Failed(cause),
        }
    }
}

/// A form of requests on which a service insists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Demand {
    /// Alibaba, Tencent and Huawei refuse the bucket in the path.
    BucketInHostName,
    /// Amazon needs them for writes to a bucket with Object Lock.
    Checksums,
}

impl Demand {
    pub(crate) fn of(error: &object_store::Error) -> Option<Self> {
        let text = innermost(error);
        let answer = Answer::of(&text)?;
        let words = format!("{} {}", answer.code, answer.message).to_lowercase();
        let mentions = |any: &[&str]| any.iter().any(|word| words.contains(word));

        if mentions(&["domainforbidden", "invalidpathaccess", "virtual"]) {
            Some(Self::BucketInHostName)
        } else if answer.status.starts_with("400 ") && mentions(&["content-md5", "checksum"]) {
            Some(Self::Checksums)
        } else {
            None
        }
    }
}

/// A service's refusal. `object_store` has it only as text.
struct Answer<'a> {
    status: &'a str,
    code: &'a str,
    message: &'a str,
}

impl<'a> Answer<'a> {
    fn of(text: &'a str) -> Option<Self> {
        let (_, answer) = text.split_once("Server returned ")?;
        Some(Self {
            status: between(answer, "status code: ", ":").unwrap_or("an error"),
            code: between(answer, "<Code>", "</Code>").unwrap_or_default(),
            message: between(answer, "<Message>", "</Message>").unwrap_or_default(),
        })
    }
}

fn is_silence(error: &object_store::Error) -> bool {
    causes(error)
        .find_map(|cause| cause.downcast_ref::<HttpError>())
        .is_some_and(|http| http.kind() == HttpErrorKind::Timeout)
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |error| (*error).source())
}

/// True if a range was requested that an object does not reach. `object_store` has no public type for this.
fn is_beyond_end(cause: &str) -> bool {
    cause.starts_with("416 ") || cause.starts_with("Wanted range starting at")
}

fn innermost(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// The innermost cause. Of an answer, only the status, the code and the message remain: the rest may repeat credentials.
fn cause(error: &(dyn Error + 'static), credentials: &Credentials) -> String {
    let text = innermost(error);
    let Some(Answer {
        status,
        code,
        message,
    }) = Answer::of(&text)
    else {
        return text;
    };

    match (code, quoted(message, credentials)) {
        ("", _) => status.to_owned(),
        (code, message) if message.is_empty() => format!("{status} ({code:.64})"),
        (code, message) => format!("{status} ({code:.64}): \"{message:.MAX_QUOTE$}\""),
    }
}

/// Returns a service's message in one line, without the words that may be credentials.
fn quoted(message: &str, credentials: &Credentials) -> String {
    let is_secret = |word: &str| {
        let looks_random =
            word.len() >= SECRET_LENGTH && word.contains(|c: char| c.is_ascii_digit());
        looks_random
            || matches!(credentials, Credentials::Static { access_key_id, .. } if word.contains(access_key_id))
    };

    let words = message.split(|c: char| c.is_whitespace() || c.is_control());
    let shown = words
        .filter(|word| !word.is_empty())
        .map(|word| if is_secret(word) { "…" } else { word });
    Vec::from_iter(shown).join(" ")
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}
