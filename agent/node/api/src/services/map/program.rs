//! Encrypts what a detached map runs. Users put passwords into arguments and variables, and the state is in every backup.
//!
//! The stored job has a single word, which contains `argv`, `env` and `reduce` as an encrypted [`StartMapRequest`].

use common::cluster::vault::OpenVault;
use domain::MapJob;
use prost::Message as _;
use proto::v1::StartMapRequest;

use crate::{
    calls::vault::{decode_line, encode_line},
    errors::ApiError,
};

/// Why a node cannot encrypt or decrypt a program.
pub const LOCKED: &str = "a map's command needs the key of the cluster's secrets, which were encrypted for an earlier \
    authority: restore a newer backup, or create a secret, which replaces them all";

/// Replaces the program of a job by its encrypted form.
pub fn encrypt(vault: Option<&OpenVault>, job: &mut MapJob) -> Result<(), ApiError> {
    job.check_program()?;
    let program = plain(job).encode_to_vec();
    let encrypted = vault.and_then(|vault| vault.encrypt_map_program(&program).ok());
    let encrypted = encrypted.ok_or_else(|| ApiError::ClientFailed(LOCKED.to_owned()))?;

    job.argv = vec![encode_line(&encrypted).into_bytes()];
    job.env.clear();
    job.reduce.iter_mut().for_each(String::clear);
    Ok(())
}

/// Returns the `argv`, `env` and `reduce` of a stored job. `None` if the cluster has lost their vault.
pub fn decrypt(vault: Option<&OpenVault>, job: &MapJob) -> Option<StartMapRequest> {
    let Some(encrypted) = decode_line(job.argv.first()?) else {
        return Some(plain(job));
    };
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
