//! Encrypts what a detached map runs. Users put passwords into arguments and variables, and the state is in every backup.
//!
//! The stored job has a single word, which contains `argv`, `env` and `reduce` as an encrypted [`StartMapRequest`].

use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD};
use common::cluster::vault::OpenVault;
use domain::{ENCRYPTED_LINE, MapJob};
use prost::Message as _;
use proto::v1::StartMapRequest;

use crate::errors::ApiError;

/// Why a node cannot encrypt or decrypt a program.
pub const LOCKED: &str = "a map's command needs the key of the cluster's secrets, which were encrypted for an earlier \
    authority: restore a newer backup, or create a secret, which replaces them all";

/// Replaces the program of a job by its encrypted form.
pub fn encrypt(vault: Option<&OpenVault>, job: &mut MapJob) -> Result<(), ApiError> {
    job.check_program()?;
    let program = plain(job).encode_to_vec();
    let encrypted = vault.and_then(|vault| vault.encrypt_map_program(&program).ok());
    let encrypted = encrypted.ok_or_else(|| ApiError::Internal(LOCKED.to_owned()))?;

    let word = ENCRYPTED_LINE.to_owned() + &BASE64_STANDARD_NO_PAD.encode(encrypted);
    job.argv = vec![word.into_bytes()];
    job.env.clear();
    job.reduce.iter_mut().for_each(String::clear);
    Ok(())
}

/// Returns the `argv`, `env` and `reduce` of a stored job. `None` if the cluster has lost their vault.
pub fn decrypt(vault: Option<&OpenVault>, job: &MapJob) -> Option<StartMapRequest> {
    let Some(encoded) = job.argv.first()?.strip_prefix(ENCRYPTED_LINE.as_bytes()) else {
        return Some(plain(job));
    };
    let encrypted = BASE64_STANDARD_NO_PAD.decode(encoded).ok()?;
    StartMapRequest::decode(vault?.map_program(&encrypted)?.as_slice()).ok()
}

fn plain(job: &MapJob) -> StartMapRequest {
    StartMapRequest {
        argv: job.argv.iter().cloned().map(Into::into).collect(),
        env: job.env.clone(),
        reduce: job.reduce.clone().unwrap_or_default(),
        ..StartMapRequest::default()
    }
}
