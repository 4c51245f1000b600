//! Downloads the parts of an image from a registry. The library compares them with their digests.

use std::net::IpAddr;

use docker_credential::DockerCredential;
use futures::TryStreamExt as _;
use oci_client::{
    Client, Reference,
    client::{ClientConfig, ClientProtocol},
    manifest,
    secrets::RegistryAuth,
};

use super::{
    documents::Descriptor,
    errors::{ImageError, LoginError},
    files::Blob,
};
use crate::{http, scratch::Scratch};

const MANIFEST_TYPES: [&str; 4] = [
    manifest::OCI_IMAGE_INDEX_MEDIA_TYPE,
    manifest::OCI_IMAGE_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_MEDIA_TYPE,
];

/// One image's repository in a registry.
pub(super) struct Registry {
    client: Client,
    image: Reference,
    login: RegistryAuth,
}

impl Registry {
    /// Returns also the image's manifest or index. Like Docker, accepts a registry without TLS only on loopback.
    pub async fn connect(reference: &str) -> Result<(Self, Vec<u8>), ImageError> {
        http::prepare_tls();
        let image: Reference = reference.parse()?;
        let login = login(image.resolve_registry());
        let attempt = async |protocol| {
            let registry = Self {
                client: Client::try_from(ClientConfig {
                    protocol,
                    connect_timeout: Some(http::CONNECT_PATIENCE),
                    read_timeout: Some(http::READ_PATIENCE),
                    ..ClientConfig::default()
                })?,
                image: image.clone(),
                // Public images need no credentials.
                login: login.as_ref().cloned().unwrap_or(RegistryAuth::Anonymous),
            };
            let top = registry.document(&image).await?;
            Ok((registry, top))
        };
        let mut connected = attempt(ClientProtocol::Https).await;
        if matches!(connected, Err(ImageError::Unreachable(_))) && is_loopback(image.registry()) {
            connected = attempt(ClientProtocol::Http).await;
        }
        match connected {
            Err(ImageError::Denied(_)) => Err(ImageError::Denied(login.err())),
            other => other,
        }
    }

    pub async fn manifest(&self, wanted: &Descriptor) -> Result<Vec<u8>, ImageError> {
        let image = self.image.clone_with_digest(wanted.digest.clone());
        self.document(&image).await
    }

    async fn document(&self, image: &Reference) -> Result<Vec<u8>, ImageError> {
        let pulled = self
            .client
            .pull_manifest_raw(image, &self.login, &MANIFEST_TYPES);
        Ok(pulled.await?.0.into())
    }

    pub async fn download(
        &self,
        wanted: &Descriptor,
        scratch: &Scratch,
    ) -> Result<Blob, ImageError> {
        let pulled = self
            .client
            .pull_blob_stream(&self.image, wanted.digest.as_str());
        let mut stream = pulled.await?.stream;
        let ((file, path), mut size) = (scratch.create()?, 0);
        while let Some(bytes) = stream.try_next().await? {
            size += bytes.len() as u64;
            if size > wanted.size {
                return Err(ImageError::Damaged(
                    "a layer is larger than its manifest says",
                ));
            }
            scratch.append(&file, &bytes)?;
        }
        Ok(Blob::whole(path)?)
    }
}

/// Finds the credentials of `docker login`, or else of `podman login`.
fn login(registry: &str) -> Result<RegistryAuth, LoginError> {
    let key = match registry {
        // Credential helpers know Docker Hub only under this name.
        "index.docker.io" => "https://index.docker.io/v1/",
        other => other,
    };
    let found = docker_credential::get_credential(key)
        .or_else(|error| docker_credential::get_podman_credential(registry).map_err(|_| error));
    match found.map_err(LoginError::Lookup)? {
        DockerCredential::UsernamePassword(user, password) => {
            Ok(RegistryAuth::Basic(user, password))
        }
        DockerCredential::IdentityToken(_) => Err(LoginError::IdentityToken),
    }
}

fn is_loopback(registry: &str) -> bool {
    let host = registry.split_once(':').map_or(registry, |(host, _)| host);
    host == "localhost" || host.parse().is_ok_and(|host: IpAddr| host.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_loopback;

    #[test]
    fn only_this_machine_may_answer_without_tls() {
        assert!(
            ["localhost", "localhost:5000", "127.0.0.2:1"]
                .into_iter()
                .all(is_loopback)
        );
        let others = ["localhost.example", "127.0.0.1.example:5000", "192.0.2.1"];
        assert!(!others.into_iter().any(is_loopback));
    }
}
