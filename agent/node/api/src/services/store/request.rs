//! Checks a request to set the store, without contacting the store.

use domain::{BucketLocation, BucketSettings, Millis, RequestKey};
use proto::v1::{SetStoreRequest, StoreLocation, StoreSecrets};
use store::{BucketError, Credentials, Key, Secrets};

use crate::{
    calls::call::request_key,
    errors::{ApiError, invalid},
};

const SECOND: Millis = 1000;
const DAY: Millis = 24 * 3600 * SECOND;
const DEFAULT_BACKUP_EVERY: Millis = 60 * SECOND;
const DEFAULT_KEEP_BACKUPS: Millis = DAY;
/// Limit for each part of a location. S3 limits whole names to 1,024 bytes.
const MAX_LOCATION_BYTES: usize = 800;
/// Limit for each part of the credentials. Session tokens have a few KiB.
const MAX_CREDENTIAL_BYTES: usize = 16 << 10;

/// A valid `SetStoreRequest`.
pub(super) struct StoreChange {
    pub location: BucketLocation,
    pub secrets: Secrets,
    pub request: RequestKey,
    backup_every: Option<Millis>,
    keep_backups: Option<Millis>,
}

impl StoreChange {
    pub fn parse(mut request: SetStoreRequest) -> Result<Self, ApiError> {
        // The hash of the request enters the state, so it must not cover the secrets.
        let secrets = request.secrets.take().unwrap_or_default();
        let location = location(request.location.clone().unwrap_or_default())?;

        Ok(Self {
            secrets: Secrets {
                key: Key::parse(&secrets.key)
                    .map_err(|error| invalid("key", &error.to_string()))?,
                credentials: credentials(&location, secrets, request.host_credentials)?,
            },
            location,
            request: request_key(&request, |request| &mut request.request_id),
            backup_every: period("backupEveryMs", request.backup_every_ms)?,
            keep_backups: period("keepBackupsMs", request.keep_backups_ms)?,
        })
    }

    /// The settings for a cluster without a store.
    pub fn first_settings(&self, owner: u128, sealed_secrets: Vec<u8>) -> BucketSettings {
        BucketSettings {
            location: self.location.clone(),
            sealed_secrets,
            key_id: self.secrets.key.id(),
            owner,
            is_read_only: false,
            backup_every: self.backup_every.unwrap_or(DEFAULT_BACKUP_EVERY),
            keep_backups: self.keep_backups.unwrap_or(DEFAULT_KEEP_BACKUPS),
        }
    }

    /// The settings that replace `current`. A forgotten option must neither expire backups nor send requests to Amazon.
    pub fn next_settings(
        &self,
        current: &BucketSettings,
        sealed_secrets: Vec<u8>,
    ) -> Result<BucketSettings, BucketError> {
        if self.secrets.key.id() != current.key_id {
            return Err(BucketError::WrongKey);
        }

        let mut location = self.location.clone();
        if location.url == current.location.url {
            location.endpoint = location.endpoint.or(current.location.endpoint.clone());
            location.region = location.region.or(current.location.region.clone());
        }

        Ok(BucketSettings {
            location,
            sealed_secrets,
            backup_every: self.backup_every.unwrap_or(current.backup_every),
            keep_backups: self.keep_backups.unwrap_or(current.keep_backups),
            ..current.clone()
        })
    }
}

pub(super) fn location(message: StoreLocation) -> Result<BucketLocation, ApiError> {
    let StoreLocation {
        url,
        endpoint,
        region,
    } = message;
    if [&url, &endpoint, &region]
        .iter()
        .any(|part| part.len() > MAX_LOCATION_BYTES)
    {
        return Err(invalid("location", "is too long"));
    }

    let location = BucketLocation {
        url,
        endpoint: Some(endpoint).filter(|text| !text.is_empty()),
        region: Some(region).filter(|text| !text.is_empty()),
    };
    store::check_location(&location).map_err(|error| invalid("location", &error.to_string()))?;
    if is_folder(&location) && (location.endpoint.is_some() || location.region.is_some()) {
        return Err(invalid("location", "a directory has no endpoint or region"));
    }
    Ok(location)
}

pub(super) fn location_message(location: &BucketLocation) -> StoreLocation {
    StoreLocation {
        url: location.url.clone(),
        endpoint: location.endpoint.clone().unwrap_or_default(),
        region: location.region.clone().unwrap_or_default(),
    }
}

pub(super) fn is_folder(location: &BucketLocation) -> bool {
    location.url.starts_with('/')
}

fn credentials(
    location: &BucketLocation,
    secrets: StoreSecrets,
    of_host: bool,
) -> Result<Credentials, ApiError> {
    let parts = [
        &secrets.access_key_id,
        &secrets.secret_access_key,
        &secrets.session_token,
    ];
    if parts.iter().any(|part| part.len() > MAX_CREDENTIAL_BYTES) {
        return Err(invalid("secrets", "the credentials are too long"));
    }
    let is_static = parts.iter().any(|part| !part.is_empty());

    if is_folder(location) {
        if is_static || of_host {
            return Err(invalid("secrets", "a directory takes no credentials"));
        }
        return Ok(Credentials::None);
    }
    if is_static == of_host {
        return Err(invalid(
            "secrets",
            "an S3 bucket needs either an access key or hostCredentials",
        ));
    }
    if of_host {
        return Ok(Credentials::OfHost);
    }

    Ok(Credentials::Static {
        access_key_id: secrets.access_key_id,
        secret_access_key: secrets.secret_access_key,
        session_token: Some(secrets.session_token).filter(|token| !token.is_empty()),
    })
}

fn period(field: &'static str, time: Millis) -> Result<Option<Millis>, ApiError> {
    if time == 0 {
        return Ok(None);
    }
    if !(SECOND..=3650 * DAY).contains(&time) {
        return Err(invalid(field, "must be between a second and ten years"));
    }
    Ok(Some(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(access_key_id: &str, secret_access_key: &str) -> SetStoreRequest {
        SetStoreRequest {
            location: Some(StoreLocation {
                url: "s3://bucket/prefix".into(),
                ..Default::default()
            }),
            secrets: Some(StoreSecrets {
                key: format!("fpstore1-{}", "A".repeat(43)),
                access_key_id: access_key_id.into(),
                secret_access_key: secret_access_key.into(),
                session_token: String::new(),
            }),
            request_id: "once".into(),
            ..Default::default()
        }
    }

    #[test]
    fn missing_credentials_do_not_mean_those_of_the_host() {
        let error = StoreChange::parse(request("", "")).err().unwrap();
        assert!(
            error.to_string().contains("either an access key"),
            "{error}"
        );
    }

    #[test]
    fn secrets_are_neither_printed_nor_hashed() {
        let first = request("hunter1", "hunter2");
        let change = StoreChange::parse(first.clone()).unwrap();
        let text = format!("{first:?} {:?}", change.secrets);
        assert!(!text.contains("hunter") && !text.contains("AAAA"), "{text}");

        assert_eq!(
            change.request,
            StoreChange::parse(request("other", "values"))
                .unwrap()
                .request
        );
    }

    #[test]
    fn new_credentials_leave_the_other_settings() {
        let change = StoreChange::parse(request("new", "values")).unwrap();
        let mut current = change.first_settings(7, vec![1]);
        current.location.endpoint = Some("http://127.0.0.1:1".into());
        current.location.region = Some("north".into());
        current.keep_backups = 30 * DAY;
        current.is_read_only = true;

        let next = change.next_settings(&current, vec![2]).unwrap();
        assert_eq!(
            next,
            BucketSettings {
                sealed_secrets: vec![2],
                ..current
            }
        );
    }
}
