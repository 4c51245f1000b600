//! Finds the credentials for a registry.

use docker_credential::DockerCredential;

use super::errors::{ImageError, LoginError, Refusal};

/// Where the credentials for a registry come from.
#[derive(Clone)]
pub enum Login {
    /// From `docker login` or `podman login`.
    Stored,
    /// A user and a password, or none.
    Given(Option<(String, String)>),
}

impl Login {
    /// Public images need no credentials, so only [`Login::denial`] says why they are missing.
    pub(super) fn find(&self, registry: &str) -> Option<DockerCredential> {
        match self {
            Self::Stored => stored_login(registry).ok(),
            Self::Given(login) => login
                .clone()
                .map(|(user, password)| DockerCredential::UsernamePassword(user, password)),
        }
    }

    /// The error for a registry that does not accept these credentials.
    pub(super) fn denial(&self, registry: &str, refusal: Refusal) -> ImageError {
        match self {
            Self::Stored => ImageError::Denied(refusal, stored_login(registry).err()),
            Self::Given(_) => ImageError::WrongLogin(refusal),
        }
    }

    /// Given credentials are meant for the image's own registry only.
    pub(super) fn for_other_host(&self) -> Self {
        match self {
            Self::Stored => Self::Stored,
            Self::Given(_) => Self::Given(None),
        }
    }
}

/// Finds the credentials of `docker login`, or else of `podman login`.
fn stored_login(registry: &str) -> Result<DockerCredential, LoginError> {
    let key = match registry {
        // Credential helpers know Docker Hub only under this name.
        "index.docker.io" | "registry-1.docker.io" => "https://index.docker.io/v1/",
        other => other,
    };
    docker_credential::get_credential(key)
        .or_else(|error| docker_credential::get_podman_credential(registry).map_err(|_| error))
        .map_err(LoginError)
}
