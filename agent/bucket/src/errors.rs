//! Reasons why a bucket cannot be used. None of their texts contains credentials.

use std::{error::Error, iter};

use object_store::client::{HttpError, HttpErrorKind};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    #[error("a store is s3://BUCKET/PREFIX, or the absolute path of a folder")]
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
    Sealed,
    #[error("the object {0} is missing in the store")]
    Missing(String),
    #[error("the object {0} is damaged in the store")]
    Damaged(String),
    #[error(
        "the store does not have this cluster's objects; check its location, and that a folder is mounted"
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
    pub(crate) fn of(name: &str, error: &object_store::Error) -> Self {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};

        let cause = cause(error);
        match error {
            _ if cause.contains("NoSuchBucket") => {
                Self::Failed("the bucket does not exist (NoSuchBucket)".to_owned())
            }
            _ if is_beyond_end(&cause) => Self::Damaged(name.to_owned()),
            _ if is_silence(error) => Self::Silent,
            _ if cause.starts_with("503 ") || cause.starts_with("429 ") => Self::Busy(cause),
            NotFound { .. } => Self::Missing(name.to_owned()),
            PermissionDenied { .. } | Unauthenticated { .. } => Self::Denied(cause),
            _ => Self::Failed(cause),
        }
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

/// The innermost cause. Of an answer, only the status and S3's error code remain: the rest may repeat credentials.
fn cause(error: &(dyn Error + 'static)) -> String {
    let text = causes(error).last().unwrap_or(error).to_string();

    let Some((_, answer)) = text.split_once("Server returned ") else {
        return text;
    };
    let status = between(answer, "status code: ", ":").unwrap_or("an error");

    match between(answer, "<Code>", "</Code>") {
        Some(code) => format!("{status} ({code:.64})"),
        None => status.to_owned(),
    }
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}
