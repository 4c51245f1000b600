//! Takes a store's location, credentials and key from the arguments, the AWS variables and the key file.

use std::{env, fs::File, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::Path};

use client::failure::Failure;
use domain::BucketLocation;
use store::{BucketError, Credentials, Key};
use trust::{TrustError, files};
use zeroize::Zeroizing;

use cli::{args::store::BucketArgs, text};

pub(crate) fn location(args: &BucketArgs) -> Result<BucketLocation, Failure> {
    let url = args
        .location
        .strip_prefix("file://")
        .unwrap_or(&args.location);
    let mut location = BucketLocation {
        url: url.trim_end_matches('/').to_owned(),
        endpoint: args.endpoint.clone(),
        region: args.region.clone(),
    };

    if is_s3(args) {
        let endpoint = variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]);
        location.endpoint = location.endpoint.or(endpoint);
        location.region = location
            .region
            .or(variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
    } else if args.endpoint.is_some() || args.region.is_some() || args.host_credentials {
        return Err(Failure::usage(
            "--endpoint, --region and --host-credentials need s3://BUCKET/PREFIX",
            "",
        ));
    }

    store::check_location(&location).map_err(|error| Failure::usage(error, ""))?;
    Ok(location)
}

pub(crate) fn credentials(args: &BucketArgs) -> Result<Credentials, Failure> {
    if !is_s3(args) {
        return Ok(Credentials::None);
    }
    if args.host_credentials {
        return Ok(Credentials::OfHost);
    }

    Ok(Credentials::Static {
        access_key_id: credential("AWS_ACCESS_KEY_ID")?,
        secret_access_key: credential("AWS_SECRET_ACCESS_KEY")?,
        session_token: variable(&["AWS_SESSION_TOKEN"]),
    })
}

pub(crate) fn read_key(file: &Path) -> Result<Key, Failure> {
    let content = Zeroizing::new(text::decode_lossy(&Zeroizing::new(files::read(file)?)));
    Key::parse(&content)
        .map_err(|error| Failure::refused(format!("{}: {error}", file.display()), ""))
}

/// Writes a new key, durably and only for its owner. Never replaces a file.
pub(crate) fn create_key(file: &Path) -> Result<Key, Failure> {
    let key = Key::generate().map_err(|error| Failure::refused(error, ""))?;
    let content = Zeroizing::new(format!(
        "# The key of a Forky Pig store, with the id {}. Nothing can be restored without it.\n{}\n",
        key.id(),
        *key.to_text()
    ));

    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file);
    created
        .and_then(|mut created| {
            created.write_all(content.as_bytes())?;
            created.sync_all()
        })
        .map_err(TrustError::file("create", file))?;
    files::sync_parent(file)?;
    Ok(key)
}

fn is_s3(args: &BucketArgs) -> bool {
    args.location.starts_with("s3://")
}

fn credential(name: &str) -> Result<String, Failure> {
    let hint = "sudo drops them without -E; for the role of each host, use --host-credentials";
    variable(&[name]).ok_or_else(|| Failure::usage(BucketError::NoCredentials, hint))
}

/// The value of the first of these variables that has one.
fn variable(names: &[&str]) -> Option<String> {
    names
        .iter()
        .filter_map(|name| env::var(name).ok())
        .map(|value| value.trim().to_owned())
        .find(|value| !value.is_empty())
}
