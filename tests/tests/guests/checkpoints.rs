//! Checkpoints, `undo`, `bisect` and `exec --in-fork`.

use std::{fs, thread};

use harness::{
    cluster::{Cluster, TIMEOUT},
    fixtures::Fixture,
    fpagent::{Answer, with_failpoints},
    gateway::Gateways,
    guests::{boot, shell},
    image::Image,
    screens::boot_painter,
    small_disk::SmallDisk,
    soundness::items,
    users::Users,
    wait_for,
};
use serde_json::Value;

/// A cluster with `work` on its first node: a fork of `@dev` with checkpoints.
pub fn start(nodes: usize) -> anyhow::Result<Cluster> {
    with_work(Cluster::start(nodes)?)
}

fn with_work(cluster: Cluster) -> anyhow::Result<Cluster> {
    cluster.import_image("guest", Image::of_guests()?, "")?;
    boot(&cluster, 1, &[("seed", &["--node", "node1"])])?;
    ok(&cluster, "snapshot create seed dev")?;
    ok(&cluster, "vm rm --force seed")?;
    ok(&cluster, "fork @dev --name work --checkpoints")?;
    Ok(cluster)
}

/// Runs a command through the last node. What follows ` -- ` is a script for the guest.
pub fn fp(cluster: &Cluster, line: &str) -> anyhow::Result<Answer> {
    let (words, script) = line.split_once(" -- ").unwrap_or((line, ""));
    let mut words: Vec<_> = words.split(' ').collect();
    if !script.is_empty() {
        words.extend(["--", "sh", "-c", script]);
    }
    cluster.node(cluster.agents.len()).fp(&words)
}

pub fn ok(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    let answer = fp(cluster, line)?;
    answer.success()?;
    Ok(Vec::from_iter(answer.out.split_whitespace()).join(" "))
}

/// Runs a script in `work` that is not a step.
pub fn peek(cluster: &Cluster, script: &str) -> anyhow::Result<String> {
    ok(cluster, &format!("exec work -e FORKYPIG_STEP= -- {script}"))
}

pub fn log(cluster: &Cluster, field: &str) -> anyhow::Result<Vec<Value>> {
    let log = fp(cluster, "log work -o json")?.json()?;
    Ok(log["items"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|step| step[field].clone())
        .collect())
}

#[test]
fn a_killed_server_is_bisected_and_brought_back() -> anyhow::Result<()> {
    let mut cluster = start(2)?;
    ok(
        &cluster,
        "exec work -- mkdir /w; echo rows >/w/db; httpd -p 81 -h /w >/dev/null 2>&1",
    )?;
    let server = peek(&cluster, "pidof httpd")?;
    for script in ["touch /a", "killall httpd; rm /w/db; exit 3", "touch /b"] {
        fp(&cluster, &format!("exec work -- {script}"))?;
    }
    assert_eq!(log(&cluster, "exitCode")?[..4], [0, 3, 0, 0]);
    assert_eq!(items(&cluster, "snapshot")?.len(), 1);
    assert_eq!(
        fp(&cluster, "tree work~1 -o json")?.json()?["id"],
        log(&cluster, "snapshot")?[1]
    );

    let fetch = "wget -qO- 127.0.0.1:81/db";
    let found = ok(&cluster, &format!("bisect work -- {fetch}"))?;
    assert!(
        found.starts_with("first bad step: work~1 killall"),
        "{found}"
    );
    assert_eq!(
        ok(&cluster, "diff work~2 work~1")?,
        "removed file /w/db removed program httpd -p 81 -h /w removed port 81/tcp"
    );

    ok(&cluster, "vm move work --node node2")?;
    for agent in &mut cluster.agents {
        agent.restart_with(&[])?;
    }
    cluster.wait_online(2)?;

    for _repeated in 0..2 {
        ok(&cluster, "undo work 2 --request-id once")?;
    }
    assert_eq!(
        peek(&cluster, &format!("pidof httpd; {fetch}"))?,
        format!("{server} rows")
    );
    assert_eq!(log(&cluster, "command")?[0], "touch /a");

    ok(&cluster, "undo work --redo")?;
    assert_eq!(peek(&cluster, "ls /b; ls /w")?, "/b");
    fp(&cluster, "undo work --redo")?.refused(&["no state is left"])?;

    ok(&cluster, "vm rm --force work")?;
    let left = fp(&cluster, "snapshot ls --checkpoints -o json")?.json()?;
    assert_eq!(left["items"].as_array().map(Vec::len), Some(1));
    assert!(items(&cluster, "vm")?.is_empty());
    Ok(())
}

#[test]
fn a_slow_checkpoint_holds_up_the_next_step_and_no_answer() -> anyhow::Result<()> {
    let cluster = with_work(Cluster::start_running(2, with_failpoints())?)?;
    cluster.node(1).slow_down("capture.flushing", 3000)?;
    shell(&cluster, 1, "work", "echo 1 >/n")?;
    let complete = fp(&cluster, "snapshot ls --checkpoints -o json")?.json()?;
    assert_eq!(complete["items"].as_array().map(Vec::len), Some(1));

    shell(&cluster, 2, "work", "echo 2 >/n")?;

    // Other operations wait, and are not refused.
    cluster.node(1).disarm()?;
    ok(&cluster, "vm move work --node node2")?;

    assert_eq!(ok(&cluster, "exec work~1 --in-fork -- cat /n")?, "1");
    assert_eq!(ok(&cluster, "exec work~0 --in-fork -- cat /n")?, "2");
    Ok(())
}

#[test]
fn overlapping_steps_and_failed_checkpoints_fail_no_command() -> anyhow::Result<()> {
    let cluster = start(1)?;
    thread::scope(|scope| {
        let all =
            [(); 6].map(|()| scope.spawn(|| ok(&cluster, "exec work -- sleep 1; echo x >>/n")));
        all.into_iter()
            .try_for_each(|one| one.join().unwrap().map(drop))
    })?;
    assert_eq!(log(&cluster, "command")?.len(), 6 + 1);
    assert_eq!(ok(&cluster, "exec work~0 --in-fork -- wc -l </n")?, "6");
    fp(&cluster, "apply --step work:/ work:/ --dry-run")?.refused(&["sleep 1; echo x"])?;

    // A VM that has no checkpoint to give up gets a gap.
    ok(&cluster, "fork @dev --name fresh --checkpoints")?;
    ok(&cluster, "quota set admin --snapshots 1")?;
    ok(&cluster, "exec fresh -- true")?;
    fp(&cluster, "fork fresh~0")?.refused(&["no checkpoint", "quota", "fresh~1"])?;
    ok(&cluster, "quota rm admin")?;

    // A step that ends the guest can be undone, too.
    ok(&cluster, "exec work -- touch /alive")?;
    fp(&cluster, "exec work -- fpguest exit 1")?;
    assert_eq!(fp(&cluster, "vm wait work --for exit")?.code, 1);
    wait_for("the last step", TIMEOUT, || {
        Ok((log(&cluster, "command")?[0] == "fpguest exit 1").then_some(()))
    })?;
    fp(&cluster, "undo work")?.refused(&["--discard"])?;
    ok(&cluster, "undo work --discard")?;
    peek(&cluster, "ls /alive").map(drop)
}

#[test]
fn a_program_marks_its_steps_and_continues_after_an_undo() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let draw = "cat /proc/sys/kernel/random/uuid >>/drawn";
    peek(
        &cluster,
        &format!("for n in 1 2; do {draw}; fpguest checkpoint -m $n --code $n || exit; done"),
    )?;
    assert_eq!(log(&cluster, "command")?[..2], ["(mark) 2", "(mark) 1"]);
    let first = peek(&cluster, "cat /drawn")?;

    ok(&cluster, "undo work")?;
    wait_for("the second mark", TIMEOUT, || {
        Ok((log(&cluster, "exitCode")?[0] == 2).then_some(()))
    })?;
    let second = peek(&cluster, "cat /drawn")?;
    assert!(
        first[..36] == second[..36] && first != second,
        "{first}, {second}"
    );

    ok(&cluster, "checkpoints off work")?;
    fp(&cluster, "exec work -- fpguest checkpoint")?.refused(&["checkpoints on"])
}

#[test]
fn temporary_forks_change_nothing_outside_unless_asked() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "volume create data")?;
    ok(&cluster, "fork work --name user --volume /data=data")?;
    ok(&cluster, "exec user -- echo kept >/data/file")?;

    let tried = fp(
        &cluster,
        "exec user --in-fork --diff -- cat /data/file >/copy; rm -f /data/file || exit 7",
    )?;
    assert_eq!(
        (tried.code, tried.out.as_str()),
        (7, "added    file     /copy\n"),
        "{}",
        tried.err
    );
    let searched = fp(&cluster, "bisect user -- touch /data/new")?;
    assert!(searched.err.contains("Read-only") && searched.err.contains("passed in no step"));
    fp(&cluster, "bisect user -- exit 200")?.refused(&["exit code 200"])?;
    ok(
        &cluster,
        "exec user --in-fork --writable-volumes -- touch /data/asked",
    )?;
    assert_eq!(
        ok(&cluster, "exec user -- ls /data; ! ls /copy")?,
        "asked file"
    );

    assert!(
        fp(&cluster, "undo user")?
            .err
            .contains("the volume at /data")
    );
    assert_eq!(items(&cluster, "vm")?.len(), 2);
    Ok(())
}

#[test]
fn commands_stay_hidden_from_viewers_other_owners_exports_and_backups() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let users = Users::of(
        &cluster,
        &[("vic", "viewer", "admin"), ("bob", "operator", "bob")],
    )?;
    ok(&cluster, "exec work -- true sesame")?;
    ok(&cluster, "snapshot tag work~0 shown")?;
    ok(&cluster, "share snapshot shown --with bob")?;
    for user in ["vic", "bob"] {
        let log = users
            .json(cluster.node(1), user, &["log", "@admin/shown"])?
            .to_string();
        assert!(log.contains("shown") && !log.contains("sesame"), "{log}");
    }

    for (name, option) in [("plain", ""), ("full", " --with-commands")] {
        let file = cluster.folder().join(name).display().to_string();
        ok(&cluster, &format!("snapshot export work~0 {file}{option}"))?;
        ok(&cluster, &format!("snapshot import {file} --name {name}"))?;
        assert_eq!(
            ok(&cluster, &format!("log @{name}"))?.contains("sesame"),
            name == "full"
        );
    }

    ok(&cluster, "share snapshot full --with bob")?;
    for user in ["vic", "bob"] {
        let log = users
            .json(cluster.node(1), user, &["log", "@admin/full"])?
            .to_string();
        assert!(!log.contains("sesame"), "{log}");
    }
    for (name, option) in [("plain2", ""), ("full2", " --with-commands")] {
        let file = cluster.folder().join(name).display().to_string();
        ok(&cluster, &format!("snapshot export full {file}{option}"))?;
        ok(&cluster, &format!("snapshot import {file} --name {name}"))?;
        assert_eq!(
            ok(&cluster, &format!("log @{name}"))?.contains("sesame"),
            name == "full2"
        );
    }

    let backup = cluster.folder().join("backup");
    ok(&cluster, &format!("backup {}", backup.display()))?;
    let stored = String::from_utf8_lossy(&fs::read(backup)?).into_owned();
    assert!(stored.contains("full2") && !stored.contains("sesame"));
    Ok(())
}

#[test]
fn checkpoints_yield_their_disk_space() -> anyhow::Result<()> {
    const MIB: u64 = 1 << 20;
    let disk = SmallDisk::in_memory(1024 * MIB)?;
    let cluster = with_work(Cluster::start_in(1, disk.folder()?)?)?;
    let leave_free = |name: &str, bytes: u64| -> anyhow::Result<()> {
        let filler = vec![1; (disk.free()? - bytes) as usize];
        Ok(fs::write(disk.path().join(name), filler)?)
    };
    peek(&cluster, "mount -t tmpfs none /mnt")?;
    let write = "cd /mnt; head -c 1048576 /dev/urandom >seed; cat $(yes seed | head -64) >noise";
    for _ in 0..7 {
        ok(&cluster, &format!("exec work -- {write}"))?;
    }

    // That is enough headroom, but too little for this capture beside the reserve of 32 MiB.
    peek(&cluster, write)?;
    leave_free("first", 90 * MIB)?;
    ok(&cluster, "snapshot create work mine")?;

    leave_free("second", 16 * MIB)?;
    wait_for("free space", TIMEOUT, || {
        Ok((disk.free()? > 64 * MIB).then_some(()))
    })?;
    ok(&cluster, "fork work~1")?;
    drop(cluster);
    Ok(())
}

#[test]
fn a_batch_of_input_is_a_step() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;

    boot_painter(&cluster, "work")?;
    ok(&cluster, "checkpoints on work")?;

    ok(&cluster, "input work type sesame")?;
    assert_eq!(
        log(&cluster, "command")?,
        ["(input) type 6 characters", "(start)"]
    );
    Ok(())
}

#[test]
fn plain_snapshots_are_bisected_and_undone_too() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "fork @dev --name plain")?;
    for number in 1..=4 {
        ok(&cluster, &format!("exec plain -- touch /{number}"))?;
        ok(&cluster, &format!("snapshot create plain s{number}"))?;
    }

    let found = ok(
        &cluster,
        "bisect @s4 -j 1 -- [ ! -e /2 ] || { [ -e /3 ] && exit 1; exit 125; }",
    )?;
    assert_eq!(
        found,
        "first bad step: @s4~1 @s3 or an untested: @s4~2 @s2 last good step: @s4~3 @s1"
    );

    ok(&cluster, "undo plain 2")?;
    assert_eq!(ok(&cluster, "exec plain -- ls /?")?, "/1 /2");
    Ok(())
}

#[test]
fn a_dropped_table_is_found_among_200_steps_of_the_client_of_e2b() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(3, &[])?;
    gateways.cluster.import_fixture(Fixture::Debian)?;
    gateways.pytest(&["test_checkpoints.py::test_200_steps"])?;

    let agents = &mut gateways.cluster.agents;
    agents.iter_mut().try_for_each(|agent| agent.kill())?;
    agents.iter_mut().try_for_each(|agent| agent.start())?;
    agents
        .iter_mut()
        .try_for_each(|agent| agent.wait_answers())?;
    gateways.cluster.wait_online(3)?;
    gateways.pytest(&["test_checkpoints.py::test_bisect_and_undo"])
}
