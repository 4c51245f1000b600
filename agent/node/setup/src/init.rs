//! `fpagent init`: creates the first node of a new cluster. Works on the disk only.

use std::{io::ErrorKind, net::TcpListener};

use serde::Serialize;
use trust::{
    authority::Authority,
    identity::{DataDir, Identity, LocalNode, Member, Prepared},
    names,
};
use ulid::Ulid;

use cli::{args::cluster::InitArgs, context::Context};

use client::failure::Failure;

/// The result of `init` and `join`, for JSON and YAML.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PreparedView {
    /// `new` for a created node, `already` if the directory had this node before.
    pub outcome: &'static str,
    pub cluster_id: String,
    /// Number of the node.
    pub node_id: u64,
    /// Name of the node.
    pub name: String,
    /// Address at which other nodes reach this one.
    pub address: String,
    /// Data directory of the node.
    pub data_dir: String,
}

impl PreparedView {
    /// Describes the node in `dir`.
    pub fn new(outcome: &'static str, identity: &Identity, dir: &DataDir) -> Self {
        Self {
            outcome,
            cluster_id: identity.cluster.to_string(),
            node_id: identity.node,
            name: identity.name.clone(),
            address: identity.advertise.clone(),
            data_dir: dir.root().display().to_string(),
        }
    }
}

/// Checks the name and the addresses. Returns the address at which other nodes reach this one.
pub fn check_args(args: &InitArgs) -> Result<String, Failure> {
    let advertise = args.advertise.as_ref().unwrap_or(&args.listen);
    names::check_name(&args.name)
        .and_then(|()| names::check_address(&args.listen))
        .and_then(|()| names::check_advertised(advertise))
        .map_err(|error| Failure::usage(error, ""))?;
    Ok(advertise.clone())
}

/// Refuses an address that another program listens on, because the agent could not start there.
/// Other errors are ignored: whether the address belongs to this host shows when the agent starts.
pub fn check_free(listen: &str, option: &str) -> Result<(), Failure> {
    match TcpListener::bind(listen) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => Err(Failure::refused(
            format!("{listen} is in use by another program"),
            &format!("stop that program, or choose another address with {option}"),
        )),
        Ok(_) | Err(_) => Ok(()),
    }
}

pub(crate) fn run(context: &Context, args: InitArgs) -> Result<(), Failure> {
    let advertise = check_args(&args)?;
    let dir = DataDir::new(&args.data_dir);
    if let Some(identity) = dir.check(None, &args.name)? {
        return print_unchanged(context, &identity, &dir);
    }
    check_free(&args.listen, "--listen")?;

    let cluster = Ulid::generate();
    let authority = Authority::create(cluster)?;
    let credentials = authority.issue_node(1, &args.name)?;
    let admin = authority.issue_admin("admin")?;

    let identity = Identity {
        cluster,
        incarnation: cluster,
        node: 1,
        name: args.name.clone(),
        listen: args.listen,
        advertise: advertise.clone(),
        members: vec![Member {
            id: 1,
            name: args.name,
            address: advertise,
        }],
    };
    let node = LocalNode {
        identity,
        authority,
        credentials,
        replacement: None,
    };

    match dir.prepare(&node, Some(&admin))? {
        Prepared::New => print_created(context, &node.identity, &dir),
        Prepared::Already(identity) => print_unchanged(context, &identity, &dir),
    }
}

fn print_created(context: &Context, identity: &Identity, dir: &DataDir) -> Result<(), Failure> {
    if !context.for_people() {
        return context.data(&PreparedView::new("new", identity, dir));
    }

    let shown = dir.root().display();
    context.say(format_args!(
        "{} is the first node of the new cluster {}.",
        identity.name, identity.cluster
    ))?;
    context.say(format_args!(
        "  start it            fpagent run --data-dir {shown}"
    ))?;
    context.say("  let others join     fpagent token create")?;
    context.say(format_args!(
        "  remote access       --addr https://{} --certs {}",
        identity.advertise,
        dir.admin_certs().display()
    ))
}

fn print_unchanged(context: &Context, identity: &Identity, dir: &DataDir) -> Result<(), Failure> {
    if !context.for_people() {
        return context.data(&PreparedView::new("already", identity, dir));
    }
    let Identity { name, cluster, .. } = identity;
    context.say(format_args!(
        "{} holds the node {name} of the cluster {cluster} already; nothing was changed.",
        dir.root().display()
    ))
}
