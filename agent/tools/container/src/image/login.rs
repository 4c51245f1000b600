//! Finds the credentials for a registry.

use std::collections::BTreeMap;

use docker_credential::DockerCredential;

use super::errors::{ImageError, LoginError, Refusal};

/// Where the credentials for a registry come from.
#[derive(Clone)]
pub enum Login {
    /// From `docker login` or `podman login`.
    Stored,
    /// A user and a password, or none.
    Given(Option<(String, String)>),
    /// A user and a password for each `HOST[:PORT]`. Docker Hub is `docker.io`.
    ByRegistry(BTreeMap<String, (String, String)>),
}

/// The hosts of Docker Hub.
const HUB: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

impl Login {
    /// Public images need no credentials, so only [`Login::denial`] says why they are missing.
    pub(super) fn find(&self, registry: &str) -> Option<DockerCredential> {
        let given = match self {
            Self::Stored => return stored_login(registry).ok(),
            Self::Given(login) => login.as_ref(),
            Self::ByRegistry(logins) if HUB.contains(&registry) => logins.get("docker.io"),
            Self::ByRegistry(logins) => logins.get(registry),
        };
        let (user, password) = given?.clone();
        Some(DockerCredential::UsernamePassword(user, password))
    }

    /// The error for a registry that does not accept these credentials.
    pub(super) fn denial(&self, registry: &str, refusal: Refusal) -> ImageError {
        match self {
            Self::Stored => ImageError::Denied(refusal, stored_login(registry).err()),
            Self::Given(_) | Self::ByRegistry(_) => ImageError::WrongLogin(refusal),
        }
    }

    /// Given credentials are meant for the image's own registry only.
    pub(super) fn for_other_host(&self) -> Self {
        match self {
            Self::Stored | Self::ByRegistry(_) => self.clone(),
            Self::Given(_) => Self::Given(None),
        }
    }
}

/// Finds the credentials of `docker login`, or else of `podman login`.
fn stored_login(registry: &str) -> Result<DockerCredential, LoginError> {
    let key = match registry {
        // Credential helpers know Docker Hub only under this name.
        hub if HUB.contains(&hub) => "https://index.docker.io/v1/",
        other => other,
    };
    docker_credential::get_credential(key)
        .or_else(|error| docker_credential::get_podman_credential(registry).map_err(|_| error))
        .map_err(LoginError)
}
