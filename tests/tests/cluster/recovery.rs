//! Recovery after a majority of the nodes, or all of them, were lost.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _, path::Path};

use anyhow::Context as _;
use harness::{
    cluster::{Agent, Cluster, TIMEOUT, is_alive},
    fpagent::{self, Answer},
    wait_for,
};
use serde_json::Value;

/// Runs a command that needs no agent.
fn offline(args: &[&str]) -> anyhow::Result<Answer> {
    fpagent::run(None, args)
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Runs `fpagent recover` on an agent's data directory.
fn recover(agent: &Agent, more: &[&str]) -> anyhow::Result<Answer> {
    let data = text(&agent.data);
    offline(&[&["recover", "--data-dir", &data][..], more].concat())
}

fn label(agent: &Agent, label: &str) -> anyhow::Result<Answer> {
    agent.fp(&["node", "label", "node1", label, "--timeout", "20s"])
}

fn labels(agent: &Agent) -> anyhow::Result<BTreeMap<String, String>> {
    let node = agent.json(&["node", "show", "node1"])?;
    Ok(serde_json::from_value(node["labels"].clone())?)
}

fn nodes(agent: &Agent) -> anyhow::Result<Vec<Value>> {
    let list = agent.json(&["node", "ls"])?;
    Ok(list["items"].as_array().context("no items")?.clone())
}

/// Waits until the nodes have these states, in the order in which `agent` lists them.
fn wait_states(agent: &Agent, states: &[&str]) -> anyhow::Result<()> {
    wait_for(
        &format!("the nodes' states to be {states:?}"),
        TIMEOUT,
        || {
            let nodes = nodes(agent)?;
            let are = nodes.iter().map(|node| &node["state"]);
            Ok(are.eq(states).then_some(()))
        },
    )
}

/// Waits until a node reports a leader with a quorum.
fn wait_quorum(agent: &Agent) -> anyhow::Result<()> {
    wait_for(
        &format!("{} to report a quorum", agent.name),
        TIMEOUT,
        || Ok((agent.json(&["status"])?["quorum"] == true).then_some(())),
    )
}

fn start(agent: &mut Agent) -> anyhow::Result<()> {
    agent.start()?;
    agent.wait_answers()?;
    wait_quorum(agent)
}

fn token(agent: &Agent) -> anyhow::Result<String> {
    let token = agent.json(&["token", "create", "--ttl", "5m"])?;
    Ok(token["token"].as_str().context("no token")?.to_owned())
}

#[test]
fn one_node_of_three_is_recovered_without_losing_writes() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    for number in 0..6 {
        label(cluster.node(number % 3 + 1), &format!("w{number}=x"))?.success()?;
    }
    let unused = token(cluster.node(2))?;
    // Write through node 1 last: its log then has all earlier entries.
    label(cluster.node(1), "last=x")?.success()?;
    let before = labels(cluster.node(1))?;
    assert_eq!(before.len(), 7);
    let alone = recover(cluster.node(1), &[])?;
    alone.refused(&["in use"])?;
    for number in [2, 3] {
        let agent = cluster.node_mut(number);
        agent.kill()?;
        fs::remove_dir_all(&agent.data)?;
    }
    wait_for("node1 to lose its quorum", TIMEOUT, || {
        Ok((label(cluster.node(1), "lost=x")?.code == 3).then_some(()))
    })?;
    cluster.node_mut(1).terminate()?;

    let reported = recover(cluster.node(1), &[])?;
    reported.refused(&["nothing was changed"])?;
    for word in ["known to be committed", "node2 (voter", "join anew"] {
        assert!(
            reported.out.contains(word),
            "{word:?} is not in: {}",
            reported.out
        );
    }
    let reported = recover(cluster.node(1), &["-o", "json"])?;
    let reported: Value = serde_json::from_str(&reported.out)?;
    assert_eq!(
        (&reported["done"], &reported["had"]["nodes"][2]["role"]),
        (&false.into(), &"voter".into())
    );
    recover(cluster.node(1), &["--yes"])?.success()?;
    let audit = fs::read_to_string(cluster.node(1).data.join("audit.log"))?;
    assert!(audit.contains("\"call\":\"fpagent recover\""), "{audit}");

    start(cluster.node_mut(1))?;
    // Node 1's log still has the write that was refused without a quorum. The write may take effect now.
    let mut after = labels(cluster.node(1))?;
    after.remove("lost");
    assert_eq!(after, before);
    label(cluster.node(1), "again=x")?.success()?;
    wait_states(cluster.node(1), &["online", "offline", "offline"])?;
    let status = cluster.node(1).json(&["status"])?;
    let problems = status["problems"].to_string();
    for words in ["fpagent recover --follow", "fpagent node rm node2 --force"] {
        assert!(problems.contains(words), "{problems}");
    }
    assert!(!problems.contains("start its agent"), "{problems}");

    // Old tokens are refused, because it is unknown which of them were used.
    let mut joiner = cluster.newcomer("node4")?;
    assert_ne!(Cluster::join(&joiner, &unused)?.code, 0);
    Cluster::join(&joiner, &token(cluster.node(1))?)?.success()?;
    start(&mut joiner)?;
    label(&joiner, "through=x")?.success()?;
    cluster.agents.push(joiner);
    let joined = &nodes(cluster.node(1))?[3];
    assert!(
        joined["id"].as_u64() > Some(1_000),
        "the new node's id may have been used before: {joined}"
    );

    // Node 1 is the only voter now, so there is nothing to recover.
    cluster.node_mut(1).terminate()?;
    recover(cluster.node(1), &["--yes"])?.refused(&["the only voter", "fpagent run"])?;
    start(cluster.node_mut(1))?;
    let mut last = labels(cluster.node(1))?;
    let added = [last.remove("again"), last.remove("through")];
    last.remove("lost");
    assert!(added.iter().all(Option::is_some));
    assert_eq!(last, before);
    Ok(())
}

#[test]
fn old_nodes_do_no_harm_before_they_follow_the_recovered_one() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    label(cluster.node(1), "before=x")?.success()?;
    for number in [2, 3, 1] {
        cluster.node_mut(number).terminate()?;
    }
    let done = recover(cluster.node(1), &["--yes", "-o", "json"])?.json()?;
    let incarnation = done["incarnation"].as_str().context("none")?.to_owned();
    start(cluster.node_mut(1))?;

    // Nodes 2 and 3 are still a majority of the old cluster and go on by themselves.
    for number in [2, 3] {
        cluster.node_mut(number).start()?;
    }
    for number in [2, 3] {
        cluster.node_mut(number).wait_answers()?;
        wait_quorum(cluster.node(number))?;
    }
    label(cluster.node(2), "stale=x")?.success()?;
    label(cluster.node(1), "anew=x")?.success()?;
    wait_for("node2 to log that it met a recovered node", TIMEOUT, || {
        let log = cluster.node(2).log_text();
        Ok(log
            .contains("the same one before or after a recovery")
            .then_some(()))
    })?;
    let own = |key: &str| labels(cluster.node(1)).map(|labels| labels.contains_key(key));
    assert!(own("before")? && own("anew")? && !own("stale")?);
    let status = cluster.node(1).json(&["status"])?;
    assert_eq!(
        (&status["leader"], &status["quorum"]),
        (&"node1".into(), &true.into())
    );
    assert!(!labels(cluster.node(3))?.contains_key("anew"));
    // The recovered cluster shows the old nodes as offline, so it places nothing on them.
    wait_states(cluster.node(1), &["online", "offline", "offline"])?;

    for number in [2, 3] {
        cluster.node_mut(number).terminate()?;
        let follow = ["--follow", &incarnation];
        recover(cluster.node(number), &follow)?.refused(&["nothing was changed"])?;
        let follow = ["--follow", &incarnation, "--yes"];
        recover(cluster.node(number), &follow)?.success()?;
        recover(cluster.node(number), &follow)?.refused(&["already"])?;
        start(cluster.node_mut(number))?;
    }
    wait_for("three voters", TIMEOUT, || {
        let nodes = nodes(cluster.node(1))?;
        let votes = |node: &&Value| node["role"] == "voter" && node["state"] == "online";
        Ok((nodes.iter().filter(votes).count() == 3).then_some(()))
    })?;
    label(cluster.node(3), "together=x")?.success()?;
    for number in 1..=3 {
        let labels = labels(cluster.node(number))?;
        let keys: Vec<&str> = labels.keys().map(String::as_str).collect();
        assert_eq!(keys, ["anew", "before", "together"], "node {number}");
    }
    Ok(())
}

/// Writes a backup into the cluster's folder. Returns its path.
fn backup(cluster: &Cluster, name: &str, more: &[&str]) -> anyhow::Result<String> {
    let file = text(&cluster.folder().join(name));
    let args = [&["backup", &file][..], more].concat();
    cluster.node(1).fp(&args)?.success()?;
    Ok(file)
}

#[test]
fn a_restored_state_adopts_its_vms_and_keeps_newer_ones_running() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(1)?;
    // The test counts bases.
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).set_options(&["--copy-early", "off"]);
    cluster.node_mut(1).start()?;
    cluster.wait_online(1)?;
    let create = |cluster: &Cluster, name: &str| -> anyhow::Result<u32> {
        let vm = ["vm", "create", name, "--image", "minimal", "--wait"];
        cluster.node(1).fp(&vm)?.success()?;
        let pid = cluster.vm(1, name)?["pid"].as_u64().context("no pid")?;
        Ok(u32::try_from(pid)?)
    };
    let old = create(&cluster, "old")?;
    create(&cluster, "gone")?;
    let file = backup(&cluster, "one.fpbackup", &[])?;
    assert_eq!(fs::metadata(&file)?.permissions().mode() & 0o777, 0o600);
    let newer = create(&cluster, "newer")?;
    let newer_id = cluster.vm(1, "newer")?["id"]
        .as_str()
        .context("no id")?
        .to_owned();
    let capture = ["snapshot", "create", "newer", "kept"];
    cluster.node(1).fp(&capture)?.success()?;
    cluster
        .node(1)
        .fp(&["vm", "rm", "--force", "gone"])?
        .success()?;
    let files = |cluster: &Cluster| -> anyhow::Result<usize> {
        let data = &cluster.node(1).data;
        Ok(fs::read_dir(data.join("streams"))?.count() + fs::read_dir(data.join("bases"))?.count())
    };
    let before = files(&cluster)?;
    assert!(before >= 2);
    cluster.node_mut(1).terminate()?;

    let data = text(&cluster.node(1).data);
    let restore = ["restore", &file, "--data-dir", &data];
    offline(&restore)?.refused(&["nothing was changed"])?;
    offline(&[&restore[..], &["--yes"]].concat())?.success()?;
    start(cluster.node_mut(1))?;

    assert_eq!(cluster.wait_vm(1, "old", "running")?["pid"], old);
    let gone = cluster.wait_vm(1, "gone", "failed")?;
    let reason = gone["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("nothing of it is left"), "{gone}");
    assert_ne!(cluster.node(1).fp(&["vm", "show", "newer"])?.code, 0);
    assert!(
        is_alive(newer),
        "a VM that is newer than the backup was ended"
    );
    let doctor = cluster.node(1).json(&["doctor"])?;
    let checks = doctor["items"].as_array().context("no items")?;
    let unknown = checks.iter().find(|check| check["name"] == "unknown-vms");
    let found = unknown.context("doctor has no check unknown-vms")?["found"].to_string();
    assert!(
        found.contains(&newer_id) && found.contains(&newer.to_string()),
        "{found}"
    );

    // All users' certificates count as revoked, because revocations after the backup are unknown.
    let address = format!("https://{}", cluster.node(1).listen);
    let certs = text(&cluster.node(1).data.join("certs/admin"));
    let list = ["vm", "ls", "--addr", &address, "--certs", &certs];
    offline(&list)?.refused(&["revoked"])?;

    // Deleting VMs also deletes unused files. The files of the newer VM and its snapshot must stay.
    for name in ["old", "gone"] {
        cluster
            .node(1)
            .fp(&["vm", "rm", "--force", name])?
            .success()?;
    }
    wait_for("the process of the deleted VM to end", TIMEOUT, || {
        Ok((!is_alive(old)).then_some(()))
    })?;
    wait_states(cluster.node(1), &["online"])?;
    create(&cluster, "another")?;
    assert!(is_alive(newer));
    assert_eq!(files(&cluster)?, before);
    let layer = cluster
        .node(1)
        .data
        .join("layers")
        .join(format!("{newer_id}.qcow2"));
    assert!(layer.exists());
    Ok(())
}

#[test]
fn a_backup_is_restored_on_a_new_host_and_bad_ones_are_refused() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    label(cluster.node(1), "kept=x")?.success()?;
    let bare = backup(&cluster, "bare.fpbackup", &[])?;
    let whole = backup(&cluster, "whole.fpbackup", &["--with-authority"])?;
    let audit = fs::read_to_string(cluster.node(1).data.join("audit.log"))?;
    assert!(
        audit.contains("the state and the authority's key"),
        "{audit}"
    );
    let piped = cluster
        .node(1)
        .fp(&["backup", "check", &whole, "-o", "json"])?
        .json()?;
    assert_eq!(
        (&piped["withAuthority"], &piped["nodes"][0]["name"]),
        (&true.into(), &"node1".into())
    );

    let bytes = fs::read(&whole)?;
    let bad = cluster.folder().join("bad.fpbackup");
    let mut new = cluster.newcomer("node9")?;
    let data = text(&new.data);
    let listen = new.listen.clone();
    let anew = |file: &str, name: &str, more: &[&str]| {
        let node = [
            "restore",
            file,
            "--data-dir",
            &data,
            "--name",
            name,
            "--listen",
            &listen,
        ];
        offline(&[&node[..], more].concat())
    };
    let mut damaged = bytes.clone();
    damaged[bytes.len() / 2] ^= 1;
    for (content, what) in [
        (&bytes[..bytes.len() - 40], "incomplete"),
        (&bytes[..30], "incomplete"),
        (&damaged[..], "damaged"),
        (&b"something else"[..], "no backup"),
    ] {
        fs::write(&bad, content)?;
        offline(&["backup", "check", &text(&bad)])?.refused(&["bad.fpbackup", what])?;
        anew(&text(&bad), "node9", &[])?.refused(&["bad.fpbackup", what])?;
        assert!(!new.data.exists());
    }
    anew(&bare, "node9", &[])?.refused(&["private key", "--authority"])?;
    anew(&whole, "node1", &[])?.refused(&["node1", "--name"])?;
    assert!(!new.data.exists());

    // The host is lost. Only a copy of its certificates is left.
    cluster.node_mut(1).kill()?;
    let authority = cluster.folder().join("certs");
    fs::rename(cluster.node(1).data.join("certs"), &authority)?;
    fs::remove_dir_all(&cluster.node(1).data)?;
    anew(&bare, "node9", &["--authority", &text(&authority)])?.success()?;
    fs::remove_dir_all(&new.data)?;
    anew(&whole, "node9", &[])?.success()?;
    start(&mut new)?;
    assert!(labels(&new)?.contains_key("kept"));
    label(&new, "again=x")?.success()?;
    let address = format!("https://{}", new.listen);
    let certs = text(&new.data.join("certs/admin"));
    offline(&["node", "ls", "--addr", &address, "--certs", &certs])?.success()?;
    let of_before = text(&authority.join("admin"));
    let before = offline(&["node", "ls", "--addr", &address, "--certs", &of_before])?;
    before.refused(&["revoked"])?;
    cluster.agents.push(new);
    Ok(())
}

#[test]
fn an_old_backup_is_restored_under_the_new_authority() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    let token = text(&cluster.folder().join("token"));
    fs::write(&token, "sesame")?;
    let node = cluster.node(1);
    for name in ["kept", "deleted"] {
        node.fp(&["secret", "create", name, "--file", &token])?
            .success()?;
    }
    let file = backup(&cluster, "before.fpbackup", &["--with-authority"])?;
    node.fp(&["secret", "rm", "deleted"])?.success()?;
    node.fp(&["authority", "replace"])?.success()?;
    let new = wait_for("a new certificate for node1", TIMEOUT, || {
        let shown = node.json(&["authority", "show"])?;
        let signing = &shown["signing"]["fingerprint"];
        let is_renewed = shown["nodes"][0]["certificate"] == *signing;
        Ok((shown["phase"] == "renewing" && is_renewed).then(|| signing.clone()))
    })?;
    node.fp(&["authority", "finish", "--yes"])?.success()?;

    // Restore on a new host, with the certificates of the running node.
    let other = cluster.newcomer("node9")?;
    let certs = node.data.join("certs");
    let (data, authority) = (text(&other.data), text(&certs));
    let anew = [
        "restore",
        &file,
        "--data-dir",
        &data,
        "--name",
        "node9",
        "--listen",
        &other.listen,
        "--authority",
        &authority,
    ];
    let restored = offline(&anew)?;
    restored.success()?;
    assert!(
        restored.out.contains("an earlier authority"),
        "{}",
        restored.out
    );
    for name in ["ca.pem", "ca.key.pem", "replacement.json"] {
        let theirs = fs::read(other.data.join("certs").join(name))?;
        assert!(
            theirs == fs::read(certs.join(name))?,
            "{name} differs from that of the running node"
        );
    }

    // Restore in the existing data directory.
    let admin = text(&certs.join("admin"));
    let address = format!("https://{}", node.listen);
    cluster.node_mut(1).terminate()?;
    let data = text(&cluster.node(1).data);
    offline(&["restore", &file, "--data-dir", &data, "--yes"])?.success()?;
    start(cluster.node_mut(1))?;
    let shown = cluster.node(1).json(&["authority", "show"])?;
    assert_eq!(
        (&shown["phase"], &shown["signing"]["fingerprint"]),
        (&"finished".into(), &new)
    );

    // A new secret would replace a vault that cannot be opened.
    let node = cluster.node(1);
    node.fp(&["secret", "create", "new", "--file", &token])?
        .success()?;
    let secrets = node.json(&["secret", "ls"])?;
    let secrets = secrets["items"].as_array().context("no items")?;
    assert_eq!(
        Vec::from_iter(secrets.iter().map(|secret| &secret["name"])),
        ["kept", "new"]
    );

    let as_before = ["vm", "ls", "--addr", &address, "--certs", &admin];
    offline(&as_before)?.refused(&["authority that was replaced"])?;
    let out = text(&cluster.folder().join("ann"));
    let create = ["cert", "create", "ann", "--role", "viewer", "--out", &out];
    cluster.node(1).fp(&create)?.success()?;
    offline(&["vm", "ls", "--addr", &address, "--certs", &out])?.success()
}

#[test]
fn a_restore_keeps_guests_that_were_resumed_or_moved_since() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(2)?;
    let run = |cluster: &Cluster, line: &str| {
        cluster
            .node(1)
            .fp(&Vec::from_iter(line.split(' ')))?
            .success()
    };
    for vm in ["resumed", "moved", "asleep", "guarded --ha restore"] {
        run(
            &cluster,
            &format!("vm create {vm} --image minimal --node node1 --wait"),
        )?;
    }
    run(&cluster, "vm suspend resumed")?;
    let file = backup(&cluster, "old.fpbackup", &[])?;
    for change in [
        "resume resumed",
        "move moved",
        "move guarded",
        "suspend asleep",
    ] {
        run(&cluster, &format!("vm {change}"))?;
    }
    let mut pids = Vec::new();
    for name in ["resumed", "moved", "guarded"] {
        pids.push((name, cluster.vm(1, name)?["pid"].clone()));
    }
    for number in [2, 1] {
        cluster.node_mut(number).terminate()?;
    }
    let is_frozen =
        || anyhow::Ok(fs::read_to_string(format!("/proc/{}/stat", pids[2].1))?.contains(") T "));
    wait_for("the watchdog to stop the guest", TIMEOUT, || {
        Ok(is_frozen()?.then_some(()))
    })?;

    let data = text(&cluster.node(1).data);
    let dry_run = offline(&["restore", &file, "--data-dir", &data])?.out;
    for words in ["resumed was resumed", "asleep was suspended"] {
        assert!(dry_run.contains(words), "{dry_run}");
    }
    let done = offline(&["restore", &file, "--data-dir", &data, "--yes", "-o", "json"])?.json()?;
    start(cluster.node_mut(1))?;
    cluster
        .node(1)
        .fp(&["vm", "start", "moved"])?
        .refused(&["node2"])?;
    let incarnation = done["incarnation"].as_str().context("no incarnation")?;
    recover(cluster.node(2), &["--follow", incarnation, "--yes"])?.success()?;
    start(cluster.node_mut(2))?;

    wait_for("the guest to continue", TIMEOUT, || {
        Ok((!is_frozen()?).then_some(()))
    })?;
    for (name, pid) in &pids {
        wait_for(name, TIMEOUT, || {
            Ok((cluster.vm(1, name)?["pid"] == *pid).then_some(()))
        })?;
    }
    let problems = cluster.node(1).json(&["status"])?["problems"].to_string();
    assert!(problems.contains("asleep was suspended"), "{problems}");
    run(&cluster, "vm start asleep")?;
    cluster.wait_vm(1, "asleep", "running").map(drop)
}

#[test]
fn a_first_node_that_follows_waits_for_its_leader() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?;
    cluster.agents.iter_mut().try_for_each(Agent::terminate)?;
    let recovered = recover(cluster.node(2), &["--yes", "-o", "json"])?.json()?;
    let incarnation = recovered["incarnation"]
        .as_str()
        .context("no incarnation")?;
    recover(cluster.node(1), &["--follow", incarnation, "--yes"])?.success()?;

    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    let alone = cluster
        .node(1)
        .fp(&["node", "label", "node1", "alone=yes", "--timeout", "3s"])?;
    assert_ne!(alone.code, 0, "it has founded a second cluster");

    start(cluster.node_mut(2))?;
    label(cluster.node(1), "follows=yes")?.success()
}

#[test]
fn a_recovered_ephemeral_node_hands_over_to_a_permanent_one() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    let token = cluster.node(1).json(&["token", "create", "--ephemeral"])?;
    let agent = cluster.newcomer("node2")?;
    Cluster::join(&agent, token["token"].as_str().context("no token")?)?.success()?;
    cluster.start_joined(agent)?;
    cluster.wait_online(2)?;
    label(cluster.node(2), "before=yes")?.success()?;
    cluster.agents.iter_mut().try_for_each(Agent::terminate)?;

    let recovered = recover(cluster.node(2), &["--yes", "-o", "json"])?.json()?;
    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_answers()?;
    cluster
        .node(2)
        .wait_problem("depends on the ephemeral node")?;

    let incarnation = recovered["incarnation"]
        .as_str()
        .context("no incarnation")?;
    recover(cluster.node(1), &["--follow", incarnation, "--yes"])?.success()?;
    cluster.node_mut(1).start()?;
    wait_for("the permanent node to lead", TIMEOUT, || {
        Ok((cluster.node(2).json(&["status"])?["leader"] == "node1").then_some(()))
    })?;
    label(cluster.node(2), "follows=yes")?.success()?;

    cluster.node_mut(2).kill()?;
    label(cluster.node(1), "alone=yes")?.success()
}
