//! `fpagent run --join-token-file`: makes this host a member before its agent starts.
//!
//! | the data directory holds | what happens |
//! |---|---|
//! | no node | The host joins |
//! | a node that has left or was removed | The host joins as a new node. Only then is the directory cleared, so a bad token changes nothing |
//! | a member | The token is not used, and may have expired. The node follows a change of its IP address |
//!
//! A node that was removed while its host was off still looks like a member. Its agent learns the truth, marks the
//! directory and fails, and its next start joins.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _},
    path::Path,
    thread,
    time::Duration,
};

use client::failure::{Failure, FailureKind};
use common::options::RunOptions;
use os::backoff::Backoff;
use proto::v1::Reason;
use tokio::{
    runtime::Builder,
    time::{Instant, sleep},
};
use trust::{
    TrustError,
    identity::{DataDir, Identity},
    token::JoinToken,
};

use super::{
    init::{check_args, check_free},
    join::{self, Admission, JoinFailure},
};
use cli::{args::cluster::JoinArgs, text};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
const BACKOFF: Backoff = Backoff::from_millis(500, 10_000);
/// A node that catches up may refuse a new token.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A cloud may give this host the address of one that has just vanished, which the cluster still takes for online.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Does nothing without a token. Waits for as long as the cluster is away, and fails only if trying again would not help.
pub fn join_at_start(options: &mut RunOptions) -> Result<(), Failure> {
    let Some(file) = options.present_token_file().map(Path::to_owned) else {
        return Ok(());
    };

    let dir = DataDir::new(&options.data_dir);
    if !dir.is_removed()
        && let Some(identity) = dir.identity()?
    {
        if options.listen.is_none() {
            options.listen = new_listen_address(&identity, &file);
        }
        return Ok(());
    }

    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Failure::refused(format!("cannot start: {error}"), ""))?;
    runtime
        .block_on(join(options, &dir, &file))
        .map_err(|failure| {
            let problem = format!(
                "cannot join with the token in {}: {}",
                file.display(),
                failure.message()
            );
            Failure::new(failure.kind, problem, "")
        })
}

/// Returns the host's present address, if it no longer has the saved one. Waits until that one is back, as after the start of a
/// tunnel, or until a member answers on another one.
fn new_listen_address(identity: &Identity, token_file: &Path) -> Option<String> {
    let saved: SocketAddr = identity.listen.parse().ok()?;
    let others = identity
        .members
        .iter()
        .filter(|member| member.id != identity.node);
    let mut members = read_token(token_file).map_or_else(|_| Vec::new(), |token| token.addresses);
    members.extend(others.map(|member| member.address.clone()));

    let mut failures = 0;
    while TcpListener::bind((saved.ip(), 0))
        .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    {
        if let Some(own) = members
            .iter()
            .find_map(|member| own_address_towards(member))
        {
            let address = SocketAddr::new(own, saved.port());
            eprintln!(
                "fpagent: this host no longer has the address {}; the node moves to {address}",
                saved.ip()
            );
            return Some(address.to_string());
        }

        if failures == 0 {
            eprintln!(
                "fpagent: this host lacks the address {}, and reaches no member from another; waiting",
                saved.ip()
            );
        }
        thread::sleep(BACKOFF.pause(failures));
        failures += 1;
    }
    None
}

/// The address from which a connection to `member` succeeds.
fn own_address_towards(member: &str) -> Option<IpAddr> {
    let mut addresses = member.to_socket_addrs().ok()?;
    let connection =
        addresses.find_map(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).ok())?;
    Some(connection.local_addr().ok()?.ip())
}

async fn join(options: &RunOptions, dir: &DataDir, file: &Path) -> Result<(), Failure> {
    let token = read_token(file)?;
    // With one name for all attempts, a later one replaces an earlier one whose answer was lost.
    let name = options.join_name.clone().unwrap_or_else(join::unique_name);
    let reserved = dir.reserve()?;
    if dir.is_removed() {
        reserved.check_removed()?;
    } else {
        dir.check(None, &name)?;
    }

    let Admission { node, is_ephemeral } = keep_asking(options, &token, &name).await?;
    let prepared = reserved.clear_removed().and_then(|kept| {
        reserved.set_ephemeral(is_ephemeral)?;
        reserved.prepare(&node, None)?;
        Ok(kept)
    });
    match prepared {
        Ok(None) => {}
        Ok(Some(kept)) => eprintln!(
            "fpagent: the cluster may lack some files of the removed node, so they are kept in {}; delete that when you do not need it",
            kept.display()
        ),
        Err(error) => return Err(join::withdraw(&token, error.into()).await),
    }

    let Identity { cluster, node, .. } = node.identity;
    eprintln!("fpagent: {name} has joined the cluster {cluster} as node {node}");
    Ok(())
}

async fn keep_asking(
    options: &RunOptions,
    token: &JoinToken,
    name: &str,
) -> Result<Admission, Failure> {
    let mut refused_at = None;
    let mut last_problem = String::new();
    let mut failures = 0;
    loop {
        let failure = match ask(options, token, name).await {
            Ok(admission) => return Ok(admission),
            Err(JoinFailure::Refused(failure) | JoinFailure::Maybe(failure)) => failure,
        };

        let mut refused_for = || refused_at.get_or_insert_with(Instant::now).elapsed();
        let may_pass = match failure.kind {
            FailureKind::Unreachable | FailureKind::TimedOut => {
                refused_at = None;
                true
            }
            // The host has lost its data directory, and the leader has yet to remove its predecessor.
            // A node that is online or permanent keeps its name.
            _ if failure.reason == Reason::NameTaken => {
                refused_for() < options.lost_after + options.remove_dead_after + ADDRESS_TIMEOUT
            }
            _ if failure.reason == Reason::InvalidField => refused_for() < ADDRESS_TIMEOUT,
            _ => refused_for() < REFUSAL_TIMEOUT,
        };
        if !may_pass {
            return Err(failure);
        }

        if last_problem != failure.message() {
            failure.message().clone_into(&mut last_problem);
            eprintln!("fpagent: cannot join yet, and keeps trying: {last_problem}");
        }
        sleep(BACKOFF.pause(failures)).await;
        failures += 1;
    }
}

async fn ask(
    options: &RunOptions,
    token: &JoinToken,
    name: &str,
) -> Result<Admission, JoinFailure> {
    let args = JoinArgs {
        data_dir: options.data_dir.clone(),
        name: Some(name.to_owned()),
        listen: options.listen.clone(),
        advertise: options.advertise.clone(),
        token: String::new(),
    };
    // The host's network may not be up yet.
    let node = join::with_defaults(args, token).map_err(|mut no_route| {
        no_route.kind = FailureKind::Unreachable;
        JoinFailure::Refused(no_route)
    })?;

    let advertise = check_args(&node).map_err(JoinFailure::Refused)?;
    check_free(&node.listen, "--listen").map_err(JoinFailure::Refused)?;
    let reach = join::reach_with(token, ATTEMPT_TIMEOUT).map_err(JoinFailure::Refused)?;
    join::request_membership(&reach, token, node, advertise).await
}

/// Reads a file with one token. It may also have comments and empty lines.
fn read_token(file: &Path) -> Result<JoinToken, Failure> {
    let bytes = fs::read(file).map_err(|error| Failure::refused(error, ""))?;
    let text = text::decode_lossy(&bytes);
    let lines = text.lines().map(str::trim);
    let token = String::from_iter(lines.filter(|line| !line.starts_with('#'))).parse();
    Ok(token.map_err(TrustError::Token)?)
}
