//! `fpagent join`: adds this host to an existing cluster.

use std::{
    io::Read as _,
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use client::{
    ask,
    failure::{Failure, FailureKind},
    progress::Progress,
    reach::Reach,
};
use proto::v1::{self, JoinRequest, WithdrawJoinRequest};
use rustls::pki_types::CertificateDer;
use trust::{
    TrustError,
    authority::{Authority, Credentials, certificate_request, fingerprint},
    identity::{DataDir, Identity, LocalNode, Member, Prepared},
    replacement::Known,
    token::JoinToken,
};
use ulid::Ulid;

use super::init::{PreparedView, check_args, check_free};
use cli::{
    args::cluster::{InitArgs, JoinArgs},
    context::Context,
};

/// Time limit to tell the cluster about a join that failed on this host.
const WITHDRAWAL: Duration = Duration::from_secs(5);
const DEFAULT_PORT: u16 = 7400;

/// Connects to the addresses in a token.
pub(crate) fn reach_with(token: &JoinToken, timeout: Duration) -> Result<Reach, Failure> {
    let tls = trust::tls::client::for_joiner(token)?;
    Ok(Reach::for_joiner(&token.addresses, &tls, timeout))
}

pub(crate) async fn run(context: &Context, args: JoinArgs) -> Result<(), Failure> {
    let token: JoinToken = read_token(&args.token)?
        .parse()
        .map_err(TrustError::Token)?;
    let dir = DataDir::new(&args.data_dir);
    if let Some(identity) = existing_node(&dir, &token)? {
        return print_unchanged(context, &identity, &dir);
    }

    let node = with_defaults(args, &token)?;
    let advertise = check_args(&node)?;

    // Check this host first, so that the cluster is not asked for a node that could not be stored
    // here.
    dir.check(None, &node.name)?;
    check_free(&node.listen, "--listen")?;
    let reserved = dir.reserve()?;

    let reach = reach_with(&token, context.global.timeout())?
        .retrying_for(context.global.timeout.unwrap_or_default());
    let progress = Progress::spinner("joining");
    let joined = tokio::select! {
        joined = request_membership(&reach, &token, node, advertise) => joined,
        _ = tokio::signal::ctrl_c() => Err(JoinFailure::Maybe(Failure::refused("interrupted", ""))),
    };
    let prepared = joined.and_then(|Admission { node, .. }| {
        let prepared = reserved.prepare(&node, None);
        let prepared = prepared.map_err(|error| JoinFailure::Maybe(error.into()))?;
        Ok((node, prepared))
    });
    drop(progress);

    match prepared {
        Ok((node, Prepared::New)) => print_joined(context, &node.identity, &dir),
        Ok((_, Prepared::Already(identity))) => print_unchanged(context, &identity, &dir),
        Err(JoinFailure::Refused(failure)) => Err(failure),
        Err(JoinFailure::Maybe(failure)) => Err(withdraw(&token, failure).await),
    }
}

/// Chooses what the user has left out, so that all hosts of a scaling group can run the same command.
pub(super) fn with_defaults(args: JoinArgs, token: &JoinToken) -> Result<InitArgs, Failure> {
    let listen = args.listen.or_else(|| {
        token
            .addresses
            .iter()
            .find_map(|member| address_towards(member))
    });
    let listen = listen.ok_or_else(|| {
        Failure::refused(
            format!("this host has no route to {}", token.addresses.join(", ")),
            "check its network, or set --listen",
        )
    })?;

    Ok(InitArgs {
        data_dir: args.data_dir,
        name: args.name.unwrap_or_else(unique_name),
        listen,
        advertise: args.advertise,
    })
}

/// The address from which this host reaches `member`, with the default port. Sends nothing to the member.
fn address_towards(member: &str) -> Option<String> {
    ["0.0.0.0:0", "[::]:0"].into_iter().find_map(|any| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(member).ok()?;
        Some(SocketAddr::new(socket.local_addr().ok()?.ip(), DEFAULT_PORT).to_string())
    })
}

/// Clouds use the names of hosts again, while a dead node may still have its name.
pub(super) fn unique_name() -> String {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy().to_ascii_lowercase();
    let label = host
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .next();
    let label = label.filter(|label| trust::names::check_name(label).is_ok());
    format!(
        "{:.56}-{:06x}",
        label.unwrap_or("node"),
        Ulid::generate().random() & 0xff_ffff
    )
}

fn print_joined(context: &Context, identity: &Identity, dir: &DataDir) -> Result<(), Failure> {
    if !context.for_people() {
        return context.data(&PreparedView::new("new", identity, dir));
    }

    let Identity {
        cluster,
        node: number,
        name,
        ..
    } = identity;
    context.say(format_args!(
        "{name} is node {number} of the cluster {cluster}."
    ))?;
    context.say(format_args!(
        "  start it            fpagent run --data-dir {}",
        dir.root().display()
    ))
}

/// Why a join failed.
pub(super) enum JoinFailure {
    /// The cluster refused, and has no record of this host.
    Refused(Failure),
    /// The cluster may have added this host.
    Maybe(Failure),
}

/// A node that the cluster has added.
pub(super) struct Admission {
    pub node: LocalNode,
    pub is_ephemeral: bool,
}

/// Asks the cluster to add this host.
pub(super) async fn request_membership(
    reach: &Reach,
    token: &JoinToken,
    args: InitArgs,
    advertise: String,
) -> Result<Admission, JoinFailure> {
    let (key, csr) = certificate_request().map_err(|error| JoinFailure::Refused(error.into()))?;
    let request = JoinRequest {
        name: args.name.clone(),
        address: advertise.clone(),
        csr: csr.into(),
        newest_version: domain::version::NEWEST,
        features: domain::features::supported().iter().cloned().collect(),
        // A new id for each call: an earlier join may have been answered, and two nodes must not
        // get the same number.
        request_id: Ulid::generate().to_string(),
    };

    let answer = ask!(reach, join.join, request.clone()).map_err(|failure| match failure.kind {
        FailureKind::Refused => JoinFailure::Refused(failure),
        _ => JoinFailure::Maybe(failure),
    })?;

    let identity = Identity {
        cluster: parse_id(&answer.cluster_id)?,
        incarnation: parse_id(&answer.incarnation)?,
        node: answer.node_id,
        name: args.name,
        listen: args.listen,
        advertise,
        members: answer.nodes.iter().map(member).collect(),
    };
    let is_ephemeral = answer
        .nodes
        .iter()
        .any(|node| node.id == answer.node_id && node.ephemeral);
    let node = accept(answer, identity, key, token).map_err(JoinFailure::Maybe)?;
    Ok(Admission { node, is_ephemeral })
}

fn parse_id(text: &str) -> Result<Ulid, JoinFailure> {
    let problem = "the cluster answered with an invalid id";
    Ulid::from_string(text).map_err(|_| JoinFailure::Maybe(Failure::refused(problem, "")))
}

/// Tells the cluster that this host does not join. If the message is lost, the cluster forgets the
/// host after a while.
pub(super) async fn withdraw(token: &JoinToken, failure: Failure) -> Failure {
    let reported = async {
        let reach = reach_with(token, WITHDRAWAL)?;
        let request = WithdrawJoinRequest {};
        ask!(reach, join.withdraw_join, request)
    };
    match reported.await {
        Ok(_) => failure,
        Err(_) => failure.and(
            "if the cluster has added this host, it forgets the host after a while; until then the same \
             token can be used again",
        ),
    }
}

/// Returns the node in the data directory, if it belongs to the token's cluster.
fn existing_node(dir: &DataDir, token: &JoinToken) -> Result<Option<Identity>, Failure> {
    let Some(identity) = dir.identity()? else {
        return Ok(None);
    };
    let node = dir.load()?;
    let known = node.replacement.as_ref();
    let is_known = known.is_some_and(|known| known.names(&token.authority));
    if is_known || node.authority.fingerprint() == token.authority {
        return Ok(Some(identity));
    }
    let path = dir.root().to_owned();
    let cluster = identity.cluster.to_string();
    Err(TrustError::OtherCluster { path, cluster }.into())
}

fn print_unchanged(context: &Context, identity: &Identity, dir: &DataDir) -> Result<(), Failure> {
    if !context.for_people() {
        return context.data(&PreparedView::new("already", identity, dir));
    }
    let name = &identity.name;
    let number = identity.node;
    let cluster = identity.cluster;
    context.say(format_args!(
        "{} is node {number} ({name}) of the cluster {cluster} already; nothing was changed.",
        dir.root().display()
    ))
}

/// Accepts the cluster's answer only if it matches the authority that the token pins, and the
/// request.
fn accept(
    answer: v1::JoinResponse,
    identity: Identity,
    key: rustls::pki_types::PrivateKeyDer<'static>,
    token: &JoinToken,
) -> Result<LocalNode, Failure> {
    let known = read_replacement(&answer.replacement)?;
    let shown = fingerprint(&CertificateDer::from(answer.authority_certificate.as_ref()));
    // While the authority is being replaced, the token may pin the old or the new one.
    let is_replaced = known
        .as_ref()
        .is_some_and(|known| known.names(&token.authority) && known.names(&shown));
    if shown != token.authority && !is_replaced {
        return Err(Failure::refused(
            "the authority of the cluster is not the one in the token",
            "",
        ));
    }

    let authority = Authority::from_der(
        identity.cluster,
        &answer.authority_certificate,
        &answer.authority_key,
    )?;
    let credentials = Credentials {
        certificate: CertificateDer::from(answer.certificate.to_vec()),
        key,
    };
    credentials.check()?;

    Ok(LocalNode {
        identity,
        authority,
        credentials,
        replacement: known,
    })
}

/// Reads what the cluster knows about the replacement of its authority, if there was one.
fn read_replacement(bytes: &[u8]) -> Result<Option<Known>, Failure> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Known::read(bytes).map(Some).map_err(|error| {
        let problem = "cannot read the cluster's information about its authority";
        Failure::refused(format!("{problem}: {error}"), "")
    })
}

fn member(node: &v1::Node) -> Member {
    Member {
        id: node.id,
        name: node.name.clone(),
        address: node.address.clone(),
    }
}

fn read_token(argument: &str) -> Result<String, Failure> {
    if argument != "-" {
        return Ok(argument.to_owned());
    }
    let mut text = String::new();
    let read = std::io::stdin().take(16_384).read_to_string(&mut text);
    read.map_err(|error| Failure::refused(format!("cannot read the token: {error}"), ""))?;
    Ok(text)
}
