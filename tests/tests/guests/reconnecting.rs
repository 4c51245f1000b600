//! `fpagent exec` while connections break: the program continues, and no byte of its input and output is lost or
//! repeated.

use std::{
    io::{Read as _, Write as _},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    fpagent,
    guests::{Program, boot, shell},
    wait_for,
};
use rustix::process::Signal;

/// Size of each part of the input, bytes. It fits into the pipe, which is not read without an agent.
const PART: usize = 60 << 10;

/// Starts `fpagent exec -i` through the agents `through`.
fn exec(cluster: &Cluster, through: &[usize], argv: &[&str]) -> anyhow::Result<Child> {
    let addresses: Vec<_> = through
        .iter()
        .map(|number| cluster.node(*number).address().to_owned())
        .collect();
    let mut command = Command::new(fpagent::binary());
    let started = command
        .args(["exec", "v", "-i", "--"])
        .args(argv)
        .env("FPAGENT_ADDR", addresses.join(","))
        .env_remove("FPAGENT_CERTS")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    Ok(started)
}

/// Counts the processes in the guest whose command line is `line`.
fn running(cluster: &Cluster, line: &str) -> anyhow::Result<usize> {
    let processes = shell(cluster, 1, "v", "busybox ps -o args")?;
    Ok(processes
        .lines()
        .filter(|there| there.trim() == line)
        .count())
}

#[test]
fn a_program_continues_when_agents_restart() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(2)?;
    boot(&cluster, 1, &[("v", &["--node", "node2"])])?;
    let mut child = exec(&cluster, &[1], &["cat"])?;
    let mut output = child.stdout.take().context("no output")?;
    let (begins, begun) = mpsc::channel();
    let reading = thread::spawn(move || {
        let mut bytes = vec![0];
        output.read_exact(&mut bytes)?;
        // The test may have failed already.
        let _gone = begins.send(());
        output.read_to_end(&mut bytes).map(|_| bytes)
    });
    let mut input = child.stdin.take().context("no input")?;
    let mut sent = Vec::new();
    let mut send = |seed: usize| -> anyhow::Result<()> {
        let part = (0..PART).map(|at| (at * 31 / 7 + seed) as u8);
        let part: Vec<u8> = part.collect();
        input.write_all(&part)?;
        sent.extend(part);
        Ok(())
    };
    send(1)?;
    begun.recv_timeout(TIMEOUT)?;
    // The agent of the VM's host, and then the agent that the client uses.
    for (seed, node) in [(2, 2), (3, 1)] {
        cluster.node_mut(node).kill()?;
        send(seed)?;
        cluster.node_mut(node).start()?;
        cluster.node_mut(node).wait_answers()?;
        send(seed + 10)?;
        cluster.node_mut(node).terminate()?;
        cluster.node_mut(node).start()?;
        cluster.node_mut(node).wait_answers()?;
        send(seed + 20)?;
    }
    drop(input);
    let status = child.wait()?;
    anyhow::ensure!(status.success(), "{status}");
    let output = reading
        .join()
        .map_err(|_| anyhow::anyhow!("the reader panicked"))??;
    anyhow::ensure!(
        output == sent,
        "{} bytes were sent, {} came back",
        sent.len(),
        output.len()
    );
    Ok(())
}

#[test]
fn the_end_of_a_forwarding_agent_is_not_the_end_of_the_input() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(2)?;
    boot(&cluster, 1, &[("v", &["--node", "node2"])])?;
    let mut program = Program::start(&cluster, 1, "v", &[], &["cat"])?;

    // The end of the forwarded requests races with the end of their connection.
    for round in 0..4 {
        program.say(&round.to_string())?;
        assert_eq!(program.line()?, round.to_string());

        cluster.node_mut(1).terminate()?;
        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_answers()?;
    }

    program.say("last")?;
    assert_eq!(program.line()?, "last");
    program.close_input();
    assert_eq!(program.end()?, (Some(0), String::new()));
    Ok(())
}

#[test]
fn a_fork_is_not_the_end_of_the_input() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[])])?;
    let mut program = Program::start(&cluster, 1, "v", &[], &["sh", "-c", "cat && touch /whole"])?;
    program.say("part")?;
    assert_eq!(program.line()?, "part");

    cluster
        .node(1)
        .fp(&["fork", "v", "--name", "child"])?
        .success()?;
    program.close_input();
    assert_eq!(program.end()?, (Some(0), String::new()));
    shell(&cluster, 1, "v", "test -e /whole")?;

    // The guest's agent still holds the other end of the pipe.
    let is_open =
        "pipe=$(readlink /proc/$(pidof cat)/fd/0) && ls -l /proc/$PPID/fd | grep -F \"$pipe\"";
    shell(
        &cluster,
        1,
        "child",
        &format!("{is_open} && test ! -e /whole"),
    )?;
    Ok(())
}

#[test]
fn a_program_ends_with_its_client() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[])])?;
    let started = |seconds: &str| -> anyhow::Result<Program> {
        let program = Program::start(&cluster, 1, "v", &[], &["sleep", seconds])?;
        let line = format!("sleep {seconds}");
        wait_for(&line, TIMEOUT, || {
            Ok((running(&cluster, &line)? == 1).then_some(()))
        })?;
        Ok(program)
    };
    for (seconds, ending) in [("7001", Signal::TERM), ("7002", Signal::HUP)] {
        let client = started(seconds)?;
        signal(client.pid(), ending)?;
        let (code, problem) = client.end()?;
        assert_eq!((code, problem.as_str()), (Some(128 + ending.as_raw()), ""));
    }
    let killed = started("7003")?;
    signal(killed.pid(), Signal::KILL)?;
    killed.end()?;
    // The program of the killed client waits 30 s for another connection.
    for line in ["sleep 7001", "sleep 7002", "sleep 7003"] {
        wait_for(&format!("{line} to end"), TIMEOUT, || {
            Ok((running(&cluster, line)? == 0).then_some(()))
        })?;
    }
    Ok(())
}
