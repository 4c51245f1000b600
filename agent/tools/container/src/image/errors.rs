//! Why an image cannot be used.

use std::io;

use reqwest::{Response, StatusCode};
use serde::Deserialize;

use crate::http::{self, TransferError};

/// Limit for the body of a refusal, bytes.
const MAX_REFUSAL: usize = 64 << 10;

/// Why an image cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The text does not name an image.
    #[error("this is not the name of an image")]
    Reference(#[from] oci_spec::distribution::ParseError),
    /// There is no connection to the registry.
    #[error("the registry cannot be reached")]
    Unreachable(#[source] reqwest::Error),
    /// The registry lacks the repository or the tag.
    #[error("the registry has no such image or tag")]
    Unknown,
    /// The registry wants other credentials.
    #[error("the registry denies access ({0})")]
    Denied(Refusal, #[source] Option<LoginError>),
    /// The registry wants other credentials than the request of a build has.
    #[error("the registry denies access ({0})")]
    WrongLogin(Refusal),
    /// The server to which the registry redirects wants other credentials.
    #[error("the registry redirects to {0}, which denies access ({1})")]
    DeniedElsewhere(String, Refusal),
    /// The registry has the image's manifest, but not this part.
    #[error("the registry lacks a part of the image: {0}")]
    Incomplete(String),
    /// The server that the registry names for access tokens has failed.
    #[error("the registry's token server failed")]
    TokenServer(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The registry keeps answering with the status 429.
    #[error("the registry limits the number of requests")]
    RateLimit(#[source] Refusal),
    #[error("the registry has lost the blob {0}")]
    LostBlob(String),
    #[error("the registry has altered the blob {0}")]
    AlteredBlob(String),
    /// A transfer broke off.
    #[error("a transfer was interrupted")]
    Interrupted(#[source] TransferError),
    /// Any other failure of the registry.
    #[error("the registry failed")]
    Registry(#[source] Refusal),
    /// An answer breaks the protocol.
    #[error("the registry's answer is invalid: {0}")]
    Protocol(&'static str),
    /// The image exists only for these platforms.
    #[error("the image is for {}, and VMs run linux/amd64", .0.join(", "))]
    Platform(Vec<String>),
    /// A folder or an archive has these tags, and not exactly one image is selected.
    #[error("no single image is selected; the tags are {0:?}")]
    Tags(Vec<String>),
    /// A folder or an archive lacks this file.
    #[error("it contains no {0:?}")]
    Missing(String),
    /// A description cannot be parsed.
    #[error("its description is invalid")]
    Document(#[from] serde_json::Error),
    /// The parts of the image do not fit together.
    #[error("the image is damaged: {0}")]
    Damaged(&'static str),
    /// A file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a registry was asked without credentials.
#[derive(Debug, thiserror::Error)]
#[error("no credentials of `docker login` were found")]
pub struct LoginError(#[source] pub(super) docker_credential::CredentialRetrievalError);

impl ImageError {
    /// Whether another attempt may succeed.
    pub(super) fn may_pass(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::TokenServer(_) | Self::Interrupted(_) => true,
            Self::Registry(refusal) => http::is_temporary(refusal.status.into()),
            _ => false,
        }
    }

    /// What the user can do; may be empty.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Reference(_) => "write it as REGISTRY/NAME:TAG, with NAME in small letters",
            Self::Unreachable(_) => "check its address, and HTTPS_PROXY if you need a proxy",
            Self::TokenServer(_) => "try again later",
            Self::RateLimit(_) => {
                "try again later, log in with `docker login`, or use --registry-mirror"
            }
            Self::Interrupted(_) => "repeat the command, which continues the transfer",
            Self::Unknown => "check the name and the tag",
            Self::Denied(..) => "check the image's name, and log in with `docker login REGISTRY`",
            Self::WrongLogin(_) => "check the image's name, and the user name and the password",
            Self::DeniedElsewhere(..) => {
                "log in there with `docker login HOST`, and check that your proxy permits that host"
            }
            Self::Incomplete(_) => "use --pull if the tag has moved, or else push the image again",
            Self::LostBlob(_) => "push the snapshot again",
            Self::AlteredBlob(_) => "delete this blob in the registry, and push the snapshot again",
            Self::Platform(_) => "build or pull it with `--platform linux/amd64`",
            Self::Tags(_) => "add one of them after a colon",
            Self::Missing(_) => {
                "docker-archive: needs a whole file from `docker save`, and oci: a directory in the OCI layout"
            }
            Self::Document(_) | Self::Damaged(_) => "save or copy the image again",
            Self::Protocol(_) => "check that the address is that of a registry",
            Self::Registry(_) | Self::Io(_) => "",
        }
    }
}

impl From<TransferError> for ImageError {
    fn from(error: TransferError) -> Self {
        // URLs of blobs can contain credentials.
        match error {
            TransferError::Broken(error) if error.is_connect() => {
                Self::Unreachable(error.without_url())
            }
            TransferError::Broken(error) => Self::Interrupted(error.without_url().into()),
            stalled => Self::Interrupted(stalled),
        }
    }
}

/// An answer with the status of an error.
#[derive(Debug, thiserror::Error)]
#[error("status {}: {message:?}", status.as_u16())]
pub struct Refusal {
    pub(super) status: StatusCode,
    message: String,
}

/// The body of a refusal, as the distribution specification defines it.
#[derive(Deserialize)]
struct Reasons {
    errors: Vec<Reason>,
}

#[derive(Deserialize)]
struct Reason {
    message: String,
}

impl Refusal {
    pub(super) async fn read(answer: Response) -> Self {
        let status = answer.status();
        let body = http::body(answer, MAX_REFUSAL)
            .await
            .ok()
            .flatten()
            .unwrap_or_default();

        let reasons = serde_json::from_slice::<Reasons>(&body).ok();
        let message = match reasons.and_then(|reasons| reasons.errors.into_iter().next()) {
            Some(reason) => reason.message,
            None if body.is_empty() => status.canonical_reason().unwrap_or_default().to_owned(),
            None => String::from_utf8_lossy(&body).into_owned(),
        };
        Self {
            status,
            message: format!("{:.300}", message.trim()),
        }
    }
}
