//! Roles, revoked and expired certificates, and the audit log.

use std::{
    fs,
    io::Write as _,
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, Answer},
    wait_for,
};
use serde_json::{Value, json};

/// A cluster, and the folder of its users' certificates.
struct World {
    cluster: Cluster,
    folder: tempfile::TempDir,
}

impl World {
    fn certs(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn create(&self, through: usize, name: &str, role: &str, ttl: &str) -> anyhow::Result<Value> {
        let out = self.certs(name);
        let out = out.to_str().context("the path is not UTF-8")?;
        let create = [
            "cert", "create", name, "--role", role, "--ttl", ttl, "--out", out,
        ];
        self.cluster.node(through).json(&create)
    }

    /// Runs a command over the network with the certificates in the folder `certs`.
    fn run_as(&self, through: usize, certs: &Path, args: &[&str]) -> anyhow::Result<Answer> {
        let address = format!("https://{}", self.cluster.node(through).listen);
        let certs = certs.to_str().context("the path is not UTF-8")?;
        let options = ["--addr", &address, "--certs", certs, "--timeout", "10s"];
        fpagent::run(None, &[&options, args].concat())
    }

    fn is_refused(
        &self,
        through: usize,
        certs: &Path,
        args: &[&str],
        why: &str,
    ) -> anyhow::Result<()> {
        let answer = self.run_as(through, certs, args)?;
        anyhow::ensure!(
            answer.code == 1 && answer.err.contains(why),
            "{args:?}: {answer:?}"
        );
        Ok(())
    }

    /// Returns the state that refused calls could have changed.
    fn state(&self) -> anyhow::Result<Value> {
        let list = |what: &str| self.cluster.node(1).json(&[what, "ls"]);
        let nodes = list("node")?;
        let schedulable: Vec<&Value> = nodes["items"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|node| &node["schedulable"])
            .collect();
        anyhow::ensure!(schedulable.len() == 3, "{nodes}");
        Ok(json!([schedulable, list("cert")?, list("token")?]))
    }

    /// Returns the lines of a node's audit log in which each of `fields` contains the given text.
    fn audited(&self, node: usize, fields: &[(&str, &str)]) -> anyhow::Result<Vec<Value>> {
        let text = fs::read_to_string(self.cluster.node(node).data.join("audit.log"))?;
        let lines: Vec<Value> = text
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?;
        let fits = |line: &Value| {
            fields.iter().all(|(field, value)| {
                line[*field]
                    .as_str()
                    .is_some_and(|text| text.contains(value))
            })
        };
        Ok(lines.into_iter().filter(fits).collect())
    }
}

#[test]
fn roles_revocation_and_expiry_are_enforced_and_audited() -> anyhow::Result<()> {
    let world = World {
        cluster: Cluster::start(3)?,
        folder: tempfile::tempdir()?,
    };
    for (through, name, role) in [
        (1, "vic", "viewer"),
        (2, "olga", "operator"),
        (3, "ada", "admin"),
    ] {
        let made = world.create(through, name, role, "1h")?;
        assert_eq!((&made["name"], &made["role"]), (&name.into(), &role.into()));
        let key = fs::metadata(world.certs(name).join("key.pem"))?;
        assert_eq!(key.permissions().mode() & 0o777, 0o600);
    }
    let [vic, olga, ada] = ["vic", "olga", "ada"].map(|name| world.certs(name));

    // Each role may do less than the next. Refused calls change nothing.
    let before = world.state()?;
    let fork: &[&str] = &["fork", "nothing"];
    let token: &[&str] = &["token", "create"];
    let cordon: &[&str] = &["node", "cordon", "node2"];
    let no_vm = "there is no VM";
    for through in 1..=3 {
        for who in [&vic, &olga, &ada] {
            world.run_as(through, who, &["vm", "ls"])?.success()?;
        }
        world.is_refused(
            through,
            &vic,
            fork,
            "needs the role operator, and vic is viewer",
        )?;
        world.is_refused(
            through,
            &vic,
            &["exec", "nothing", "--", "true"],
            "needs the role operator",
        )?;
        world.is_refused(through, &vic, cordon, "needs the role admin")?;
        world.is_refused(through, &olga, fork, no_vm)?;
        world.is_refused(through, &ada, fork, no_vm)?;
        for admins in [token, cordon, &["cert", "ls"], &["cert", "revoke", "vic"]] {
            world.is_refused(
                through,
                &olga,
                admins,
                "needs the role admin, and olga is operator",
            )?;
        }
    }
    assert_eq!(world.state()?, before, "a refused call changed something");
    let secret = world.run_as(2, &ada, token)?;
    secret.success()?;
    world.run_as(3, &ada, cordon)?.success()?;

    // A name can be used only once. The first administrator is listed, too.
    let again = world.create(1, "vic", "admin", "1h");
    assert!(again.is_err() && world.certs("vic").exists(), "{again:?}");
    let listed = world
        .run_as(1, &ada, &["cert", "ls", "-o", "json"])?
        .json()?;
    let names = |listed: &Value| -> Vec<String> {
        let all = listed["items"].as_array().into_iter().flatten();
        all.map(|one| one["name"].as_str().unwrap_or_default().to_owned())
            .collect()
    };
    assert_eq!(names(&listed), ["admin", "vic", "olga", "ada"], "{listed}");

    // Viewers may read metrics, also with other HTTP clients. A node's certificate is refused.
    let measured = world.cluster.node(2).metrics(&vic)?;
    for line in [
        "fpagent_calls_total{call=\"forkypig.v1.VmService/Fork\",outcome=\"not-found\"} 2",
        "fpagent_call_seconds_bucket{call=\"forkypig.v1.VmService/ListVms\",le=",
        "fpagent_raft_commit_seconds_count ",
        "fpagent_raft_quorum 1",
        "fpagent_vms{state=\"running\"} 0",
        "fpagent_reconcile_seconds_sum ",
        "fpagent_guest_memory_private_bytes ",
    ] {
        assert!(measured.contains(line), "no {line} in {measured}");
    }
    let nodes = world.certs("node");
    fs::create_dir(&nodes)?;
    let certs = world.cluster.node(2).data.join("certs");
    for (from, to) in [
        ("ca.pem", "ca.pem"),
        ("node.pem", "cert.pem"),
        ("node.key.pem", "key.pem"),
    ] {
        fs::copy(certs.join(from), nodes.join(to))?;
    }
    let refused = world.cluster.node(2).metrics(&nodes)?;
    assert!(
        refused.contains("for what nodes ask of each other"),
        "{refused}"
    );

    // Revoke a certificate: the node that was asked refuses it at once, the others when they have applied the change.
    world
        .run_as(1, &ada, &["cert", "revoke", "vic"])?
        .success()?;
    world.is_refused(1, &vic, &["vm", "ls"], "was revoked")?;
    for through in 2..=3 {
        wait_for("a revoked certificate to be refused", TIMEOUT, || {
            let answer = world.run_as(through, &vic, &["vm", "ls"])?;
            Ok((answer.code == 1 && answer.err.contains("was revoked")).then_some(()))
        })?;
    }
    world
        .run_as(2, &ada, &["cert", "revoke", "admin"])?
        .success()?;
    let first = world.cluster.node(1).data.join("certs/admin");
    world.is_refused(2, &first, &["vm", "ls"], "was revoked")?;
    // The revoked certificate's name can be used again.
    fs::remove_dir_all(world.certs("vic"))?;
    world.create(3, "vic", "viewer", "1h")?;
    world.run_as(3, &vic, &["vm", "ls"])?.success()?;

    // Use an expired certificate.
    world.create(1, "brief", "viewer", "2s")?;
    let brief = world.certs("brief");
    wait_for("a certificate to expire", TIMEOUT, || {
        Ok((world.run_as(1, &brief, &["vm", "ls"])?.code != 0).then_some(()))
    })?;

    // Connect without TLS, then check that the audit log has all of the above.
    TcpStream::connect(&world.cluster.node(1).listen)?.write_all(b"GET / HTTP/1.1\r\n\r\n")?;
    wait_for("a refused connection in the audit log", TIMEOUT, || {
        let refused = world.audited(1, &[("from", "127.0.0.1"), ("outcome", "refused: ")])?;
        Ok(refused
            .iter()
            .any(|line| line["call"].is_null())
            .then_some(()))
    })?;
    for (node, fields) in [
        (
            2,
            vec![
                ("who", "vic"),
                ("role", "viewer"),
                ("call", "VmService/Fork"),
                ("outcome", "refused"),
            ],
        ),
        (
            3,
            vec![
                ("who", "olga"),
                ("call", "ClusterService/CreateToken"),
                ("outcome", "refused"),
            ],
        ),
        (
            3,
            vec![
                ("who", "olga"),
                ("call", "VmService/Fork"),
                ("outcome", "failed: not-found"),
            ],
        ),
        (
            1,
            vec![
                ("who", "ada"),
                ("about", "certificate vic"),
                ("outcome", "ok"),
                ("from", "127.0.0.1:"),
            ],
        ),
        (
            3,
            vec![
                ("who", "ada"),
                ("about", "node node2"),
                ("call", "CordonNode"),
                ("outcome", "ok"),
            ],
        ),
        (
            2,
            vec![
                ("role", "local"),
                ("from", "local"),
                ("about", "of olga, operator"),
                ("outcome", "ok"),
            ],
        ),
        (
            1,
            vec![
                ("role", "joiner"),
                ("about", "node node2"),
                ("outcome", "ok"),
            ],
        ),
    ] {
        let lines = world.audited(node, &fields)?;
        assert!(!lines.is_empty(), "node {node} has no line with {fields:?}");
    }
    let token = secret.out.trim();
    for node in 1..=3 {
        let log = world.cluster.node(node).data.join("audit.log");
        assert_eq!(fs::metadata(&log)?.permissions().mode() & 0o777, 0o600);
        assert!(
            !fs::read_to_string(&log)?.contains(token),
            "node {node} logged a token"
        );
        // Successful reads are not logged.
        let looks = world.audited(node, &[("call", "ListVms")])?;
        assert!(
            looks.iter().all(|line| line["outcome"] != "ok"),
            "{looks:?}"
        );
    }
    Ok(())
}
