//! The ways in which a guest can end: each is recognised, reported, and handled by the VM's restart policy.

use std::time::Duration;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    lineage::fork,
    session::Session,
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;

const PANIC: &str = "echo c >/proc/sysrq-trigger\n";

fn create(cluster: &Cluster, name: &str, options: &[&str]) -> anyhow::Result<()> {
    let args = ["vm", "create", name, "--image", "tiny", "--wait"];
    let node = cluster.node(1);
    node.fp(&[&args, options].concat())?.success()
}

/// Types a command into the guest's shell without waiting for output. Keep the session until the command has had its
/// effect.
fn tell(cluster: &Cluster, name: &str, command: &str) -> anyhow::Result<Session> {
    let mut session = Session::open(cluster, 1, name)?;
    session.ask("listening")?;
    session.send(command)?;
    Ok(session)
}

/// Kills the VM's QEMU process.
fn crash(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let pid = cluster.vm(1, name)?["pid"].as_u64().context("no pid")?;
    signal(u32::try_from(pid)?, Signal::KILL)
}

/// Waits until a VM has ended for the reason `cause` and is in the state `state`.
fn wait_end(cluster: &Cluster, name: &str, cause: &str, state: &str) -> anyhow::Result<Value> {
    let what = format!("{name} to be {state} after its {cause}");
    let mut last = Value::Null;
    let found = wait_for(&what, TIMEOUT, || {
        last = cluster.vm(1, name)?;
        let there = last["ending"]["cause"] == cause && last["state"] == state;
        Ok(there.then(|| last.clone()))
    });
    found.with_context(|| format!("the VM is {last}"))
}

/// Waits for the restart number `nth` in the VM's life to be announced, and checks its delay and its count. Events stay,
/// so a short delay cannot pass unseen.
fn announced(cluster: &Cluster, nth: usize, seconds: u64, count: u64) -> anyhow::Result<()> {
    let line = wait_for(&format!("restart {nth} to be announced"), TIMEOUT, || {
        let events = cluster
            .node(1)
            .fp(&["events", "--since", "oldest", "-o", "json"])?;
        events.success()?;
        let mut restarts = events
            .out
            .lines()
            .filter(|line| line.contains("starting again"));
        Ok(restarts.nth(nth - 1).map(str::to_owned))
    })?;
    let expected = format!("starting again {seconds} s after that (restart {count})");
    anyhow::ensure!(line.contains(&expected), "{expected:?} is not in: {line}");
    Ok(())
}

/// Waits until a VM that ended is about to be started again. Returns the delay in milliseconds.
fn wait_back_off(cluster: &Cluster, name: &str, cause: &str, restarts: u64) -> anyhow::Result<u64> {
    let what = format!("{name} to wait for its restart after its {cause}");
    let vm = wait_for(&what, TIMEOUT, || {
        let vm = cluster.vm(1, name)?;
        anyhow::ensure!(vm["restarts"].as_u64() <= Some(restarts), "{vm}");
        let there = vm["ending"]["cause"] == cause
            && vm["restarts"] == restarts
            && !vm["nextStartAt"].is_null();
        Ok(there.then_some(vm))
    })?;
    assert_eq!((&vm["state"], &vm["pid"]), (&"starting".into(), &0.into()));
    let reason = vm["reason"].as_str().context("no reason")?;
    assert!(reason.contains("starting again"), "{reason}");
    let delay = seconds(&vm["nextStartAt"])? - seconds(&vm["ending"]["at"])?;
    Ok((delay.rem_euclid(86_400.0) * 1e3).round() as u64)
}

/// Returns the seconds since midnight.
fn seconds(time: &Value) -> anyhow::Result<f64> {
    let time = time.as_str().context("no time")?;
    let clock = time.split_once('T').context("no clock")?.1;
    let parts: Vec<f64> = clock
        .trim_end_matches('Z')
        .split(':')
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    Ok(parts[0] * 3600.0 + parts[1] * 60.0 + parts[2])
}

/// Tests every way to end for a VM with the restart policy `never`.
fn all_ends(cluster: &Cluster, machine: &str) -> anyhow::Result<()> {
    let (node, name) = (cluster.node(1), machine);
    create(cluster, name, &["--machine", machine])?;
    let first = cluster.vm(1, name)?;
    assert_eq!(
        (&first["restart"], &first["ending"], &first["restarts"]),
        (&"never".into(), &Value::Null, &0.into())
    );

    // A reboot by the guest itself is carried out.
    let session = tell(cluster, name, "reboot -f\n")?;
    let vm = wait_end(cluster, name, "reboot", "running")?;
    drop(session);
    assert_eq!((&vm["restarts"], &vm["reason"]), (&1.into(), &"".into()));
    assert_ne!(vm["pid"], first["pid"]);

    let session = tell(cluster, name, PANIC)?;
    let vm = wait_end(cluster, name, "panic", "failed")?;
    drop(session);
    let detail = vm["ending"]["detail"].as_str().context("no detail")?;
    assert!(detail.contains("sysrq triggered crash"), "{detail}");
    assert_eq!(vm["reason"], vm["ending"]["detail"]);

    node.fp(&["vm", "start", name])?.success()?;
    assert_eq!(cluster.vm(1, name)?["restarts"], 0);
    let session = tell(cluster, name, "poweroff -f\n")?;
    let vm = wait_end(cluster, name, "poweroff", "stopped")?;
    drop(session);
    assert_eq!(vm["power"], "stopped");

    if machine == "microvm" {
        node.fp(&["vm", "start", name])?.success()?;
        crash(cluster, name)?;
        wait_end(cluster, name, "crash", "failed")?;
        node.fp(&["vm", "start", name])?.success()?;
        node.fp(&["vm", "stop", name])?.success()?;
        wait_end(cluster, name, "stopped", "stopped")?;
    }
    Ok(())
}

#[test]
fn all_endings_are_recognised_on_every_machine_type() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    std::thread::scope(|scope| {
        let machines = ["microvm", "q35"];
        let tests = machines.map(|machine| scope.spawn(|| all_ends(&cluster, machine)));
        tests.into_iter().try_for_each(|test| {
            let result = test.join();
            result.map_err(|_| anyhow::anyhow!("the test thread panicked"))?
        })
    })
}

/// Crashes the VM `v` until it waits for 16 s, which leaves a test time to intervene. Returns this delay in milliseconds.
/// `events` restarts were announced so far, and `in_a_row` of them count for the delay.
fn crash_until_long_delay(cluster: &Cluster, events: usize, in_a_row: u64) -> anyhow::Result<u64> {
    const LAST: u64 = 4;
    for (nth, restarts) in (events + 1..).zip(in_a_row..=LAST) {
        cluster.wait_vm(1, "v", "running")?;
        crash(cluster, "v")?;
        announced(cluster, nth, 1 << restarts, restarts + 1)?;
    }
    let wait = wait_back_off(cluster, "v", "crash", LAST)?;
    assert_eq!(wait, 1_000 << LAST);
    Ok(wait)
}

#[test]
fn restarts_are_delayed_longer_until_a_user_intervenes() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(1)?;
    create(&cluster, "v", &["--restart", "on-failure"])?;
    let session = tell(&cluster, "v", PANIC)?;
    announced(&cluster, 1, 1, 1)?;
    drop(session);
    wait_end(&cluster, "v", "panic", "running")?;
    crash(&cluster, "v")?;
    announced(&cluster, 2, 2, 2)?;

    // The number of restarts and the delay survive a restart of the agent.
    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    let vm = cluster.wait_vm(1, "v", "running")?;
    assert_eq!(
        (&vm["restarts"], &vm["nextStartAt"]),
        (&2.into(), &Value::Null)
    );
    crash_until_long_delay(&cluster, 2, 2)?;

    // A start by the user happens at once and resets the number of restarts.
    let node = cluster.node(1);
    node.fp(&["vm", "start", "v"])?.success()?;
    let vm = cluster.vm(1, "v")?;
    assert_eq!(
        (&vm["state"], &vm["restarts"]),
        (&"running".into(), &0.into())
    );
    let wait = crash_until_long_delay(&cluster, 5, 0)?;

    // A stop by the user cancels the restart.
    node.fp(&["vm", "stop", "v"])?.success()?;
    let vm = cluster.vm(1, "v")?;
    assert_eq!(
        (&vm["state"], &vm["nextStartAt"]),
        (&"stopped".into(), &Value::Null)
    );
    // The VM must still be stopped after the time of the planned restart.
    std::thread::sleep(Duration::from_millis(wait + 1_500));
    let vm = cluster.vm(1, "v")?;
    assert_eq!((&vm["state"], &vm["pid"]), (&"stopped".into(), &0.into()));
    Ok(())
}

#[test]
fn a_fork_restarts_from_its_own_disk_by_its_parents_policy() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    create(&cluster, "parent", &["--restart", "always"])?;
    fork(&cluster, 1, &["parent", "--name", "child"])?;
    assert_eq!(cluster.vm(1, "child")?["restart"], "always");
    let session = tell(
        &cluster,
        "child",
        "echo mine >/root/whose; sync; reboot -f\n",
    )?;
    let vm = wait_end(&cluster, "child", "reboot", "running")?;
    drop(session);
    assert_eq!(vm["restarts"], 1);
    let mut session = Session::open(&cluster, 1, "child")?;
    session.send("echo disk-$(cat /root/whose); poweroff -f\n")?;
    session.wait_for("disk-mine")?;
    let vm = wait_end(&cluster, "child", "poweroff", "running")?;
    assert_eq!(vm["restarts"], 2);
    let parent = cluster.vm(1, "parent")?;
    assert_eq!(
        (&parent["state"], &parent["ending"]),
        (&"running".into(), &Value::Null)
    );
    Ok(())
}
