//! Kills during forks of VMs, snapshots and groups, and while forks are prepared, reset, suspended and deleted.

use std::fs;

use anyhow::Context as _;
use harness::{
    cluster::TIMEOUT,
    lineage::histories,
    soundness::{Acknowledged, continues, settled},
    wait_for,
};

use super::{Trigger, failpoints_of, node::Node, selected};

#[test]
fn a_fork_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    for name in failpoints_of(&[Trigger::ForkVm])? {
        node.survive_kill_at(&name, &["fork", "parent", "-n", "2", "--name", "child"])?;
    }
    for name in failpoints_of(&[Trigger::ForkSnapshot])? {
        node.survive_kill_at(&name, &["fork", "@kept", "-n", "2", "--name", "child"])?;
    }
    for name in failpoints_of(&[Trigger::ForkReady])? {
        node.prepare_fork()?;
        node.survive_kill_at(&name, &["fork", "@kept", "-n", "2", "--name", "child"])?;
    }
    Ok(())
}

#[test]
fn a_copied_fork_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let Some(mut node) = Node::with_fork_servers()? else {
        return Ok(());
    };

    // Fork servers end with their agent, so each round captures the parent.
    for name in failpoints_of(&[Trigger::CopyVm, Trigger::ForkVm, Trigger::ForkSnapshot])? {
        // A copy's disk is never inactive.
        if name != "restore.disk-active" {
            node.survive_kill_at(&name, &["fork", "parent", "-n", "2", "--name", "child"])?;
        }
    }
    Ok(())
}

#[test]
fn ready_forks_and_deletions_survive_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    for name in failpoints_of(&[Trigger::Warm])? {
        node.survive_kill_at(&name, &["snapshot", "warm", "@kept", "-n", "1"])?;
    }
    for name in failpoints_of(&[Trigger::Cool])? {
        node.prepare_fork()?;
        node.survive_kill_at(&name, &["snapshot", "warm", "@kept", "-n", "0"])?;
    }
    for name in failpoints_of(&[Trigger::Remove])? {
        node.fp(&["fork", "parent", "-n", "2", "--name", "child"])?;
        let mut acknowledged = Acknowledged::now(&node.cluster)?;
        acknowledged.forget_vm("child-1");
        node.kill_at(&name, &["vm", "rm", "--force", "child-1"])?
            .success()?;
        node.check(&acknowledged)
            .with_context(|| format!("killed at {name}"))?;
    }
    Ok(())
}

#[test]
fn reset_and_suspend_survive_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    for (trigger, args, then) in [
        (
            Trigger::Reset,
            &["vm", "reset", "child", "--to", "@kept"][..],
            None,
        ),
        (
            Trigger::Suspend,
            &["vm", "suspend", "child"],
            Some("resume"),
        ),
    ] {
        for name in failpoints_of(&[trigger])? {
            node.fp(&["fork", "parent", "--name", "child"])?;
            let mut acknowledged = Acknowledged::now(&node.cluster)?;
            // The VM gets a new process, or none.
            acknowledged.forget_vm("child");
            node.kill_at(&name, args)?
                .success()
                .with_context(|| format!("killed at {name}"))?;
            if let Some(then) = then {
                assert_eq!(node.cluster.vm(1, "child")?["state"], "suspended");
                node.fp(&["vm", then, "child"])?;
            }
            continues(&node.cluster, "child")?;
            node.check(&acknowledged)
                .with_context(|| format!("killed at {name}"))?;
        }
    }
    Ok(())
}

#[test]
fn a_group_fork_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    for member in ["db", "web"] {
        let create = [
            "vm", "create", member, "--image", "minimal", "--group", "app",
        ];
        node.fp(&[&create[..], &["--wait"]].concat())?;
        node.cluster.wait_pulses(member, 3)?;
    }
    // Also kill the agent while all members are paused, before and after they are captured.
    let paused = ["capture.stopped", "capture.all-taken", "capture.saved"].map(str::to_owned);
    for name in [
        failpoints_of(&[Trigger::ForkGroup])?,
        selected(paused.to_vec())?,
    ]
    .concat()
    {
        let acknowledged = Acknowledged::now(&node.cluster)?;
        let answer = node.kill_at(&name, &["group", "fork", "app", "-n", "2", "--name", "try"])?;
        let check = || -> anyhow::Result<()> {
            answer.success()?;
            settled(&node.cluster)?;
            acknowledged.is_there(&node.cluster)?;
            let copies = ["try-1-db", "try-1-web", "try-2-db", "try-2-web"];
            for vm in ["db", "web"].into_iter().chain(copies) {
                continues(&node.cluster, vm)?;
            }
            histories(&node.cluster, &copies.map(str::to_owned))?;
            for copy in ["try-1", "try-2"] {
                node.fp(&["group", "rm", copy, "--force"])?;
            }
            Ok(())
        };
        check().with_context(|| format!("killed at {name}"))?;
    }
    node.fp(&["group", "rm", "app", "--force"])?;
    // The switch ends with the last member. Delete its log, which stays.
    let log = node.cluster.node(1).data.join("run/switch.log");
    wait_for("the switch to end", TIMEOUT, || {
        Ok((!log.with_extension("sock").exists()).then_some(()))
    })?;
    fs::remove_file(log)?;
    node.ground.undo(&node.cluster)
}
