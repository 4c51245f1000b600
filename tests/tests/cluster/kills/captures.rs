//! Kills during captures, and while their memory and disk files are copied, merged and verified.

use std::{fs, time::Duration};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    fpagent::with_failpoints,
    memory::{self, MIB},
    requests::Request,
    soundness::Acknowledged,
    wait_for,
};
use os::failpoint::KILL;
use rustix::process::Signal;

use super::{
    Trigger, failpoints_of,
    node::{Node, restart, restart_with_failpoints, wait_killed},
};

#[test]
fn a_capture_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&failpoints_of(&[Trigger::FirstCapture])?)?;
    for name in failpoints_of(&[Trigger::Capture])? {
        node.prepare_capture(&name)?;
        node.survive_kill_at(&name, &["snapshot", "create", "parent", "made"])?;
    }
    Ok(())
}

#[test]
fn a_copy_of_anonymous_memory_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    // Guests whose pages may be merged have anonymous memory.
    Node::start_with("auto", &failpoints_of(&[Trigger::FirstCopy])?).map(drop)
}

#[test]
fn memory_layers_survive_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    restart_with_failpoints(cluster.node_mut(1))?;
    cluster.wait_online(1)?;
    harness::guests::boot(&cluster, 1, &[("parent", &[])])?;
    let survive = |cluster: &mut Cluster, name: &str, args: &[&str]| {
        cluster.node(1).arm(name, KILL)?;
        let request = Request::begin(cluster, 1, args);
        wait_killed(cluster, 1, name)?;
        restart(cluster)?;
        request
            .answer()?
            .success()
            .with_context(|| format!("killed at {name}"))
    };
    memory::write(&cluster, "parent", "a", 8)?;
    memory::snapshot(&cluster, "parent", "first")?;
    for name in failpoints_of(&[Trigger::Layer])? {
        let (expected, before) = (
            memory::write(&cluster, "parent", "a", 8)?,
            memory::stored(&cluster, 1)?,
        );
        survive(
            &mut cluster,
            &name,
            &["snapshot", "create", "parent", "made"],
        )?;
        // The new agent does not know what was written, and still stores only what changed.
        memory::wait_stored(&cluster, 1, before + 23 * MIB)?;
        memory::check(&cluster, 1, "made", &expected)?;
        cluster.node(1).fp(&["snapshot", "rm", "made"])?.success()?;
    }
    for name in failpoints_of(&[Trigger::Trim])? {
        let expected = memory::write(&cluster, "parent", "a", 8)?;
        memory::snapshot(&cluster, "parent", "last")?;
        let before = memory::stored(&cluster, 1)?;
        survive(&mut cluster, &name, &["snapshot", "rm", "first"])?;
        memory::wait_stored(&cluster, 1, before - 8 * MIB)?;
        memory::check(&cluster, 1, "last", &expected)?;
    }
    Ok(())
}

#[test]
fn an_early_memory_copy_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    cluster.import("tiny", "")?;
    cluster.node_mut(1).set_options(&["--merge-memory", "auto"]);
    restart_with_failpoints(cluster.node_mut(1))?;
    cluster.wait_online(1)?;
    let bases = cluster.node(1).data.join("bases");
    for name in failpoints_of(&[Trigger::CopyEarly])? {
        cluster.node(1).arm(&name, KILL)?;
        let create = ["vm", "create", "parent", "--image", "tiny"];
        // On a busy host, a guest counts as quiet before it has booted.
        cluster.node(1).fp(&create)?.success()?;
        wait_killed(&mut cluster, 1, &name)?;
        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_answers()?;
        cluster.wait_online(1)?;
        harness::guests::ready(&cluster, 1, "parent")?;
        let node = cluster.node(1);
        node.fp(&["exec", "parent", "--", "sh", "-c", "echo kept >/run/note"])?
            .success()?;
        node.fp(&["fork", "parent", "--name", "child"])?.success()?;
        let note = node.fp(&["exec", "child", "--", "cat", "/run/note"])?;
        assert_eq!(note.out, "kept\n", "killed at {name}: {}", note.err);
        node.fp(&["vm", "rm", "--force", "parent", "child"])?
            .success()?;
        wait_for("the bases to be deleted", TIMEOUT, || {
            Ok(fs::read_dir(&bases)?.next().is_none().then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn a_repeated_capture_survives_a_second_kill() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    let names = failpoints_of(&[Trigger::Capture])?.into_iter();
    for name in names.filter(|name| name.starts_with("capture.")) {
        node.prepare_capture(&name)?;
        let acknowledged = Acknowledged::now(&node.cluster)?;
        node.cluster.node(1).arm(&name, KILL)?;
        let create = ["snapshot", "create", "parent", "made"];
        let request = Request::begin(&node.cluster, 1, &create);
        wait_killed(&mut node.cluster, 1, &name)?;
        // The repeated capture switches the disk to another layer. The layer from the first attempt can be read only by
        // the VM's own process.
        node.cluster.node(1).arm("capture.stream-written", KILL)?;
        node.cluster.node_mut(1).start()?;
        wait_killed(&mut node.cluster, 1, "capture.stream-written")?;
        restart(&mut node.cluster)?;
        request
            .answer()?
            .success()
            .and_then(|()| node.check(&acknowledged))
            .with_context(|| format!("killed at {name}, and again"))?;
    }
    Ok(())
}

#[test]
fn a_merge_of_layers_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    for name in failpoints_of(&[Trigger::Merge])? {
        let acknowledged = Acknowledged::now(&node.cluster)?;
        node.cluster.node(1).arm(&name, KILL)?;
        let mut requests = Vec::new();
        // Twelve captures of a changing disk make its chain long enough for a merge.
        for number in 0..12 {
            let made = format!("made{number}");
            requests.push(Request::begin(
                &node.cluster,
                1,
                &["snapshot", "create", "parent", &made],
            ));
            let agent = node.cluster.node_mut(1);
            let ended = wait_for("a merge", Duration::from_secs(1), || {
                Ok(agent.has_ended()?.then_some(()))
            });
            if ended.is_ok() {
                break;
            }
        }
        wait_killed(&mut node.cluster, 1, &name)?;
        restart(&mut node.cluster)?;
        for request in requests {
            request
                .answer()?
                .success()
                .with_context(|| format!("killed at {name}"))?;
        }
        node.check(&acknowledged)
            .with_context(|| format!("killed at {name}"))?;
    }
    Ok(())
}

#[test]
fn a_verification_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    let cluster = &mut node.cluster;
    cluster.node_mut(1).kill()?;
    for pid in cluster.processes()? {
        signal(pid, Signal::KILL)?;
    }
    wait_for("all guests to end", TIMEOUT, || {
        Ok(cluster.processes()?.is_empty().then_some(()))
    })?;
    fs::write(cluster.folder().join("boot"), "second\n")?;
    for name in failpoints_of(&[Trigger::Verify])?.iter().rev() {
        cluster.node(1).arm(name, KILL)?;
        cluster.node_mut(1).start()?;
        wait_killed(cluster, 1, name)?;
    }
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    // The fork waits until the snapshot is verified.
    node.fp(&["fork", "@kept", "--name", "child"])?;
    node.cluster.wait_vm(1, "parent", "failed")?;
    node.fp(&["vm", "start", "parent"])?;
    node.check(&Acknowledged::default())
}

#[test]
fn paging_out_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    harness::guests::boot(&cluster, 1, &[("parent", &[])])?;
    cluster.node_mut(1).set_program(with_failpoints());

    for (number, name) in failpoints_of(&[Trigger::PageOut])?.iter().enumerate() {
        let expected = memory::write(&cluster, "parent", "data", 16)?;
        let agent = cluster.node_mut(1);
        agent.terminate()?;
        agent.set_options(&memory::NO_FREE_MEMORY);
        agent.arm(name, KILL)?;
        agent.start()?;
        wait_killed(&mut cluster, 1, name)?;

        let agent = cluster.node_mut(1);
        agent.set_options(&[]);
        agent.start()?;
        agent.wait_answers()?;
        cluster.wait_online(1)?;

        assert_eq!(memory::digest(&cluster, "parent")?, expected, "{name}");
        let snapshot = format!("after{number}");
        memory::snapshot(&cluster, "parent", &snapshot)?;
        memory::check(&cluster, 1, &snapshot, &expected)?;
    }
    Ok(())
}

#[test]
fn sharing_a_layer_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    restart_with_failpoints(cluster.node_mut(1))?;
    cluster.wait_online(1)?;
    harness::guests::boot(&cluster, 1, &[("parent", &[])])?;
    memory::snapshot(&cluster, "parent", "base")?;

    for (number, name) in failpoints_of(&[Trigger::ShareLayer])?.iter().enumerate() {
        let expected = memory::write(&cluster, "parent", name, 16)?;
        cluster.node(1).arm(name, KILL)?;
        let request = Request::begin(&cluster, 1, &["fork", "parent"]);
        wait_killed(&mut cluster, 1, name)?;
        restart(&mut cluster)?;
        request.answer()?.success()?;

        assert_eq!(memory::digest(&cluster, "parent")?, expected, "{name}");
        let snapshot = format!("after{number}");
        memory::snapshot(&cluster, "parent", &snapshot)?;
        memory::check(&cluster, 1, &snapshot, &expected)?;
    }
    Ok(())
}
