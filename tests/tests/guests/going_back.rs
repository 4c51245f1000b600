//! What an undo keeps, and what temporary forks show. `history_model` has the order of steps.

use std::fs;

use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent, wait_for,
};

use crate::checkpoints::{fp, log, ok, peek, start};

#[test]
fn a_fork_keeps_its_secret_through_a_move_a_suspension_and_an_undo() -> anyhow::Result<()> {
    let cluster = start(2)?;
    let file = cluster.folder().join("token");
    fs::write(&file, "sesame")?;
    ok(&cluster, "vm rm --force work")?;
    let secret = format!("--secret token=@{}", file.display());
    ok(
        &cluster,
        &format!("fork @dev --name work --checkpoints --node node1 {secret}"),
    )?;
    ok(&cluster, "vm move work --node node2")?;

    ok(&cluster, "vm suspend work")?;
    ok(&cluster, "vm resume work")?;
    assert_eq!(peek(&cluster, "fpguest get token")?, "sesame");

    // The target is from before the fork.
    ok(&cluster, "exec work -- true")?;
    ok(&cluster, "undo work")?;
    assert_eq!(peek(&cluster, "fpguest get token")?, "sesame");
    Ok(())
}

#[test]
fn a_command_that_keeps_running_is_logged_at_its_end() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let server = "mkfifo /go; read word </go";
    std::thread::scope(|scope| {
        scope.spawn(|| fp(&cluster, &format!("exec work -- {server}")));
        wait_for("the server", TIMEOUT, || Ok(peek(&cluster, "ls /go").ok()))?;
        ok(&cluster, "exec work -- touch /kept")?;
        ok(&cluster, "exec work -- touch /mistake")?;

        fp(&cluster, "undo work")?.refused(&[server, "undo work 2", "--keep-running"])?;
        ok(&cluster, "undo work --keep-running")
    })?;

    assert_eq!(
        peek(&cluster, "ls /kept; ! ls /mistake && echo >/go")?,
        "/kept"
    );
    wait_for("the end of the server", TIMEOUT, || {
        Ok((log(&cluster, "exitCode")?[0] == 0).then_some(()))
    })?;
    assert_eq!(log(&cluster, "command")?[..2], [server, "touch /kept"]);

    ok(&cluster, "exec work --detach -- sleep 900")?;
    assert_eq!(log(&cluster, "command")?[0], "sleep 900");
    Ok(())
}

#[test]
fn a_command_that_began_without_a_leader_overlaps_with_later_ones() -> anyhow::Result<()> {
    let mut cluster = start(3)?;
    ok(&cluster, "vm rm --force work")?;
    ok(&cluster, "fork @dev --name work --checkpoints --node node3")?;
    ok(&cluster, "exec work -- true")?;
    peek(&cluster, "true")?;
    for number in [1, 2] {
        cluster.node_mut(number).kill()?;
    }

    let slow = "mkfifo /go; read word </go";
    let mut client = fpagent::command(
        None,
        Some(&cluster.node(3).address()),
        &["exec", "work", "--", "sh", "-c", slow],
    )
    .spawn()?;
    wait_for("the command", TIMEOUT, || Ok(peek(&cluster, "ls /go").ok()))?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_online(3)?;
    wait_for("its line", TIMEOUT, || {
        Ok((log(&cluster, "command")?[0] == slow).then_some(()))
    })?;

    ok(&cluster, "exec work -- touch /other")?;
    peek(&cluster, "echo >/go")?;
    assert!(client.wait()?.success());
    fp(&cluster, "undo work")?.refused(&["cannot be undone separately"])?;
    assert_eq!(
        log(&cluster, "command")?[..3],
        [slow, "touch /other", "true"]
    );
    Ok(())
}

#[test]
fn the_first_command_of_a_cluster_keeps_its_line_without_a_leader() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    cluster.import("tiny", "")?;
    ok(
        &cluster,
        "vm create work --image tiny --checkpoints --node node3 --wait",
    )?;
    for number in [1, 2] {
        cluster.node_mut(number).kill()?;
    }

    let slow = "mkfifo /go; read word </go";
    let address = cluster.node(3).address();
    let exec = ["exec", "work", "--", "sh", "-c", slow];
    let mut client = fpagent::command(None, Some(&address), &exec).spawn()?;
    wait_for("the command", TIMEOUT, || Ok(peek(&cluster, "ls /go").ok()))?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_online(3)?;

    peek(&cluster, "echo >/go")?;
    assert!(client.wait()?.success());
    wait_for("its line", TIMEOUT, || {
        Ok(log(&cluster, "command")?
            .iter()
            .any(|line| line == slow)
            .then_some(()))
    })
}

#[test]
fn no_script_and_no_hook_changes_a_temporary_fork() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let hook = "/etc/forkypig/fork.d/repair";
    ok(
        &cluster,
        &format!(
            "exec work -- mkdir -p $(dirname {hook}); printf '#!/bin/sh\\nrm /m2' >{hook}; chmod +x {hook}"
        ),
    )?;

    // The script is a step itself, which its marks divide.
    ok(
        &cluster,
        "exec work -- for n in 1 2 3; do touch /m$n; fpguest checkpoint -m $n; done",
    )?;
    for (back, file) in [(3, "/m1"), (2, "/m2"), (1, "/m3")] {
        let changes = ok(&cluster, &format!("diff work~{back}"))?;
        let has_one_file = changes.matches("added file").count() == 1
            && changes.starts_with(&format!("added file {file}"));
        assert!(has_one_file, "{changes}");
    }

    let found = ok(&cluster, "bisect work -- sleep 1; ! test -e /m2")?;
    assert!(
        found.starts_with("first bad step: work~2 (mark) 2"),
        "{found}"
    );
    Ok(())
}

#[test]
fn a_bisection_names_no_step_for_an_unreliable_test() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "volume create data")?;
    ok(
        &cluster,
        "fork @dev --name user --checkpoints --volume /data=data",
    )?;
    ok(&cluster, "exec user -- touch /innocent")?;

    let fails_once = "! test -e /innocent || ! mkdir /data/failed";
    let answer = fp(
        &cluster,
        &format!("bisect user --writable-volumes -- {fails_once}"),
    )?;
    assert!(
        answer.code == 1 && answer.err.contains("two different results in user~0"),
        "{answer:?}"
    );
    Ok(())
}

#[test]
fn a_diff_has_equal_checksums_and_linked_directories() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let renew = "head -c 4096 /dev/urandom | gzip >/real/key.gz";
    ok(
        &cluster,
        &format!("exec work -- mkdir /real; ln -s real /link; {renew}"),
    )?;
    ok(&cluster, &format!("exec work -- {renew}"))?;

    assert_eq!(ok(&cluster, "diff work~0")?, "changed file /real/key.gz");
    assert_eq!(
        ok(&cluster, "diff work~0 /link")?,
        "changed file /link/key.gz"
    );
    Ok(())
}

#[test]
fn an_undo_takes_back_a_step_and_no_snapshot_after_it() -> anyhow::Result<()> {
    let cluster = start(1)?;
    for name in ["kept", "mistake"] {
        ok(
            &cluster,
            &format!("exec work -- mkdir -p /w; touch /w/{name}"),
        )?;
    }
    ok(&cluster, "fork work --name child")?;
    ok(&cluster, "undo child")?;
    assert_eq!(ok(&cluster, "exec child -- ls /w")?, "kept");

    let saved = fp(&cluster, "undo work -o json")?.json()?["saved"].clone();
    ok(&cluster, "undo work --redo")?;
    ok(
        &cluster,
        &format!("fork @{} --name saved", saved.as_str().unwrap_or_default()),
    )?;
    ok(&cluster, "undo saved")?;
    assert_eq!(ok(&cluster, "exec saved -- ls /w")?, "kept");
    ok(&cluster, "vm rm --force child saved")?;

    // A fork has a part of a command that is running, and that part is its last step.
    std::thread::scope(|scope| {
        scope.spawn(|| fp(&cluster, "exec work -- mkfifo /go; read word </go"));
        wait_for("the command", TIMEOUT, || Ok(peek(&cluster, "ls /go").ok()))?;
        ok(&cluster, "fork work --name child")?;
        ok(&cluster, "undo work")
    })?;
    ok(&cluster, "undo child")?;
    assert_eq!(
        ok(&cluster, "exec child -- ! ls /go && ls /w")?,
        "kept mistake"
    );

    ok(&cluster, "snapshot create work bookmark")?;
    ok(&cluster, "exec work -- touch /w/later")?;
    ok(&cluster, "undo work work@bookmark")?;
    ok(&cluster, "undo work")?;
    assert_eq!(peek(&cluster, "ls /w")?, "kept");
    Ok(())
}

#[test]
fn work_without_checkpoints_survives_the_undo_of_a_later_step() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "exec work -- mkdir /w; mkfifo /go")?;
    ok(&cluster, "checkpoints off work")?;
    ok(&cluster, "exec work -- touch /w/redone")?;
    for line in [
        "undo work",
        "checkpoints on work",
        "undo work --redo",
        "exec work -- touch /w/mistake",
        "undo work",
    ] {
        ok(&cluster, line)?;
    }
    assert_eq!(peek(&cluster, "ls /w")?, "redone");

    ok(&cluster, "checkpoints off work")?;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            fp(
                &cluster,
                "exec work -- touch /began; read word </go; touch /w/slow",
            )
        });
        wait_for("the command", TIMEOUT, || {
            Ok(peek(&cluster, "ls /began").ok())
        })?;
        ok(&cluster, "checkpoints on work")?;
        log(&cluster, "command")?;
        peek(&cluster, "echo >/go")
    })?;
    fp(&cluster, "undo work")?.refused(&["cannot be undone separately"])?;
    ok(&cluster, "exec work -- touch /w/mistake")?;
    ok(&cluster, "undo work")?;
    assert_eq!(peek(&cluster, "ls /w")?, "redone slow");
    Ok(())
}

#[test]
fn changes_without_a_step_are_not_mixed_with_one() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let run = |lines: &str| {
        lines
            .split(" | ")
            .try_for_each(|line| ok(&cluster, line).map(drop))
    };

    run(
        "exec work -- mkdir /w; touch /w/step | checkpoints off work | exec work -- touch /w/unlisted",
    )?;
    run("vm suspend work | checkpoints on work | vm resume work")?;
    let saved = fp(&cluster, "undo work -o json")?.json()?["saved"].clone();
    assert_eq!(peek(&cluster, "ls /w")?, "step");

    run(&format!(
        "vm reset work --to {}",
        saved.as_str().unwrap_or_default()
    ))?;
    run("exec work -- touch /w/mistake | undo work")?;
    assert_eq!(peek(&cluster, "ls /w")?, "step unlisted");

    run("vm stop --force work | vm start work --wait --timeout 5m | exec work -- true")?;
    assert_eq!(log(&cluster, "command")?[..2], ["true", "(start)"]);

    // Turning checkpoints on for a snapshot does not put it between steps.
    run("checkpoints off work | snapshot create work first | exec work -- touch /second")?;
    run("snapshot create work second | exec work -- touch /third | snapshot create work third")?;
    run("checkpoints on @third | fork @third --name child | undo child")?;
    run("exec child -- test -e /second && ! test -e /third")
}

#[test]
fn an_undo_displaces_no_scheduled_snapshot_that_is_still_right() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let scheduled = || {
        let mut all = harness::soundness::items(&cluster, "snapshot")?;
        all.retain(|one| one["scheduled"] == true);
        anyhow::Ok(all.len())
    };
    ok(&cluster, "vm protect work --snapshot-every 1h --keep 2")?;
    wait_for("the first snapshot", TIMEOUT, || {
        Ok((scheduled()? == 1).then_some(()))
    })?;

    for _ in 0..3 {
        ok(&cluster, "exec work -- sleep 1")?;
        ok(&cluster, "undo work")?;
    }
    assert_eq!(scheduled()?, 1);
    Ok(())
}

#[test]
fn a_disk_grows_although_its_paused_vm_was_captured_first() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "fork work --name paused --paused --disk 2G")?;
    ok(&cluster, "fork paused --name forked")?;
    ok(&cluster, "vm suspend paused")?;
    ok(&cluster, "vm resume paused")?;

    for vm in ["forked", "paused"] {
        let is_grown =
            format!("exec {vm} -- test $(df -m / | awk 'NR == 2 {{ print $2 }}') -gt 1800");
        wait_for("a larger file system", TIMEOUT, || {
            Ok(ok(&cluster, &is_grown).ok())
        })?;
    }
    Ok(())
}

#[test]
fn no_start_hides_that_a_volume_is_not_mounted() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "volume create data")?;
    ok(&cluster, "fork work --name user --volume /data=data")?;
    ok(
        &cluster,
        "exec user -- echo shared >/data/note; umount /data; sleep 1; mount -t tmpfs t /data",
    )?;
    ok(&cluster, "fork user --name child")?;
    assert_eq!(ok(&cluster, "exec child -- cat /data/note")?, "shared");

    ok(&cluster, "exec child -- mount -t tmpfs t /data")?;
    assert!(
        fp(&cluster, "fork child")?
            .err
            .contains("/data no longer leads to its volume")
    );

    ok(&cluster, "fork work --name paused --paused")?;
    assert_eq!(
        fp(&cluster, "fork paused --volume /etc/passwd=data")?.code,
        1
    );

    ok(&cluster, "exec work -- touch /data")?;
    ok(&cluster, "snapshot create work blocked")?;
    fp(&cluster, "vm reset child --to @blocked")?
        .refused(&["has not mounted its volumes", "/data"])?;
    ok(&cluster, "vm stop child --force")?;
    fp(&cluster, "vm start child")?.refused(&["has not mounted its volumes"])?;
    Ok(())
}

#[test]
fn a_bisection_blames_no_step_for_a_change_of_the_egress_rules() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let server = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = server.local_addr()?.port();
    let connect = format!("busybox nc 10.0.2.2 {port} -e true");

    ok(&cluster, &format!("vm egress work --allow 10.0.2.2:{port}"))?;
    ok(&cluster, &format!("exec work -- {connect}"))?;
    ok(&cluster, "vm egress work --egress none")?;
    ok(&cluster, "exec work -- touch /innocent")?;

    let found = fp(&cluster, &format!("bisect work --network -- {connect}"))?;
    assert!(
        found.code == 1 && found.err.contains("egress rules"),
        "{found:?}"
    );
    Ok(())
}
