//! Forking a VM while it is in use: programs and connections continue in the parent, the child has none of them, and
//! both can be used at once. Also tests that each direction of a forwarded connection is closed separately.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{Shutdown, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{Forward, Program, boot, connect, exec, put_script, shell, wait_still},
    lineage::fork,
    wait_for,
};

/// Port of the guest's echo server.
const ECHO: u16 = 7001;
/// Number of connections that are open during the forks.
const CONNECTIONS: usize = 20;

/// Starts an echo server on port [`ECHO`] in a guest.
fn serve_echo(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let serve = format!("setsid busybox nc -ll -p {ECHO} -e cat >/dev/null 2>&1 </dev/null &");
    shell(cluster, 1, vm, &serve)?;
    let port = format!("port:{ECHO}");
    cluster
        .node(1)
        .fp(&["vm", "wait", vm, "--for", &port])?
        .success()
}

/// Sends a number and checks that it comes back.
fn echo(connection: &mut BufReader<TcpStream>, number: u64) -> anyhow::Result<()> {
    connection
        .get_mut()
        .write_all(format!("{number}\n").as_bytes())?;
    let mut line = String::new();
    connection.read_line(&mut line)?;
    anyhow::ensure!(
        line == format!("{number}\n"),
        "{number} came back as {line:?}"
    );
    Ok(())
}

/// Sends numbers over a connection until `continues` is false. Returns how many were sent. Fails if one is lost, repeated
/// or changed.
fn speak(connection: TcpStream, continues: &AtomicBool) -> anyhow::Result<u64> {
    let mut connection = BufReader::new(connection);
    let mut number = 0;
    while continues.load(Ordering::Relaxed) {
        echo(&mut connection, number)?;
        number += 1;
    }
    // Close the sending direction. The other side must then close, too.
    connection.get_mut().shutdown(Shutdown::Write)?;
    let mut rest = String::new();
    connection.read_to_string(&mut rest)?;
    anyhow::ensure!(rest.is_empty(), "{rest:?} came after the last answer");
    Ok(number)
}

/// Reads numbers from the counter until `next` reaches `least`. No number may be missing.
fn count_to(counter: &Program, next: &mut u64, least: u64) -> anyhow::Result<()> {
    while *next < least {
        let line = counter.line()?;
        anyhow::ensure!(line == next.to_string(), "{line:?} came instead of {next}");
        *next += 1;
    }
    Ok(())
}

#[test]
fn programs_and_connections_continue_only_in_the_parent() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(3)?;
    boot(&cluster, 1, &[("v", &["--node", "node2"])])?;
    serve_echo(&cluster, "v")?;
    let counts = "i=0; while :; do echo $i; i=$((i + 1)); done";
    let counter = Program::start(&cluster, 3, "v", &[], &["sh", "-c", counts])?;
    let mut next = 0;
    count_to(&counter, &mut next, 1000)?;
    let mut waits = Program::start(&cluster, 1, "v", &[], &["cat"])?;
    waits.say("before")?;
    assert_eq!(waits.line()?, "before");
    let forwards = [1, 2, 3].map(|through| Forward::start(&cluster, through, "v", ECHO));
    let forwards = forwards.into_iter().collect::<anyhow::Result<Vec<_>>>()?;

    let continues = AtomicBool::new(true);
    thread::scope(|scope| -> anyhow::Result<()> {
        let speakers: Vec<_> = (0..CONNECTIONS)
            .map(|number| -> anyhow::Result<_> {
                let mut connection = BufReader::new(forwards[number % 3].connect()?);
                echo(&mut connection, 0)?;
                let connection = connection.into_inner();
                let continues = &continues;
                Ok(scope.spawn(move || speak(connection, continues)))
            })
            .collect();
        let forked = (|| {
            for child in ["c-1", "c-2"] {
                fork(&cluster, 3, &["v", "--name", child])?;
                in_a_child(&cluster, child)?;
                // The counter's output from before and after the fork must be complete.
                let more = next + 1000;
                count_to(&counter, &mut next, more)?;
            }
            Ok(())
        })();
        continues.store(false, Ordering::Relaxed);
        for speaker in speakers {
            let said = speaker?.join();
            let said = said.map_err(|_| anyhow::anyhow!("a speaker panicked"))??;
            anyhow::ensure!(said > 0, "a connection transferred nothing");
        }
        forked
    })?;

    waits.say("after")?;
    assert_eq!(waits.line()?, "after");
    let (code, problem) = waits.end()?;
    assert_eq!(code, Some(0), "{problem}");
    wait_for("the parent's connections to be closed", TIMEOUT, || {
        Ok((connections(&cluster, 1, "v")? == 0).then_some(()))
    })
}

/// Counts the open connections to port [`ECHO`] in a guest.
fn connections(cluster: &Cluster, through: usize, vm: &str) -> anyhow::Result<usize> {
    let look = format!("busybox netstat -tn | grep -c ':{ECHO} .*ESTABLISHED' || true");
    let count = shell(cluster, through, vm, &look)?;
    count.trim().parse().context("netstat printed no count")
}

/// Checks that a child can be used at once, and that nothing of its parent's programs and connections is left.
fn in_a_child(cluster: &Cluster, child: &str) -> anyhow::Result<()> {
    // Use the child at once, without waiting until it is ready.
    assert_eq!(exec(cluster, 1, child, &["hostname"])?.trim(), child);
    let forward = Forward::start(cluster, 2, child, ECHO)?;
    let mut connection = BufReader::new(forward.connect()?);
    for number in 0..10 {
        echo(&mut connection, number)?;
    }
    // The new connection counts twice, once for each end. No older connection may be left.
    wait_for(
        "the parent's connections to be gone in the child",
        TIMEOUT,
        || Ok((connections(cluster, 3, child)? == 2).then_some(())),
    )
    .with_context(|| format!("{:?}", connections(cluster, 3, child)))?;
    let mut program = Program::start(cluster, 3, child, &[], &["cat"])?;
    program.say("new")?;
    assert_eq!(program.line()?, "new");
    // The program ends normally.
    let (code, problem) = program.end()?;
    assert_eq!(code, Some(0), "{problem}");
    // Pause the child, because its copy of the counter would keep a processor busy.
    cluster.node(1).fp(&["vm", "pause", child])?.success()
}

/// More bytes than all buffers on the way hold.
const MUCH: usize = 4 << 20;

#[test]
fn each_direction_of_a_connection_is_closed_separately() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(3)?;
    boot(&cluster, 1, &[("v", &["--node", "node2"])])?;
    for through in [2, 3] {
        let serve = |port: u16, command: &str| -> anyhow::Result<Forward> {
            let start = format!("rm -f /tmp/came; setsid {command} >/tmp/came 2>/dev/null & :");
            shell(&cluster, 1, "v", &start.replace("PORT", &port.to_string()))?;
            let listens =
                format!("until busybox netstat -tln | grep -q ':{port} '; do sleep 0.2; done");
            shell(&cluster, 1, "v", &listens)?;
            Forward::start(&cluster, through, "v", port)
        };
        let port = 7100 + 10 * u16::try_from(through)?;

        // The client closes its sending direction, and still gets the answer.
        put_script(&cluster, 1, "v", "/root/count", "cat | wc -c; echo done")?;
        let forward = serve(port, "busybox nc -l -p PORT -e /root/count")?;
        let mut connection = forward.connect()?;
        connection.write_all(&vec![7; MUCH])?;
        connection.shutdown(Shutdown::Write)?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer)?;
        assert_eq!(answer, format!("{MUCH}\ndone\n"));

        // The guest closes its sending direction, and still receives data.
        let forward = serve(port + 1, "sh -c 'echo hello | busybox nc -l -p PORT'")?;
        let mut connection = forward.connect()?;
        let mut greeting = String::new();
        connection.read_to_string(&mut greeting)?;
        assert_eq!(greeting, "hello\n");
        connection.write_all(&vec![8; MUCH])?;
        connection.shutdown(Shutdown::Write)?;
        let came = format!("until [ \"$(wc -c </tmp/came)\" = {MUCH} ]; do sleep 0.2; done");
        shell(&cluster, 1, "v", &came)?;

        // A client that does not read can still send.
        let flood = "/bin/busybox cat /dev/zero & cat >/tmp/heard";
        put_script(&cluster, 1, "v", "/root/flood", flood)?;
        let forward = serve(port + 2, "busybox nc -l -p PORT -e /root/flood")?;
        let mut connection = forward.connect()?;
        let mut first = [1];
        connection.read_exact(&mut first)?;
        assert_eq!(first, [0]);
        wait_still(&cluster, "v", "/bin/busybox cat /dev/zero")?;
        connection.write_all(&vec![9; MUCH])?;
        let heard = format!("until [ \"$(wc -c </tmp/heard)\" = {MUCH} ]; do sleep 0.2; done");
        shell(&cluster, 1, "v", &heard)?;
        // When the client drops the connection, the guest's side is closed, too.
        drop(connection);
        wait_for("the guest's sending program to end", TIMEOUT, || {
            let look = shell(
                &cluster,
                1,
                "v",
                "busybox ps -o args | grep -c '^/bin/busybox cat' || true",
            )?;
            Ok((look.trim() == "0").then_some(()))
        })?;
    }

    // If nothing listens on the port in the guest, the connection is reset at once.
    let forward = Forward::start(&cluster, 3, "v", 9)?;
    let read = connect(forward.address)?.read(&mut [0]);
    assert_eq!(
        read.map_err(|error| error.kind()),
        Err(std::io::ErrorKind::ConnectionReset)
    );
    Ok(())
}
