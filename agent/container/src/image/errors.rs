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
    /// What the user can do; may be empty.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Reference(_) => "write it as REGISTRY/NAME:TAG, with NAME in small letters",
            Self::Unreachable(_) => "check its address, and HTTPS_PROXY if you need a proxy",
            Self::Unknown => "check the name and the tag",
            Self::Denied(_) => "check the image's name, and log in with `docker login REGISTRY`",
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
        use OciErrorCode::{Denied, ManifestUnknown, NameUnknown, NotFound, Unauthorized};
        match error {
            Oci::RequestError(error) => Self::Unreachable(error.without_url()),
            Oci::UnauthorizedError { .. } | Oci::AuthenticationFailure(_) => Self::Denied(None),
            Oci::ServerError { code: 404, .. } => Self::Unknown,
            Oci::RegistryError { ref envelope, .. } => {
                match envelope.errors.first().map(|first| &first.code) {
                    Some(ManifestUnknown | NameUnknown | NotFound) => Self::Unknown,
                    Some(Denied | Unauthorized) => Self::Denied(None),
                    _ => Self::Registry(error),
                }
            }
            _ => Self::Registry(error),
        }
    }
}
