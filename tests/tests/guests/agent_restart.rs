//! Restarts of the host's agent while its guests are in use: running programs continue, guests wait for the new agent
//! without using the processor, and answer the new agent at once.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    guests::{Forward, Program, boot, exec, put_script, ready, shell},
    lineage::fork,
    processes::{processor_time, signal},
};
use rustix::process::Signal;

/// How long the guests' processor time is measured.
const WATCHED: Duration = Duration::from_secs(3);
/// Limit for an idle guest's processor time in [`WATCHED`], also on slow hosts. A busy guest would use most of the
/// time.
const IDLE: Duration = Duration::from_millis(600);

/// Returns the processor time that each process uses within [`WATCHED`].
fn watch(pids: &[u32]) -> anyhow::Result<Vec<Duration>> {
    let before = pids.iter().map(|pid| processor_time(*pid));
    let before = before.collect::<anyhow::Result<Vec<_>>>()?;
    // This does not wait for an event: it is the time of the measurement.
    thread::sleep(WATCHED);
    let used = pids.iter().zip(before);
    used.map(|(pid, before)| Ok(processor_time(*pid)? - before))
        .collect()
}

/// Returns how long after the last start of the agent a guest first answered, by the times in the agent's log. A guest
/// answers again if its kernel reports the end of the old connection late.
fn until_answered(log: &str, vm_id: &str) -> anyhow::Result<Duration> {
    let begun = log
        .rfind(" starting ")
        .context("the log has no start of the agent")?;
    let first = |what: &str| {
        let line = log[begun..].lines().find(|line| line.contains(what));
        time_of_day(line.with_context(|| format!("the log lacks {what:?}"))?)
    };
    let answer = first(&format!("a guest's agent answers vm={vm_id:?}"))?;
    // A guest that answered before the agent was serving counts as zero.
    Ok(answer.saturating_sub(first(" serving ")?))
}

/// Returns the time of day of a log line.
fn time_of_day(line: &str) -> anyhow::Result<Duration> {
    let (_, rest) = line.split_once('T').context("no time")?;
    let (text, _) = rest.split_once('Z').context("no time")?;
    let parts = text.split(':').map(str::parse::<f64>);
    let parts = parts.collect::<Result<Vec<_>, _>>()?;
    let [hours, minutes, seconds] = parts[..] else {
        anyhow::bail!("no time of day: {text}");
    };
    Ok(Duration::from_secs_f64(
        (hours * 60.0 + minutes) * 60.0 + seconds,
    ))
}

#[test]
fn guests_wait_idle_for_their_agent_and_answer_at_once() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(3)?;
    boot(&cluster, 1, &[("v", &["--node", "node2"])])?;
    let elsewhere = tempfile::tempdir()?;
    let file = elsewhere.path().join("key");
    fs::write(&file, "told-once")?;
    let secret = format!("key=@{}", file.display());
    fork(&cluster, 1, &["v", "--name", "idle", "--secret", &secret])?;
    shell(
        &cluster,
        1,
        "v",
        "setsid busybox nc -ll -p 7001 -e cat >/dev/null 2>&1 </dev/null &",
    )?;
    cluster
        .node(1)
        .fp(&["vm", "wait", "v", "--for", "port:7001"])?
        .success()?;

    let mut program = Program::start(&cluster, 3, "v", &[], &["cat"])?;
    program.say("here")?;
    assert_eq!(program.line()?, "here");
    let forward = Forward::start(&cluster, 1, "v", 7001)?;
    let mut connections = Vec::new();
    for _ in 0..5 {
        let mut connection = BufReader::new(forward.connect()?);
        connection.get_mut().write_all(b"here\n")?;
        let mut line = String::new();
        connection.read_line(&mut line)?;
        assert_eq!(line, "here\n");
        connections.push(connection);
    }
    let mut pids = Vec::new();
    for vm in ["v", "idle"] {
        ready(&cluster, 1, vm)?;
        let pid = cluster.vm(1, vm)?["pid"].as_u64().context("no pid")?;
        pids.push(u32::try_from(pid)?);
    }
    let with_agent = watch(&pids)?;

    cluster.node_mut(2).kill()?;
    // This line waits for the new agent.
    program.say("meanwhile")?;
    // Clients with connections to the guest get an error.
    for mut connection in connections {
        let mut rest = Vec::new();
        // The connection is closed or reset.
        let closed = connection.read_to_end(&mut rest);
        anyhow::ensure!(
            rest.is_empty()
                && closed
                    .as_ref()
                    .err()
                    .is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionReset),
            "{closed:?}"
        );
    }
    let without = watch(&pids)?;
    println!(
        "processor time of the guests in {WATCHED:?}: {with_agent:?} with an agent, {without:?} without"
    );
    for used in &without {
        anyhow::ensure!(
            *used < IDLE,
            "a guest used {used:?} of {WATCHED:?} without an agent"
        );
    }

    let agent = cluster.node_mut(2);
    agent.start()?;
    agent.wait_answers()?;
    let up = Instant::now();
    for vm in ["v", "idle"] {
        ready(&cluster, 2, vm)?;
        exec(&cluster, 2, vm, &["true"])?;
    }
    println!(
        "both guests could be used {:?} after the agent's start",
        up.elapsed()
    );
    for vm in ["v", "idle"] {
        let shown = cluster.vm(1, vm)?;
        let id = shown["id"].as_str().context("no id")?;
        let took = until_answered(&cluster.node(2).log_text(), id)?;
        println!("{vm} answered {took:?} after the agent began to serve");
    }
    // The program continues.
    assert_eq!(program.line()?, "meanwhile");
    let (code, problem) = program.end()?;
    assert_eq!((code, problem.as_str()), (Some(0), ""));
    // A guest keeps its secrets.
    assert_eq!(
        exec(&cluster, 3, "idle", &["fpguest", "get", "key"])?,
        "told-once"
    );
    // The running `fpagent forward` works again with the new agent.
    let mut connection = BufReader::new(forward.connect()?);
    connection.get_mut().write_all(b"again\n")?;
    let mut line = String::new();
    connection.read_line(&mut line)?;
    assert_eq!(line, "again\n");
    Ok(())
}

/// The guest's first process restarts an agent that ended. The host notices, and the guest can be used as before.
#[test]
fn a_killed_agent_in_a_guest_is_restarted() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[])])?;
    put_script(
        &cluster,
        1,
        "v",
        "/etc/forkypig/fork.d/10-note",
        "echo ran >>/run/hook",
    )?;
    fork(
        &cluster,
        1,
        &["v", "--name", "child", "--set", "role=worker"],
    )?;
    ready(&cluster, 1, "child")?;
    let before = exec(&cluster, 1, "child", &["fpguest", "identity"])?;
    let kill = "for each in /proc/[0-9]*; do
        [ \"$(tr '\\0' ' ' <$each/cmdline | sed 's|^.*/||')\" = 'fpguest agent ' ] && agent=${each#/proc/}; done
        echo found; read -r word; kill -9 $agent; sleep 7777";
    let mut killer = Program::start(&cluster, 1, "child", &[], &["sh", "-c", kill])?;
    assert_eq!(killer.line()?, "found");
    killer.say("now")?;
    // The running program fails with the reason.
    let (code, problem) = killer.end()?;
    assert_eq!(code, Some(1), "{problem}");
    anyhow::ensure!(problem.contains("started anew"), "{problem}");

    ready(&cluster, 1, "child")?;
    assert_eq!(
        exec(&cluster, 1, "child", &["fpguest", "identity"])?,
        before
    );
    assert_eq!(
        exec(&cluster, 1, "child", &["fpguest", "get", "role"])?,
        "worker"
    );
    assert_eq!(exec(&cluster, 1, "child", &["cat", "/run/hook"])?, "ran\n");
    Ok(())
}

#[test]
fn a_command_waits_for_a_vm_that_the_new_agent_has_not_taken_over() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[])])?;
    let qemu = cluster.vm(1, "v")?["pid"]
        .as_u64()
        .context("no pid")?
        .try_into()?;

    signal(qemu, Signal::STOP)?;
    cluster.node_mut(1).restart_with(&[])?;

    let answer = thread::scope(|scope| {
        let command = scope.spawn(|| shell(&cluster, 1, "v", "echo here"));
        // The length of the stall. A command that arrives after it must succeed, too.
        thread::sleep(Duration::from_secs(2));
        signal(qemu, Signal::CONT)?;
        command.join().ok().context("the command panicked")?
    })?;

    assert_eq!(answer.trim(), "here");
    Ok(())
}
