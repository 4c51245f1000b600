//! Agents with only the capabilities that Docker gives a container. `deploy/test-hosts.sh container` adds Docker's filter
//! of system calls.

use std::{fs, os::unix::fs::PermissionsExt as _};

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    fpagent,
    guests::{boot, shell},
    starters::fp,
};
use serde_json::Value;
use tempfile::TempPath;

const CAPABILITIES: &str = "-all,+audit_write,+chown,+dac_override,+fowner,+fsetid,+kill,+mknod,+net_bind_service,\
    +net_raw,+setfcap,+setgid,+setpcap,+setuid,+sys_chroot";

/// Also returns the script that starts the agents.
fn unprivileged_cluster(nodes: usize) -> anyhow::Result<(Cluster, TempPath)> {
    let script = tempfile::NamedTempFile::new()?.into_temp_path();
    let program = fpagent::binary();
    fs::write(
        &script,
        format!(
            "#!/bin/sh\nexec setpriv --inh-caps -all --bounding-set {CAPABILITIES} {program:?} \"$@\"\n"
        ),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;

    let cluster = Cluster::start_running(nodes, &script.to_string_lossy())?;
    Ok((cluster, script))
}

#[test]
fn a_guest_is_forked_suspended_and_restarted() -> anyhow::Result<()> {
    let (mut cluster, _script) = unprivileged_cluster(2)?;
    cluster.import("guest", "")?;
    boot(
        &cluster,
        1,
        &[("parent", &["--node", "node1", "--group", "shop"])],
    )?;
    shell(
        &cluster,
        1,
        "parent",
        "echo disk >/root/note; echo first >/dev/note",
    )?;
    fp(&cluster, "group fork shop --name copy")?;

    // The next agent has to ask the running process for its descriptors again.
    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_online(2)?;
    shell(&cluster, 1, "parent", "echo second >>/dev/note")?;
    fp(&cluster, "fork parent --name child --node node2")?;
    fp(&cluster, "vm suspend child")?;
    fp(&cluster, "vm resume child")?;
    let notes = shell(&cluster, 1, "child", "cat /root/note /dev/note")?;
    assert_eq!(notes.trim(), "disk\nfirst\nsecond");

    fp(&cluster, "vm stop child")?;
    fp(&cluster, "vm start child")?;
    assert_eq!(
        shell(&cluster, 1, "child", "cat /root/note")?.trim(),
        "disk"
    );
    assert_eq!(cluster.processes()?.len(), 3);
    Ok(())
}

/// Returns one check from the output of a `doctor` command.
fn check(cluster: &Cluster, command: &[&str], name: &str) -> anyhow::Result<Value> {
    let answer = cluster.node(1).fp(&[command, &["-o", "json"]].concat())?;
    let report: Value = serde_json::from_str(&answer.out)?;

    let mut checks = report["items"].as_array().into_iter().flatten();
    let found = checks.find(|check| check["name"] == name);
    found
        .cloned()
        .with_context(|| format!("no check {name} in {report}"))
}

#[test]
fn the_log_and_doctor_name_the_missing_capabilities() -> anyhow::Result<()> {
    let (cluster, _script) = unprivileged_cluster(1)?;
    let option = "--cap-add SYS_PTRACE";
    assert!(cluster.node(1).log_text().contains(option));

    let privileges = check(&cluster, &["doctor"], "privileges")?;
    assert_eq!(privileges["result"], "warning");
    assert!(privileges["hint"].to_string().contains(option));

    // This check forks a trial VM.
    let trial = check(&cluster, &["doctor"], "system-calls")?;
    assert_eq!(trial["result"], "ok", "{trial}");

    let untrusted = check(&cluster, &["doctor", "--untrusted"], "privileges")?;
    assert_eq!(untrusted["result"], "failed");
    Ok(())
}
