//! Why an image cannot be used.

use std::io;

use oci_client::errors::{OciDistributionError, OciErrorCode};

/// Why an image cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The text does not name an image.
    #[error("this is not the name of an image")]
    Reference(#[from] oci_client::ParseError),
    /// There is no connection to the registry.
    #[error("the registry cannot be reached")]
    Unreachable(#[source] reqwest::Error),
    /// The registry lacks the repository or the tag.
    #[error("the registry has no such image or tag")]
    Unknown,
    /// The registry wants other credentials.
    #[error("the registry denies access")]
    Denied(#[source] Option<LoginError>),
    /// The registry wants other credentials than the request of a build has.
    #[error("the registry denies access")]
    WrongLogin,
    /// The server that the registry names for access tokens has failed, with this answer.
    #[error("the registry's token server failed: {0:?}")]
    TokenServer(String),
    /// The registry answers with the status 429.
    #[error("the registry limits the number of requests")]
    RateLimit,
    #[error("the registry has lost the blob {0}")]
    LostBlob(String),
    #[error("the registry has altered the blob {0}")]
    AlteredBlob(String),
    /// A download broke off.
    #[error("a download was interrupted")]
    Interrupted(#[source] io::Error),
    /// Any other failure of the registry.
    #[error("the registry failed")]
    Registry(#[source] OciDistributionError),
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
pub enum LoginError {
    /// None were found.
    #[error("no credentials of `docker login` were found")]
    Lookup(#[source] docker_credential::CredentialRetrievalError),
    /// They are of a kind that the registry's client cannot use.
    #[error(
        "`docker login` stored an identity token, and only passwords and access tokens are supported"
    )]
    IdentityToken,
}

impl ImageError {
    /// Whether another attempt may succeed.
    pub(super) fn may_pass(&self) -> bool {
        match self {
            Self::Unreachable(_)
            | Self::TokenServer(_)
            | Self::RateLimit
            | Self::Interrupted(_) => true,
            Self::Registry(OciDistributionError::ServerError { code, .. }) => {
                crate::http::is_temporary(*code)
            }
            _ => false,
        }
    }

    /// What the user can do; may be empty.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Reference(_) => "write it as REGISTRY/NAME:TAG, with NAME in small letters",
            Self::Unreachable(_) => "check its address, and HTTPS_PROXY if you need a proxy",
            Self::TokenServer(_) => "try again later",
            Self::RateLimit => {
                "try again later, log in with `docker login`, or use --registry-mirror"
            }
            Self::Interrupted(_) => "repeat the command, which continues the download",
            Self::Unknown => "check the name and the tag",
            Self::Denied(_) => "check the image's name, and log in with `docker login REGISTRY`",
            Self::WrongLogin => "check the image's name, and the user name and the password",
            Self::LostBlob(_) => "push the snapshot again",
            Self::AlteredBlob(_) => "delete this blob in the registry, and push the snapshot again",
            Self::Platform(_) => "build or pull it with `--platform linux/amd64`",
            Self::Tags(_) => "add one of them after a colon",
            Self::Missing(_) => {
                "docker-archive: needs a whole file from `docker save`, and oci: a folder in the OCI layout"
            }
            Self::Document(_) | Self::Damaged(_) => "save or copy the image again",
            Self::Registry(_) | Self::Io(_) => "",
        }
    }
}

impl From<OciDistributionError> for ImageError {
    fn from(error: OciDistributionError) -> Self {
        use OciDistributionError as Oci;
        use OciErrorCode::{
            Denied, ManifestUnknown, NameUnknown, NotFound, Toomanyrequests, Unauthorized,
        };
        match error {
            Oci::RequestError(error) => Self::Unreachable(error.without_url()),
            Oci::AuthenticationFailure(answer) if !is_denial(&answer) => {
                Self::TokenServer(answer.trim().chars().take(200).collect())
            }
            Oci::ServerError { code: 429, .. } => Self::RateLimit,
            Oci::UnauthorizedError { .. } | Oci::AuthenticationFailure(_) => Self::Denied(None),
            Oci::ServerError { code: 404, .. } => Self::Unknown,
            Oci::RegistryError { ref envelope, .. } => {
                match envelope.errors.first().map(|first| &first.code) {
                    Some(ManifestUnknown | NameUnknown | NotFound) => Self::Unknown,
                    Some(Denied | Unauthorized) => Self::Denied(None),
                    Some(Toomanyrequests) => Self::RateLimit,
                    _ => Self::Registry(error),
                }
            }
            _ => Self::Registry(error),
        }
    }
}

/// The library keeps only the text of a token server's answer, and not its status.
fn is_denial(answer: &str) -> bool {
    let answer = answer.to_ascii_lowercase();
    let words = [
        "unauthorized",
        "denied",
        "forbidden",
        "password",
        "credentials",
        "auth failed",
    ];
    words.iter().any(|word| answer.contains(word))
}
