//! Refused callers. A refused call or connection does not change the replicated state, and adds a line to the audit log
//! of the node that refused it.

mod interception;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use common::cluster::peers::INCARNATION;
use harness::{
    channels,
    cluster::{Agent, Cluster, TIMEOUT},
    fpagent::{self, Answer},
    wait_for,
};
use proto::peer::{
    RaftMessage, RenewLeaseRequest, peer_service_client::PeerServiceClient,
    raft_service_client::RaftServiceClient,
};
use tonic::{
    Code,
    metadata::{Ascii, MetadataValue},
};
use trust::token::JoinToken;

/// Returns the digest of the replicated state, as the node reports it.
fn digest(node: &Agent) -> anyhow::Result<String> {
    let status = node.json(&["status"])?;
    Ok(status["stateDigest"]
        .as_str()
        .context("no digest")?
        .to_owned())
}

/// Returns the lines of a node's audit log.
fn audit_lines(node: &Agent) -> anyhow::Result<Vec<String>> {
    let log = fs::read_to_string(node.data.join("audit.log"))?;
    Ok(log.lines().map(str::to_owned).collect())
}

/// A cluster with users.
struct Setup {
    cluster: Cluster,
    /// Contains a folder with the certificates of each user.
    folder: tempfile::TempDir,
}

impl Setup {
    fn start(nodes: usize) -> anyhow::Result<Self> {
        Ok(Self {
            cluster: Cluster::start(nodes)?,
            folder: tempfile::tempdir()?,
        })
    }

    fn certs_of(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Creates a user with a certificate that expires after `ttl`.
    fn create_certs(&self, name: &str, role: &str, ttl: &str) -> anyhow::Result<()> {
        let out = self.certs_of(name).display().to_string();
        let create = [
            "cert", "create", name, "--role", role, "--ttl", ttl, "--out", &out,
        ];
        self.cluster.node(1).fp(&create)?.success()
    }

    /// Runs a command over the network with the certificates in the folder `certs`.
    fn run_as(&self, certs: &Path, args: &[&str]) -> anyhow::Result<Answer> {
        let address = format!("https://{}", self.cluster.node(1).listen);
        let certs = certs.display().to_string();
        let options = ["--addr", &address, "--certs", &certs, "--timeout", "5s"];
        fpagent::run(None, &[args, &options[..]].concat())
    }

    /// Runs an attempt that must fail. It must change nothing and add an audit line that contains all `words`. The
    /// attempt returns whether it succeeded.
    fn check_refused(
        &self,
        what: &str,
        words: &[&str],
        attempt: impl FnOnce(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let node = self.cluster.node(1);
        let (before, lines) = (digest(node)?, audit_lines(node)?.len());
        let succeeded = attempt(self).with_context(|| what.to_owned())?;
        ensure!(!succeeded, "{what}: it was not refused");
        wait_for(&format!("an audit line about {what}"), TIMEOUT, || {
            let new = audit_lines(node)?.split_off(lines);
            let is_logged = new
                .iter()
                .any(|line| words.iter().all(|word| line.contains(word)));
            Ok(is_logged.then_some(()))
        })
        .with_context(|| {
            format!(
                "new audit lines: {:?}",
                audit_lines(node).map(|mut all| all.split_off(lines))
            )
        })?;
        ensure!(digest(node)? == before, "{what} changed the state");
        Ok(())
    }

    /// Runs curl on the agent's host. Returns whether it succeeded. Fails if there was an answer.
    fn curl(&self, args: &[&str]) -> anyhow::Result<bool> {
        let output = self
            .cluster
            .node(1)
            .command("curl")
            .args(["--silent", "--max-time", "5"])
            .args(args)
            .output()?;
        ensure!(
            output.stdout.is_empty(),
            "the request was answered: {output:?}"
        );
        Ok(output.status.success())
    }

    /// Tries to join a new node with this token. Returns whether it succeeded.
    fn can_join(&self, token: &str) -> anyhow::Result<bool> {
        let newcomer = self.cluster.newcomer("newcomer")?;
        let answer = Cluster::join(&newcomer, token)?;
        ensure!(
            answer.code == 0 || !newcomer.data.exists(),
            "the failed join left a data directory"
        );
        Ok(answer.code == 0)
    }
}

#[test]
fn refused_callers_change_nothing_and_are_audited() -> anyhow::Result<()> {
    let mut setup = Setup::start(2)?;
    let other = Cluster::start(1)?;
    let node = setup.cluster.node(1);
    for (name, role, ttl) in [
        ("vic", "viewer", "1h"),
        ("olga", "operator", "1h"),
        ("gone", "admin", "1h"),
        ("brief", "admin", "2s"),
    ] {
        setup.create_certs(name, role, ttl)?;
    }
    node.fp(&["cert", "revoke", "gone"])?.success()?;
    let brief = setup.certs_of("brief");
    let (used, revoked) = (setup.cluster.token(1, "5m")?, setup.cluster.token(1, "5m")?);
    let first = setup.cluster.newcomer("first")?;
    Cluster::join(&first, &used)?.success()?;
    // Start the node: until then its used token would let it join again.
    setup.cluster.start_joined(first)?;
    setup.cluster.wait_online(3)?;
    let node = setup.cluster.node(1);
    let listed = node.json(&["token", "ls"])?;
    let id = listed["items"][0]["id"].as_str().context("no token")?;
    node.fp(&["token", "revoke", id])?.success()?;
    let expired = setup.cluster.token(1, "1s")?;
    let good: JoinToken = setup.cluster.token(1, "5m")?.parse()?;
    wait_for("a certificate to expire", TIMEOUT, || {
        Ok((setup.run_as(&brief, &["vm", "ls"])?.code != 0).then_some(()))
    })?;
    wait_for("a token to expire", TIMEOUT, || {
        let tokens = node.json(&["token", "ls"])?;
        Ok((tokens["items"].as_array().map(Vec::len) == Some(1)).then_some(()))
    })?;
    setup.cluster.wait_settled()?;

    // Refused connections.
    let ca = node.data.join("certs/admin/ca.pem").display().to_string();
    let connect_to = format!("agent.forkypig:443:{}", node.listen);
    setup.check_refused("no certificate", &["refused: ", "certificate"], |setup| {
        let https = [
            "--http2",
            "--cacert",
            &ca,
            "--connect-to",
            &connect_to,
            "https://agent.forkypig/metrics",
        ];
        setup.curl(&https)
    })?;
    setup.check_refused("plain HTTP", &["refused: "], |setup| {
        setup.curl(&[&format!("http://{}/metrics", node.listen)])
    })?;
    let stranger = setup.certs_of("stranger");
    fs::create_dir(&stranger)?;
    let other_admin = other.node(1).data.join("certs/admin");
    for name in ["cert.pem", "key.pem"] {
        fs::copy(other_admin.join(name), stranger.join(name))?;
    }
    fs::copy(&ca, stranger.join("ca.pem"))?;
    setup.check_refused(
        "a certificate of another cluster",
        &["refused: ", "invalid peer certificate"],
        |setup| Ok(setup.run_as(&stranger, &["node", "cordon", "node2"])?.code == 0),
    )?;
    setup.check_refused(
        "an expired certificate",
        &["refused: ", "expired"],
        |setup| Ok(setup.run_as(&brief, &["node", "cordon", "node2"])?.code == 0),
    )?;

    // Refused calls.
    let fork = "forkypig.v1.VmService/Fork";
    let cordon = "forkypig.v1.NodeService/CordonNode";
    let list = "forkypig.v1.VmService/ListVms";
    let nodes = setup.certs_of("node");
    channels::copy_node_certificate(setup.cluster.node(2), &nodes)?;
    for (what, certs, call, args, why) in [
        (
            "a revoked certificate",
            "gone",
            cordon,
            &["node", "cordon", "node2"][..],
            "was revoked",
        ),
        (
            "a fork by a viewer",
            "vic",
            fork,
            &["fork", "nothing"],
            "needs the role operator",
        ),
        (
            "a cordon by an operator",
            "olga",
            cordon,
            &["node", "cordon", "node2"],
            "needs the role admin",
        ),
        (
            "a user's call with a node's certificate",
            "node",
            list,
            &["vm", "ls"],
            "for what nodes ask",
        ),
    ] {
        setup.check_refused(what, &[call, "refused: ", why], |setup| {
            Ok(setup.run_as(&setup.certs_of(certs), args)?.code == 0)
        })?;
    }

    // Refused tokens. The guessed token has a real id, authority and addresses, but another secret.
    let guess = JoinToken::generate(good.id, good.authority, &good.addresses)?.to_text();
    for (what, token) in [
        ("a used token", &used),
        ("a revoked token", &revoked),
        ("an expired token", &expired),
        ("a guessed token", &guess),
    ] {
        setup.check_refused(what, &["refused: "], |setup| setup.can_join(token))?;
    }
    // The client refuses an altered token because its checksum is wrong. With a corrected checksum the token would be
    // like the guessed one.
    let mut altered = good.to_text().into_bytes();
    altered[40] ^= 1;
    let before = digest(node)?;
    ensure!(!setup.can_join(&String::from_utf8(altered)?)?);
    ensure!(digest(node)? == before);
    ensure!(
        setup.can_join(&good.to_text())?,
        "the unaltered token was refused"
    );
    Ok(())
}

#[tokio::test]
async fn a_node_cannot_act_for_another_node() -> anyhow::Result<()> {
    let setup = tokio::task::spawn_blocking(|| Setup::start(3)).await??;
    let leader = setup.cluster.leader()?;
    let (node, thief) = (
        setup.cluster.node(leader),
        setup.cluster.node(leader % 3 + 1),
    );
    let number = |node: &Agent| -> anyhow::Result<u64> {
        node.json(&["status"])?["node"]["id"]
            .as_u64()
            .context("no number")
    };
    let (own_id, thief_id) = (number(node)?, number(thief)?);
    // The nodes have the ids 1 to 3.
    let third = 6 - own_id - thief_id;
    let cluster_id = node.json(&["status"])?["clusterId"]
        .as_str()
        .context("no id")?
        .to_owned();
    let channel = channels::as_node(node, thief, &setup.certs_of("node"))?;
    let incarnation: MetadataValue<Ascii> = cluster_id.parse()?;
    let add_incarnation = move |mut request: tonic::Request<()>| {
        let metadata = request.metadata_mut();
        metadata.insert(INCARNATION, incarnation.clone());
        Ok(request)
    };
    let mut peers = PeerServiceClient::with_interceptor(channel.clone(), add_incarnation);
    let mut members = RaftServiceClient::new(channel);
    let renew = |node| RenewLeaseRequest {
        queued: 0,
        node,
        address: thief.listen.clone(),
        now_ms: 0,
        room: None,
        ..Default::default()
    };
    peers.renew_lease(renew(thief_id)).await?;

    setup.cluster.wait_settled()?;
    let before = digest(node)?;
    let term = node.json(&["status"])?["term"].clone();
    let lines = audit_lines(node)?.len();
    // A vote request for a future term: version, term, candidate, not elected, empty log.
    let vote = RaftMessage {
        cluster_id: cluster_id.clone(),
        target: own_id,
        payload: vec![1, 99, third as u8, 0, 0].into(),
    };
    // A leader's message: the same vote, but elected; no previous entry, no entries, nothing committed.
    let append = RaftMessage {
        payload: vec![1, 99, third as u8, 1, 0, 0, 0].into(),
        ..vote.clone()
    };
    for refused in [
        peers.renew_lease(renew(third)).await.err(),
        members.vote(vote).await.err(),
        members.append_entries(append).await.err(),
    ] {
        let refused = refused.context("a call in the name of another node was accepted")?;
        ensure!(refused.code() == Code::PermissionDenied, "{refused:?}");
    }
    let new = audit_lines(node)?.split_off(lines);
    for call in ["RenewLease", "Vote", "AppendEntries"] {
        let is_about = |line: &&String| line.contains(call) && line.contains("permission-denied");
        ensure!(
            new.iter().any(|line| is_about(&line)),
            "no audit line about {call}: {new:?}"
        );
    }
    ensure!(digest(node)? == before && node.json(&["status"])?["term"] == term);
    Ok(())
}
