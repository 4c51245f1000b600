//! `fpagent restore`: restores the cluster's state from a backup, on an existing or a new node.
//! Works on the disk only.

use std::sync::Arc;

use client::failure::Failure;
use common::{backup::Backup, cluster::clock};
use domain::Users;
use serde::Serialize;
use trust::{
    authority::Authority,
    identity::{DataDir, Identity},
    replacement::Known,
};
use ulid::Ulid;

use super::{backup::load, init::check_args, recover};
use crate::{
    offline::{self, NewNode, StoppedNode},
    views::recovery::BackupView,
};
use cli::{
    args::{cluster::InitArgs, recovery::RestoreArgs},
    context::Context,
};

/// The result of `restore`, for JSON and YAML.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Restored<'a> {
    /// Contents of the backup.
    backup: &'a BackupView,
    /// True if the directory was changed.
    done: bool,
    /// Number of the node.
    node_id: u64,
    /// Name of the node.
    name: &'a str,
    /// The node's incarnation of the cluster after the restore.
    incarnation: String,
    /// Where the backup disagrees with this host, and how to settle it.
    conflicts: &'a [String],
}

pub(crate) fn run(context: &Context, args: RestoreArgs) -> Result<(), Failure> {
    let (mut backup, size) = load(&args.file)?;
    if !args.keep_network {
        backup.state.close_networks();
    }
    let view = BackupView::new(&backup, size);
    let users = if args.keep_certificates {
        Users::Keep
    } else {
        Users::Revoke
    };
    let data = DataDir::new(&args.data_dir);
    match (data.identity()?, &args.name) {
        (Some(_), None) => on_existing_node(context, &args, data, &backup, &view, users),
        (Some(identity), Some(_)) => Err(Failure::usage(
            format!(
                "{} holds the node {} already",
                args.data_dir.display(),
                identity.name
            ),
            "leave out --name and --listen to restore the state there, or choose another --data-dir",
        )),
        (None, Some(_)) => on_new_node(
            context,
            &args,
            data,
            &with_read_only_bucket(backup),
            &view,
            users,
        ),
        (None, None) => Err(Failure::usage(
            format!("{} holds no node", args.data_dir.display()),
            "give --name and --listen for a new node, or the --data-dir of an existing one",
        )),
    }
}

/// Restores the state in the directory of an existing node.
fn on_existing_node(
    context: &Context,
    args: &RestoreArgs,
    data: DataDir,
    backup: &Backup,
    view: &BackupView,
    users: Users,
) -> Result<(), Failure> {
    let mut node = StoppedNode::open(data)?;
    let name = node.identity.name.clone();
    let conflicts = node.conflicts(backup, users)?;
    if !args.yes {
        if context.for_people() {
            context.lines(&view.lines())?;
            context.say(format_args!("\n{}", WARNING.replace("NODE", &name)))?;
            say_conflicts(context, &conflicts)?;
        } else {
            print_data(context, view, false, &node.identity, &conflicts)?
        }
        return Err(Failure::refused(
            format!("{name} would be restored to this state"),
            "nothing was changed; read the above, and add --yes to do it",
        ));
    }

    let incarnation = node.restore(backup, users)?;
    if !context.for_people() {
        return print_data(context, view, true, &node.identity, &conflicts);
    }
    context.lines(&view.lines())?;
    say_conflicts(context, &conflicts)?;
    context.say(format_args!(
        "\n{name} continues from this backup, as the only voter of the cluster."
    ))?;
    say_what_is_next(context, args, incarnation, users)
}

const WARNING: &str = "\
With --yes, NODE continues from this backup as the only voter of the cluster. Its own newer state is discarded.
  The cluster then knows nothing that happened after the backup. VMs, snapshots and images of that time stay on their
  nodes. Such VMs keep running, unknown to the cluster (`fpagent doctor` lists them). VMs that were deleted after the
  backup are shown as failed. The current log stays in the data directory, unused.
  Each other node is compared with the backup when it follows. `fpagent status` then lists what is left to settle.";

fn say_conflicts(context: &Context, conflicts: &[String]) -> Result<(), Failure> {
    if conflicts.is_empty() {
        return Ok(());
    }
    context.say(format_args!("\nConflicts:\n  {}", conflicts.join("\n  ")))
}

/// The old cluster may still run, and two clusters would delete each other's objects.
fn with_read_only_bucket(mut backup: Backup) -> Backup {
    if let Some(bucket) = &mut backup.state.bucket {
        Arc::make_mut(&mut bucket.settings).is_read_only = true;
    }
    backup
}

/// Restores the state on a new node, in an empty directory.
fn on_new_node(
    context: &Context,
    args: &RestoreArgs,
    data: DataDir,
    backup: &Backup,
    view: &BackupView,
    users: Users,
) -> Result<(), Failure> {
    let node = InitArgs {
        data_dir: args.data_dir.clone(),
        name: args.name.clone().unwrap_or_default(),
        listen: args.listen.clone().unwrap_or_default(),
        advertise: args.advertise.clone(),
    };
    let new = NewNode {
        advertise: check_args(&node)?,
        name: node.name,
        listen: node.listen,
        replaces_others: false,
    };

    let authority = authority(args, backup)?;
    let known = match &args.authority {
        Some(certs) => Known::load(certs)?,
        None => None,
    };

    let mut restored = backup.state.clone();
    restored.restore_backup(clock::of_host(), users);
    restored.do_without_log();
    if let Some(newest) = Known::newest(known.clone(), Known::of(&backup.state)) {
        restored.put_replacement(clock::of_host(), Some(newest.replacement));
    }
    let mut conflicts = backup.state.conflicts_with_restored(&restored);
    conflicts.extend(backup.state.secret_conflicts(&restored, None));

    data.check(None, &new.name)?;
    let identity = offline::restore_new(&data, new, backup, authority, known, users)?;

    if backup.state.bucket.is_some() {
        eprintln!(
            "This cluster only reads its store. To take the store over, use `fpagent store restore` instead."
        );
    }
    if !context.for_people() {
        return print_data(context, view, true, &identity, &conflicts);
    }
    context.lines(&view.lines())?;
    say_conflicts(context, &conflicts)?;
    context.say(format_args!(
        "\n{} is node {} and the only voter of the cluster, which continues from this backup.",
        identity.name, identity.node
    ))?;
    context.say(format_args!(
        "  remote access        --addr https://{} --certs {}",
        identity.advertise,
        data.admin_certs().display()
    ))?;
    say_what_is_next(context, args, identity.incarnation, users)
}

fn authority(args: &RestoreArgs, backup: &Backup) -> Result<Authority, Failure> {
    let found = match &args.authority {
        Some(certs) => Some(offline::authority_in(backup, certs)?),
        None => offline::authority_of(backup)?,
    };
    found.ok_or_else(|| {
        Failure::refused(
            "the backup does not have the authority's private key, which is needed to create a node that \
             the others and the users trust",
            "give the directory `certs` of a remaining node with --authority, or restore in the data \
             directory of a remaining node",
        )
    })
}

fn say_what_is_next(
    context: &Context,
    args: &RestoreArgs,
    incarnation: Ulid,
    users: Users,
) -> Result<(), Failure> {
    recover::say_what_is_next(context, &args.data_dir, incarnation)?;
    match users {
        Users::Keep => Ok(()),
        Users::Revoke => context.say(
            "  user certificates    are revoked; create new ones on this host: fpagent cert create",
        ),
    }
}

fn print_data(
    context: &Context,
    backup: &BackupView,
    done: bool,
    identity: &Identity,
    conflicts: &[String],
) -> Result<(), Failure> {
    context.data(&Restored {
        backup,
        done,
        node_id: identity.node,
        name: &identity.name,
        incarnation: identity.incarnation.to_string(),
        conflicts,
    })
}
