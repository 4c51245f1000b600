//! Faults in one child or one capture. The error names the fault, the parent and the other children run on, and nothing
//! is left over. At failpoints QEMU processes are stopped or killed, or the disk is reported as full.

use std::thread;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    fpagent::{self, Answer, with_failpoints},
    session::Session,
    soundness::{Acknowledged, Ground, continues, items, listed_well, settled, usable},
    wait_for,
};
use os::failpoint::{END, FULL, STOP};
use rustix::process::Signal;
use serde_json::Value;

/// Starts one node with failpoints enabled, and the guest `parent`.
fn cluster() -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(1)?;
    cluster.import("tiny", "fp.pulse")?;
    let agent = cluster.node_mut(1);
    agent.terminate()?;
    agent.set_program(with_failpoints());
    agent.set_options(&["--ready-forks", "0"]);
    agent.start()?;
    agent.wait_answers()?;
    cluster.wait_online(1)?;
    let create = ["vm", "create", "parent", "--image", "tiny", "--wait"];
    cluster.node(1).fp(&create)?.success()?;
    cluster.wait_pulses("parent", 3)?;
    Ok(cluster)
}

/// Like [`cluster`], with a snapshot `kept` of the parent.
fn captured() -> anyhow::Result<(Cluster, Ground)> {
    let cluster = cluster()?;
    let create = ["snapshot", "create", "parent", "kept"];
    cluster.node(1).fp(&create)?.success()?;
    let ground = Ground::of(&cluster, "parent", "@kept")?;
    Ok((cluster, ground))
}

/// A fault in one child: the failpoint, the action, and a part of the expected error. `None`: the child must recover.
struct Fault(&'static str, &'static str, Option<&'static str>);

/// Forks in a thread, with a fault in one child. Returns once the fault has happened.
fn fork(
    cluster: &Cluster,
    source: &str,
    count: usize,
    name: &str,
    fault: &Fault,
) -> anyhow::Result<thread::JoinHandle<anyhow::Result<Answer>>> {
    let node = cluster.node(1);
    node.arm(fault.0, fault.1)?;
    let (address, source, name) = (node.address(), source.to_owned(), name.to_owned());
    let request = thread::spawn(move || {
        let count = count.to_string();
        let args = ["fork", &source, "-n", &count, "--name", &name, "-o", "json"];
        fpagent::run(Some(&address), &args)
    });
    wait_for(fault.0, TIMEOUT, || Ok(node.was_reached().then_some(())))?;
    Ok(request)
}

/// Checks that the faulty child failed with the expected error, or recovered, and that all others run.
fn well_but_one(cluster: &Cluster, answer: &Answer, fault: &Fault) -> anyhow::Result<()> {
    let Fault(at, what, words) = fault;
    let forked: Value = serde_json::from_str(&answer.out)?;
    let children = forked["children"].as_array().context("no children")?;
    let (failed, well): (Vec<_>, Vec<_>) = children.iter().partition(|child| child["error"] != "");
    anyhow::ensure!(
        failed.len() == usize::from(words.is_some()),
        "{at}, {what}: {forked}"
    );
    for child in well {
        continues(cluster, child["name"].as_str().context("no name")?)?;
    }
    continues(cluster, "parent")?;
    let (Some(words), Some(failed)) = (words, failed.first()) else {
        return answer.success();
    };
    anyhow::ensure!(answer.code == 1, "{at}, {what}: {answer:?}");
    let error = failed["error"].as_str().context("no error")?;
    eprintln!("{at}, {what}: {error}");
    anyhow::ensure!(error.contains(words), "{at}, {what}: {error}");
    let name = failed["name"].as_str().context("no name")?;
    let vm = cluster.vm(1, name)?;
    anyhow::ensure!(vm["state"] == "failed", "{vm}");
    wait_for(&format!("the process of {name} to end"), TIMEOUT, || {
        Ok((cluster.vm(1, name)?["pid"] == 0).then_some(()))
    })
}

fn join(request: thread::JoinHandle<anyhow::Result<Answer>>) -> anyhow::Result<Answer> {
    request
        .join()
        .map_err(|_| anyhow::anyhow!("the client panicked"))?
}

#[test]
fn a_child_that_dies_fails_alone() -> anyhow::Result<()> {
    let (cluster, ground) = captured()?;
    let faults = [
        // This process was started in advance, so the agent starts another one.
        ("parent", Fault("restore.process-saved", END, None)),
        ("parent", Fault("restore.loading", END, Some("QEMU ended"))),
        ("@kept", Fault("restore.loaded", END, Some("QEMU ended"))),
        ("@kept", Fault("restore.claimed", END, Some("QEMU ended"))),
    ];
    for (source, fault) in &faults {
        let answer = join(fork(&cluster, source, 3, "child", fault)?)?;
        well_but_one(&cluster, &answer, fault)?;
        if fault.2.is_some() {
            start_failed(&cluster)?;
        }
        settled(&cluster)?;
        usable(&cluster)?;
        ground.undo(&cluster)?;
    }
    Ok(())
}

/// Starts all failed children. Each must run.
fn start_failed(cluster: &Cluster) -> anyhow::Result<()> {
    for vm in items(cluster, "vm")? {
        if vm["state"] == "failed" {
            let name = vm["name"].as_str().context("no name")?;
            cluster.node(1).fp(&["vm", "start", name])?.success()?;
            cluster.wait_vm(1, name, "running")?;
        }
    }
    Ok(())
}

#[test]
fn a_child_that_hangs_does_not_block_the_others() -> anyhow::Result<()> {
    let (cluster, ground) = captured()?;
    // The forks run at the same time. Their order matters: no child of an earlier fork may reach the failpoint of a
    // later one.
    let faults = [
        (3, Fault("restore.claimed", STOP, Some("cont"))),
        // This process was started in advance, so the agent starts another one.
        (1, Fault("restore.process-saved", STOP, None)),
        (3, Fault("restore.loading", STOP, Some("QEMU"))),
    ];
    let mut requests = Vec::new();
    for (number, (count, fault)) in faults.iter().enumerate() {
        let name = format!("child{number}");
        requests.push(fork(&cluster, "@kept", *count, &name, fault)?);
    }
    for (request, (_, fault)) in requests.into_iter().zip(&faults) {
        let answer = join(request)?;
        well_but_one(&cluster, &answer, fault)?;
    }
    start_failed(&cluster)?;
    settled(&cluster)?;
    usable(&cluster)?;
    ground.undo(&cluster)
}

#[test]
fn siblings_run_while_a_child_still_hangs() -> anyhow::Result<()> {
    let (cluster, _ground) = captured()?;
    let fault = Fault("restore.mapped", STOP, Some("QEMU"));
    let request = fork(&cluster, "@kept", 3, "child", &fault)?;

    wait_for("two results of an open fork", TIMEOUT, || {
        let operation = &cluster.node(1).json(&["op", "ls"])?["items"][0];
        anyhow::ensure!(operation["state"] == "open", "{operation}");
        Ok((operation["done"] == 2).then_some(()))
    })?;
    well_but_one(&cluster, &join(request)?, &fault)
}

#[test]
fn a_full_disk_fails_only_the_capture() -> anyhow::Result<()> {
    let cluster = cluster()?;
    let node = cluster.node(1);
    let full = |at: &str| -> anyhow::Result<()> {
        node.arm(at, FULL)?;
        let answer = node.fp(&["snapshot", "create", "parent", "made"])?;
        node.disarm()?;
        answer.refused(&["disk"]).with_context(|| at.to_owned())?;
        anyhow::ensure!(node.was_reached(), "{at} was not reached");
        eprintln!("{at}: {}", answer.err.trim());
        listed_well(&cluster)?;
        continues(&cluster, "parent")
    };
    // The second fails after the memory is sealed.
    for at in ["capture.base-kept", "capture.stream-written"] {
        full(at)?;
    }
    // More than a stream takes, so the next capture stores both the sealed memory and a layer.
    harness::memory::write(&cluster, "parent", "sealed", 8)?;
    node.fp(&["snapshot", "create", "parent", "kept"])?
        .success()?;
    let ground = Ground::of(&cluster, "parent", "@kept")?;
    harness::memory::write(&cluster, "parent", "noise", 8)?;
    for at in [
        "capture.overlay-made",
        "capture.base-made",
        "capture.layer-written",
        "capture.stream-written",
        "capture.layers-frozen",
    ] {
        let acknowledged = Acknowledged::now(&cluster)?;
        full(at)?;
        acknowledged.is_there(&cluster)?;
        ground.undo(&cluster).with_context(|| at.to_owned())?;
    }
    node.fp(&["fork", "parent", "-n", "2"])?.success()?;
    usable(&cluster)?;
    ground.undo(&cluster)
}

#[test]
fn a_parent_that_hangs_fails_the_capture_and_recovers() -> anyhow::Result<()> {
    let (cluster, ground) = captured()?;
    let node = cluster.node(1);
    let pid = cluster.vm(1, "parent")?["pid"].as_u64().context("no pid")?;
    let acknowledged = Acknowledged::now(&cluster)?;
    node.arm("capture.prepared", STOP)?;
    let answer = node.fp(&["snapshot", "create", "parent", "made"])?;
    signal(u32::try_from(pid)?, Signal::CONT)?;
    answer.refused(&["QEMU did not answer"])?;
    wait_for(
        "the parent to be reported as running again",
        TIMEOUT,
        || Ok((cluster.vm(1, "parent")?["state"] == "running").then_some(())),
    )?;
    wait_for("the parent's guest to run", TIMEOUT, || {
        Ok(continues(&cluster, "parent").ok())
    })?;
    acknowledged.is_there(&cluster)?;
    node.fp(&["fork", "parent"])?.success()?;
    usable(&cluster)?;
    ground.undo(&cluster)
}

#[test]
fn a_vm_that_hangs_can_be_stopped_reset_and_deleted() -> anyhow::Result<()> {
    let (cluster, _) = captured()?;
    let node = cluster.node(1);

    for (vm, command) in [
        ("a", "vm stop --force a"),
        ("b", "vm reset b --to @kept"),
        ("c", "vm rm --force c"),
    ] {
        node.fp(&["fork", "@kept", "--name", vm])?.success()?;
        let pid = cluster.vm(1, vm)?["pid"].as_u64().context("no pid")?;
        let pid = u32::try_from(pid)?;
        node.arm("capture.prepared", STOP)?;
        node.fp(&["snapshot", "create", vm, "made"])?
            .refused(&["did not answer"])?;

        node.fp(&Vec::from_iter(command.split(' ')))?.success()?;
        wait_for(&format!("`{command}` to end the process"), TIMEOUT, || {
            Ok((!cluster.processes()?.contains(&pid)).then_some(()))
        })?;
    }
    cluster.wait_vm(1, "a", "stopped")?;
    continues(&cluster, "b")
}

#[test]
fn a_guest_continues_if_its_suspension_fails_after_the_pause() -> anyhow::Result<()> {
    let cluster = cluster()?;
    let node = cluster.node(1);

    node.arm("capture.stream-written", FULL)?;
    node.fp(&["vm", "suspend", "parent"])?.refused(&["disk"])?;
    cluster.wait_pulses("parent", 3)
}

#[test]
fn an_interrupted_fork_continues_and_can_be_awaited() -> anyhow::Result<()> {
    let (cluster, ground) = captured()?;
    let node = cluster.node(1);
    // The stopped child keeps the fork from completing before the interrupt.
    node.arm("restore.claimed", STOP)?;
    let (address, id) = (node.address(), "interrupted");
    let fork = [
        "fork",
        "@kept",
        "-n",
        "2",
        "--name",
        "child",
        "--request-id",
        id,
    ];
    let request = Session::of(&[&fork[..], &["--addr", &address]].concat())?;
    wait_for("a child to reach the failpoint", TIMEOUT, || {
        Ok(node.was_reached().then_some(()))
    })?;
    signal(request.pid(), Signal::INT)?;
    let (code, said) = request.end()?;
    assert_eq!(code, Some(1), "{said}");
    for words in [
        "goes on in the cluster",
        "fpagent tree",
        "--request-id interrupted",
    ] {
        anyhow::ensure!(said.contains(words), "{said}");
    }
    let answer = node.fp(&[&fork[..], &["-o", "json"]].concat())?;
    well_but_one(
        &cluster,
        &answer,
        &Fault("restore.claimed", STOP, Some("cont")),
    )?;
    start_failed(&cluster)?;
    settled(&cluster)?;
    ground.undo(&cluster)
}
