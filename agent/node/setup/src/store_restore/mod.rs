//! `fpagent store restore`: makes a new host the first node of a cluster of which only the store is left.

mod catalog;

use std::sync::Arc;

use client::{failure::Failure, progress::Progress};
use common::{
    backup::Backup,
    cluster::{clock, vault::OpenVault},
    store_contents,
};
use domain::{BucketLocation, BucketSettings, State, Users};
use futures::future::join_all;
use store::{BucketError, Objects, Secrets};
use trust::{
    authority::Authority,
    identity::DataDir,
    tls::{
        self, AGENT_SERVER_NAME,
        connect::{ConnectError, Target, probe},
    },
};
use ulid::Ulid;

use self::catalog::{Catalog, refused};
use super::init::check_args;
use crate::{
    offline::{self, NewNode},
    store_access,
    views::store_restore::{RebuiltView, StoredBackupView},
};
use cli::{
    args::{cluster::InitArgs, store::StoreRestoreArgs},
    context::Context,
};

pub(crate) async fn run(context: &Context, args: StoreRestoreArgs) -> Result<(), Failure> {
    let access = Access {
        location: store_access::location(&args.bucket)?,
        secrets: Secrets {
            key: store_access::read_key(&args.bucket.key_file)?,
            credentials: store_access::credentials(&args.bucket)?,
        },
    };

    let progress = Progress::spinner("looking for backups");
    let catalogs = catalog::find(&access.location, &access.secrets, args.cluster).await?;
    drop(progress);

    if args.list {
        return list(context, &catalogs);
    }
    restore(
        context,
        &args,
        &access,
        &catalog::choose(catalogs, args.backup)?,
    )
    .await
}

/// How the store is reached now. The backup has how it was reached before.
struct Access {
    location: BucketLocation,
    secrets: Secrets,
}

fn list(context: &Context, catalogs: &[Catalog]) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for catalog in catalogs {
        rows.extend(
            catalog
                .backups
                .iter()
                .map(|(id, bytes)| StoredBackupView::new(catalog.cluster, *id, *bytes)),
        );
    }
    context.list(&rows)
}

async fn restore(
    context: &Context,
    args: &StoreRestoreArgs,
    access: &Access,
    catalog: &Catalog,
) -> Result<(), Failure> {
    let data = DataDir::new(args.data_dir.clone().unwrap_or_default());
    let node = new_node(args, &data)?;

    let id = args.backup.map_or_else(|| catalog.newest(), Ok)?;
    let mut backup = catalog.read(id).await?;
    let authority =
        offline::authority_of(&backup)?.ok_or_else(|| refused(BucketError::SecretsUnreadable))?;
    if args.yes && !args.force {
        refuse_living_cluster(&backup).await?;
    }

    let settings =
        replace_settings(&mut backup.state, access, &authority, args.trial).map_err(refused)?;
    forget_missing_files(&mut backup.state, &catalog.objects).await?;
    backup.state.is_trial |= args.trial;
    if !args.keep_network {
        backup.state.close_networks();
    }

    let mut rebuilt = backup.state.clone();
    node.add_to(&mut rebuilt, clock::of_host())?;
    if !args.keep_certificates {
        rebuilt.withdraw_shares();
    }
    let source = StoredBackupView::new(catalog.cluster, id, catalog.backups[&id]);
    let mut view = RebuiltView::new(source, &backup.state, &rebuilt);
    if !args.yes && !args.trial {
        show(context, &view)?;
        return Err(Failure::refused(
            "nothing was changed",
            "if the old cluster is gone, add --yes to take its store over; --trial only reads the store",
        ));
    }

    // The claim comes first: after a failure in between, the same command can run again.
    if !args.trial {
        let objects =
            Objects::open(catalog.cluster, &settings, &access.secrets).map_err(refused)?;
        objects.claim().await.map_err(refused)?;
    }
    let users = if args.keep_certificates {
        Users::Keep
    } else {
        Users::Revoke
    };
    offline::restore_new(&data, node, &backup, authority, None, users)?;

    view.done = true;
    show(context, &view)?;
    say_what_is_next(context, args, &data)
}

fn new_node(args: &StoreRestoreArgs, data: &DataDir) -> Result<NewNode, Failure> {
    let node = InitArgs {
        data_dir: data.root().to_owned(),
        name: args.name.clone().unwrap_or_default(),
        listen: args.listen.clone().unwrap_or_default(),
        advertise: args.advertise.clone(),
    };
    let advertise = check_args(&node)?;

    if data.check(None, &node.name)?.is_some() {
        return Err(Failure::refused(
            format!(
                "{} holds the node {} already",
                data.root().display(),
                node.name
            ),
            "choose an empty --data-dir",
        ));
    }
    Ok(NewNode {
        name: node.name,
        listen: node.listen,
        advertise,
        replaces_others: true,
    })
}

/// An idle cluster writes nothing to its store, so only its nodes can tell that it lives.
async fn refuse_living_cluster(backup: &Backup) -> Result<(), Failure> {
    let _progress = Progress::spinner("checking that the old nodes are gone");
    let config = tls::client::for_probe(backup.about.authority.clone().into())?;

    let probes = backup.state.nodes.values().map(|node| {
        let target = Target::Tls {
            address: node.address.clone(),
            server_name: AGENT_SERVER_NAME.to_owned(),
            config: Arc::clone(&config),
        };
        async move { answers(&target).await.then_some(node) }
    });

    match join_all(probes).await.into_iter().flatten().next() {
        None => Ok(()),
        Some(node) => Err(Failure::refused(
            format!(
                "the cluster still runs: its node {} answers at {}",
                node.name, node.address
            ),
            "stop its agents, or rehearse with --trial; --force takes the store away from it",
        )),
    }
}

/// A node proves that it belongs to the cluster, and then refuses the probe, which has no certificate.
async fn answers(target: &Target) -> bool {
    matches!(
        probe(target).await,
        Ok(()) | Err(ConnectError::Refused { .. })
    )
}

/// Gives the state the present location and credentials and, unless it is for a trial, a new owner.
fn replace_settings(
    state: &mut State,
    access: &Access,
    authority: &Authority,
    is_trial: bool,
) -> Result<BucketSettings, BucketError> {
    let vault = OpenVault::open(state, authority).ok_or(BucketError::SecretsUnreadable)?;
    let bucket = state.bucket.as_mut().ok_or(BucketError::NotSet)?;

    let settings = Arc::make_mut(&mut bucket.settings);
    settings.location = access.location.clone();
    settings.sealed_secrets = vault
        .encrypt_bucket_secrets(&access.secrets)
        .map_err(|_| BucketError::NoRandomness)?;
    settings.is_read_only = is_trial;
    if !is_trial {
        settings.owner = Ulid::generate().0;
    }
    Ok(settings.clone())
}

async fn forget_missing_files(state: &mut State, objects: &Objects) -> Result<(), Failure> {
    let bucket = state
        .bucket
        .as_ref()
        .ok_or_else(|| refused(BucketError::NotSet))?;
    let progress = Progress::things("checking files", bucket.files.len() as u64);

    let missing = store_contents::missing_uploads(objects, bucket, || progress.another())
        .await
        .map_err(refused)?;
    state
        .lose_uploads(clock::of_host(), missing)
        .map_err(|rejection| Failure::refused(rejection, ""))
}

fn show(context: &Context, view: &RebuiltView) -> Result<(), Failure> {
    if context.for_people() {
        context.lines(&view.lines())
    } else {
        context.data(view)
    }
}

fn say_what_is_next(
    context: &Context,
    args: &StoreRestoreArgs,
    data: &DataDir,
) -> Result<(), Failure> {
    if !context.for_people() {
        return Ok(());
    }

    let store = if args.trial {
        "only reads"
    } else {
        "has taken over"
    };
    let users = if args.keep_certificates {
        "are valid as in the backup; repeat later revocations"
    } else {
        "are revoked; create new ones with fpagent cert create and fpagent key create"
    };
    context.say(format_args!(
        "\nThis host is the only node of the restored cluster, which {store} the store."
    ))?;
    context.say(format_args!(
        "  start it             fpagent run --data-dir {}",
        data.root().display()
    ))?;
    if args.trial {
        context.say("  shared volumes       hang until you copy CLUSTER-ID in --volumes to CLUSTER-ID.trial")?;
    }
    context.say("  let others join      fpagent token create")?;
    context.say(format_args!("  certificates, keys   {users}"))
}
