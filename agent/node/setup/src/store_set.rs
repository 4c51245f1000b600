//! `fpagent store set`.

use std::path::Path;

use cli::{
    args::store::SetStoreArgs,
    commands::store::{get, print},
    context::Context,
};
use client::{change, failure::Failure, progress::Progress, reach::Reach};
use proto::v1::{SetStoreRequest, StoreLocation, StoreSecrets};
use store::{Credentials, Key};

use crate::store_access;

pub(crate) async fn run(context: &Context, args: SetStoreArgs) -> Result<(), Failure> {
    let location = store_access::location(&args.bucket)?;
    let credentials = store_access::credentials(&args.bucket)?;
    let reach = context.reach()?;
    let key = read_or_create_key(&reach, &args.bucket.key_file).await?;

    let secrets = secrets(&key, credentials);
    if !secrets.session_token.is_empty() {
        eprintln!(
            "these credentials expire: repeat the command in time, or use --host-credentials"
        );
    }
    let request = SetStoreRequest {
        location: Some(StoreLocation {
            url: location.url,
            endpoint: location.endpoint.unwrap_or_default(),
            region: location.region.unwrap_or_default(),
        }),
        secrets: Some(secrets),
        host_credentials: args.bucket.host_credentials,
        backup_every_ms: args.backup_every.map_or(0, units::millis),
        keep_backups_ms: args.keep_backups.map_or(0, units::millis),
        request_id: args.change.id(),
    };

    let progress = Progress::spinner("trying the store on each node");
    let store = change!(reach, store.set_store, request)?;
    drop(progress);
    print(context, store)
}

/// A new key is on disk before the cluster gets it, so nothing is ever encrypted with a key that nobody has.
async fn read_or_create_key(reach: &Reach, file: &Path) -> Result<Key, Failure> {
    if file.exists() {
        return store_access::read_key(file);
    }

    let store = get(reach).await?;
    if store.location.is_some() {
        return Err(Failure::refused(
            format!(
                "{} does not exist, and the cluster's store has a key already",
                file.display()
            ),
            &format!("name the file of the key with the id {}", store.key_id),
        ));
    }

    let key = store_access::create_key(file)?;
    eprintln!(
        "created the key {}: keep a copy outside the cluster, because nothing can be restored without it",
        file.display()
    );
    Ok(key)
}

fn secrets(key: &Key, credentials: Credentials) -> StoreSecrets {
    let key = key.to_text().to_string();
    match credentials {
        Credentials::None | Credentials::OfHost => StoreSecrets {
            key,
            ..StoreSecrets::default()
        },
        Credentials::Static {
            access_key_id,
            secret_access_key,
            session_token,
        } => StoreSecrets {
            key,
            access_key_id,
            secret_access_key,
            session_token: session_token.unwrap_or_default(),
        },
    }
}
