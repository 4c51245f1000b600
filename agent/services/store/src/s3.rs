//! The client of an S3 service. Services differ in how they want requests, and say so only in a refusal.

use std::{sync::Arc, time::Duration};

use object_store::{
    BackoffConfig, ClientConfigKey, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
};
use parking_lot::Mutex;
use reqwest::Url;

use crate::{
    credentials::Credentials,
    errors::{BucketError, Demand},
    transport::Connector,
};

/// For a service that refuses requests or connections. Callers that can wait longer repeat their request.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(20),
        max_backoff: Duration::from_millis(500),
        base: 3.0,
    },
    max_retries: 100,
    retry_timeout: Duration::from_secs(5),
};

pub(crate) struct Service {
    bucket: String,
    endpoint: Option<String>,
    pub(crate) credentials: Credentials,
    client: Mutex<Client>,
}

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) store: Arc<dyn ObjectStore>,
    builder: Arc<AmazonS3Builder>,
    /// The demands of the service that this client meets.
    meets: Vec<Demand>,
}

impl Service {
    /// Sends no request.
    pub(crate) fn open(
        bucket: &str,
        location: &domain::BucketLocation,
        credentials: &Credentials,
    ) -> Result<Self, BucketError> {
        // Fails only if the process has a provider already.
        #[expect(deprecated, reason = "see `rustls` in the workspace's Cargo.toml")]
        let _installed = rustls::crypto::ring::default_provider().install_default();

        let mut builder = with_credentials(credentials)?
            .with_bucket_name(bucket)
            .with_retry(RETRIES)
            .with_config(
                AmazonS3ConfigKey::Client(ClientConfigKey::ConnectTimeout),
                "3s",
            )
            .with_http_connector(Connector)
            // Objects are authenticated by their encryption, so hashing them for the signature would add nothing.
            .with_unsigned_payload(true);
        if let Some(region) = &location.region {
            builder = builder.with_region(region);
        }
        if let Some(endpoint) = &location.endpoint {
            builder = builder
                .with_config(
                    AmazonS3ConfigKey::S3Endpoint,
                    endpoint.trim_end_matches('/'),
                )
                .with_allow_http(endpoint.starts_with("http://"));
        }

        Ok(Self {
            bucket: bucket.to_owned(),
            endpoint: builder
                .get_config_value(&AmazonS3ConfigKey::S3Endpoint)
                .or(builder.get_config_value(&AmazonS3ConfigKey::Endpoint)),
            credentials: credentials.clone(),
            client: Mutex::new(Client::build(builder, Vec::new())?),
        })
    }

    pub(crate) fn client(&self) -> Client {
        self.client.lock().clone()
    }

    /// Makes all later requests meet a demand for which the service has refused one of `refused`. Returns `false` if
    /// another attempt would not help.
    pub(crate) fn adapt(&self, refused: &Client, demand: Demand) -> Result<bool, BucketError> {
        let mut client = self.client.lock();
        if client.meets.contains(&demand) {
            return Ok(!refused.meets.contains(&demand));
        }

        let builder = AmazonS3Builder::clone(&client.builder);
        let builder = match (demand, &self.endpoint) {
            (Demand::Checksums, _) => builder.with_checksum_algorithm(Checksum::SHA256),
            (Demand::BucketInHostName, None) => builder.with_virtual_hosted_style_request(true),
            (Demand::BucketInHostName, Some(endpoint)) => {
                let Some(endpoint) = below(endpoint, &self.bucket) else {
                    return Ok(false);
                };
                builder
                    .with_virtual_hosted_style_request(true)
                    .with_config(AmazonS3ConfigKey::S3Endpoint, endpoint)
            }
        };
        *client = Client::build(builder, [&client.meets[..], &[demand]].concat())?;
        Ok(true)
    }
}

impl Client {
    fn build(builder: AmazonS3Builder, meets: Vec<Demand>) -> Result<Self, BucketError> {
        let store = builder
            .clone()
            .build()
            .map_err(|error| BucketError::of("", &error, &Credentials::None))?;
        Ok(Self {
            store: Arc::new(store),
            builder: Arc::new(builder),
            meets,
        })
    }
}

/// Puts a bucket's name in front of the host of an endpoint. `None` if the host is an IP address.
fn below(endpoint: &str, bucket: &str) -> Option<String> {
    let mut url = Url::parse(endpoint).ok()?;
    url.set_host(Some(&format!("{bucket}.{}", url.domain()?)))
        .ok()?;
    Some(url.as_str().trim_end_matches('/').to_owned())
}

fn with_credentials(credentials: &Credentials) -> Result<AmazonS3Builder, BucketError> {
    match credentials {
        Credentials::None => Err(BucketError::NoCredentials),
        Credentials::OfHost => Ok(AmazonS3Builder::from_env()),
        Credentials::Static {
            access_key_id,
            secret_access_key,
            session_token,
        } => {
            let mut values = [access_key_id, secret_access_key]
                .into_iter()
                .chain(session_token);
            if values
                .any(|value| value.is_empty() || !value.bytes().all(|byte| byte.is_ascii_graphic()))
            {
                return Err(BucketError::BadCredentials);
            }

            let mut builder = AmazonS3Builder::new()
                .with_access_key_id(access_key_id)
                .with_secret_access_key(secret_access_key);
            if let Some(token) = session_token {
                builder = builder.with_token(token);
            }
            Ok(builder)
        }
    }
}
