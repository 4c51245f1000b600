//! Nodes that join with a reusable token, never vote, and leave or die.

use std::fs;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    soundness::{continues, items},
    space::json,
    task_images::fp,
    wait_for,
};
use serde_json::json;

/// A permanent node with the minimal image, and the ephemeral nodes `node2` and `node3`. Also returns their token.
fn start() -> anyhow::Result<(Cluster, String)> {
    let mut cluster = Cluster::with_minimal(1)?;
    let created = json(&cluster, "token create --ephemeral")?;
    let token = created["token"].as_str().context("no token")?;

    for name in ["node2", "node3"] {
        let agent = cluster.newcomer(name)?;
        Cluster::join(&agent, token)?.success()?;
        cluster.start_joined(agent)?;
    }
    cluster.wait_online(3)?;
    Ok((cluster, token.to_owned()))
}

#[test]
fn a_token_serves_hosts_that_never_vote_until_it_is_revoked() -> anyhow::Result<()> {
    let (mut cluster, token) = start()?;
    cluster
        .node(1)
        .fp(&["node", "rm", "--force", "node1"])?
        .refused(&["ephemeral"])?;

    // With either of them as a voter, there would be no majority.
    for number in [2, 3] {
        cluster.node_mut(number).kill()?;
    }
    let listed = items(&cluster, "token")?;
    assert_eq!(listed[0]["ephemeral"], true);
    fp(
        &cluster,
        &format!(
            "token revoke {}",
            listed[0]["id"].as_str().context("no id")?
        ),
    )?;

    assert!(
        Cluster::join(&cluster.newcomer("late")?, &token)?
            .success()
            .is_err()
    );
    assert_eq!(items(&cluster, "node")?.len(), 3);
    Ok(())
}

#[test]
fn a_node_that_leaves_moves_or_suspends_its_vms() -> anyhow::Result<()> {
    let (mut cluster, _) = start()?;
    for vm in ["moved", "member --group app"] {
        fp(
            &cluster,
            &format!("vm create {vm} --image minimal --node node2 --wait"),
        )?;
    }
    fp(&cluster, "snapshot create moved kept")?;

    let left = cluster.node(2).json(&["node", "leave", "--within", "2m"])?;
    assert_eq!(left["movedVms"], json!(["moved"]), "{left}");
    assert_eq!(left["suspendedVms"], json!(["member"]), "{left}");
    cluster.node_mut(2).wait_end()?;

    fp(&cluster, "vm resume member")?;
    fp(&cluster, "fork @kept --name child")?;
    for vm in ["moved", "member", "child"] {
        continues(&cluster, vm)?;
    }
    Ok(())
}

/// Gives node2 a VM that no other node takes.
fn create_stuck_vm(cluster: &Cluster) -> anyhow::Result<()> {
    fp(
        cluster,
        "vm create stuck --image minimal --node node2 --wait",
    )?;
    fp(cluster, "vm stop --force stuck")?;
    for node in ["node3", "node1"] {
        fp(cluster, &format!("node drain {node} --suspend --force"))?;
    }
    Ok(())
}

#[test]
fn a_node_that_cannot_save_a_vm_stays_and_names_it() -> anyhow::Result<()> {
    let (cluster, _) = start()?;
    create_stuck_vm(&cluster)?;

    cluster
        .node(1)
        .fp(&["node", "leave", "node2", "--within", "6s"])?
        .refused(&["could not save", "stuck", "node rm --force node2"])?;
    assert_eq!(json(&cluster, "vm show stuck")?["node"], "node2");

    // A node that is only cordoned takes the VM.
    fp(&cluster, "node uncordon node1")?;
    fp(&cluster, "node cordon node1")?;
    fp(&cluster, "node leave node2")?;
    assert_eq!(json(&cluster, "vm show stuck")?["node"], "node1");
    assert_eq!(items(&cluster, "node")?.len(), 2);
    Ok(())
}

#[test]
fn a_dead_node_is_removed_once_it_holds_no_last_copy() -> anyhow::Result<()> {
    let (mut cluster, _) = start()?;
    cluster
        .node_mut(1)
        .restart_with(&["--remove-dead-after", "5s"])?;
    cluster.wait_online(3)?;
    fp(
        &cluster,
        "vm create only --image minimal --node node2 --wait",
    )?;
    fp(&cluster, "vm stop --force only")?;

    cluster.node_mut(2).kill()?;
    std::thread::sleep(std::time::Duration::from_secs(10));
    assert_eq!(json(&cluster, "node show node2")?["state"], "offline");

    fp(&cluster, "vm rm --force only")?;
    wait_for("the removal", TIMEOUT, || {
        Ok((items(&cluster, "node")?.len() == 2).then_some(()))
    })
}

#[test]
fn a_host_with_a_token_joins_at_each_start_unless_it_is_a_member() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(1)?;
    let created = json(&cluster, "token create --ephemeral")?;
    let file = cluster.folder().join("token");
    let token = created["token"].as_str().context("no token")?;
    fs::write(&file, format!("\u{feff}# spot hosts\r\n\r\n{token}\r\n"))?;

    let mut spot = cluster.newcomer("spot")?;
    let listen = spot.listen.clone();
    spot.set_options(&[
        "--join-token-file",
        &file.to_string_lossy(),
        "--join-name",
        "spot",
        "--listen",
        &listen,
    ]);
    let number = |cluster: &Cluster| anyhow::Ok(json(cluster, "node show spot")?["id"].clone());

    // It waits for the cluster.
    cluster.node_mut(1).kill()?;
    spot.start()?;
    wait_for("an attempt", TIMEOUT, || {
        Ok(spot.log_text().contains("keeps trying").then_some(()))
    })?;
    cluster.node_mut(1).start()?;
    spot.wait_answers()?;
    cluster.agents.push(spot);
    cluster.wait_online(2)?;
    let first = number(&cluster)?;

    fp(&cluster, "vm create web --image minimal --node spot --wait")?;
    fp(&cluster, "node leave spot")?;
    cluster.node_mut(2).wait_end()?;
    cluster.node_mut(2).start()?;
    cluster.wait_online(2)?;
    assert_ne!(number(&cluster)?, first);
    continues(&cluster, "web")?;
    let mut entries = cluster.node(2).data.read_dir()?.flatten();
    assert!(!entries.any(|entry| entry.file_name().to_string_lossy().starts_with("removed")));

    // The files of an abandoned VM stay.
    let lost = json(
        &cluster,
        "vm create lost --image minimal --node spot --wait",
    )?;
    cluster.node_mut(2).kill()?;
    fp(&cluster, "node rm --force spot")?;
    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_end()?;
    cluster.node_mut(2).start()?;
    cluster.wait_online(2)?;
    let vm = format!("vms/{}", lost["id"].as_str().context("no id")?);
    let mut kept = cluster.node(2).data.read_dir()?.flatten();
    assert!(kept.any(|entry| entry.path().join(&vm).exists()));

    // A member needs no valid token, and a removed node fails with a bad one.
    fp(
        &cluster,
        &format!(
            "token revoke {}",
            items(&cluster, "token")?[0]["id"]
                .as_str()
                .context("no id")?
        ),
    )?;
    cluster.node_mut(2).terminate()?;
    cluster.node_mut(2).start()?;
    cluster.wait_online(2)?;
    fp(&cluster, "node leave spot")?;
    cluster.node_mut(2).wait_end()?;
    cluster.node_mut(2).start()?;
    let log = cluster.node_mut(2).wait_end()?;
    assert!(log.contains("cannot join with the token"), "{log}");
    Ok(())
}

#[test]
fn only_a_reboot_ends_a_departure_that_has_failed() -> anyhow::Result<()> {
    let (mut cluster, token) = start()?;
    let [token_file, boot_file] = ["token", "boot"].map(|name| cluster.folder().join(name));
    fs::write(&token_file, token)?;
    fs::write(&boot_file, "first")?;
    let files = [&token_file, &boot_file].map(|file| file.to_string_lossy());
    let options = [
        "--join-token-file",
        &files[0],
        "--host-boot-file",
        &files[1],
    ];
    cluster.node_mut(2).restart_with(&options)?;
    cluster.wait_online(3)?;

    create_stuck_vm(&cluster)?;
    cluster
        .node(1)
        .fp(&["node", "leave", "node2", "--within", "5s"])?
        .refused(&["stuck"])?;

    let is_online =
        |cluster: &Cluster| anyhow::Ok(json(cluster, "node show node2")?["state"] == "online");
    cluster.node_mut(2).restart_with(&options)?;
    // The loop that would end the drain has run when it reports why the VM stays.
    wait_for("the drain to give the VM up", TIMEOUT, || {
        let stays = json(&cluster, "node show node2")?["drain"]["stays"][0].clone();
        Ok((!stays.is_null()).then_some(()))
    })?;
    assert!(!is_online(&cluster)?);

    fs::write(&boot_file, "second")?;
    cluster.node_mut(2).restart_with(&options)?;
    wait_for("the end of the drain", TIMEOUT, || {
        Ok(is_online(&cluster)?.then_some(()))
    })?;
    fp(
        &cluster,
        "vm create next --image minimal --node node2 --wait",
    )?;

    // It also ends a departure that began while the host was off.
    cluster.node_mut(2).kill()?;
    cluster
        .node(1)
        .fp(&["node", "leave", "node2", "--within", "5s"])?
        .refused(&["stuck"])?;
    fs::write(&boot_file, "third")?;
    cluster.node_mut(2).start()?;
    wait_for("the end of the second drain", TIMEOUT, || {
        Ok(is_online(&cluster)?.then_some(()))
    })
}

#[test]
fn a_removed_node_keeps_files_whose_other_copy_is_offline() -> anyhow::Result<()> {
    let (cluster, _) = start()?;
    let mut cluster = cluster.with_single_copies()?;
    fp(
        &cluster,
        "vm create web --image minimal --node node2 --wait",
    )?;
    fp(&cluster, "snapshot create web saved")?;
    fp(&cluster, "fork @saved --name copy --node node3")?;
    wait_for("the second copy", TIMEOUT, || {
        let holders = json(&cluster, "snapshot show saved")?["nodes"].clone();
        Ok((holders.as_array().map(Vec::len) == Some(2)).then_some(()))
    })?;
    fp(&cluster, "vm rm --force web copy")?;

    cluster.node_mut(3).kill()?;
    wait_for("the loss of node3", TIMEOUT, || {
        let shown = cluster
            .node(2)
            .fp(&["node", "show", "node3", "-o", "json"])?;
        Ok((shown.json()?["state"] == "offline").then_some(()))
    })?;
    fp(&cluster, "node rm node2")?;
    cluster.node_mut(2).wait_end()?;

    let mark = fs::read(cluster.node(2).data.join("removed.json"))?;
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&mark)?["isDispensable"],
        false
    );
    Ok(())
}
