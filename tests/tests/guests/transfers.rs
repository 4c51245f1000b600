//! The network of a VM carries much at once, for long, and through pauses.

use std::{
    io::{self, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

use anyhow::{anyhow, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{Program, amount, boot, connect, published, shell},
    random::Random,
};
use rustix::net::sockopt::set_socket_linger;

const PORT: u16 = 7000;

/// Returns a server on this host, and its port.
fn listen() -> io::Result<(TcpListener, String)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port().to_string();
    Ok((listener, port))
}

fn check_echo(connection: &mut TcpStream, number: usize) -> anyhow::Result<()> {
    let mut answer = [0; size_of::<usize>()];
    connection.write_all(&number.to_be_bytes())?;
    connection.read_exact(&mut answer)?;
    ensure!(answer == number.to_be_bytes(), "connection {number}");
    Ok(())
}

#[test]
fn a_published_port_serves_500_connections_at_once() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[&format!("--publish={PORT}")])])?;
    let serve = format!(
        "setsid busybox nc -ll -p {PORT} -e cat >/dev/null 2>&1 </dev/null &
        until busybox netstat -ltn | grep -q ':{PORT} '; do sleep 0.1; done"
    );
    shell(&cluster, 1, "v", &serve)?;
    let address = published(&cluster, 1, "v", PORT)?;

    // One after the other, because the queue of busybox's server is short.
    let mut connections = Vec::new();
    for number in 0..500 {
        let mut connection = connect(address)?;
        check_echo(&mut connection, number)?;
        connections.push(connection);
    }

    for (number, connection) in connections.iter_mut().enumerate() {
        check_echo(connection, number)?;
    }
    assert_eq!(shell(&cluster, 1, "v", "echo still")?, "still\n");
    Ok(())
}

/// Sends `mebibytes` to the first client, and returns their checksum.
fn send_noise(listener: &TcpListener, mebibytes: usize) -> io::Result<u32> {
    let mut random = Random::new(1);
    let mut block: Vec<u8> = (0..1 << 20).map(|_| random.below(256) as u8).collect();
    let mut checksum = crc32fast::Hasher::new();

    let (mut client, _) = listener.accept()?;
    for _ in 0..mebibytes {
        block.rotate_left(1);
        checksum.update(&block);
        client.write_all(&block)?;
    }
    Ok(checksum.finalize())
}

#[test]
fn a_download_of_a_gibibyte_arrives_whole_through_a_pause() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &["--egress=all"])])?;
    let (listener, port) = listen()?;
    let server = thread::spawn(move || send_noise(&listener, amount("FP_DOWNLOAD_MIB", 1024)));

    let script = format!(
        "busybox nc 10.0.2.2 {port} -e sh -c 'touch /begun; busybox crc32 >/sum' >/dev/null 2>&1 </dev/null &
        until [ -e /begun ]; do sleep 0.1; done"
    );
    shell(&cluster, 1, "v", &script)?;

    // The pause outlasts the first retransmissions.
    let node = cluster.node(1);
    node.fp(&["vm", "pause", "v"])?.success()?;
    thread::sleep(Duration::from_secs(4));
    node.fp(&["vm", "resume", "v"])?.success()?;

    let wait = "until [ -s /sum ]; do sleep 1; done; cat /sum";
    let sum = node.fp(&["exec", "v", "--timeout", "9m", "--", "sh", "-c", wait])?;
    sum.success()?;
    let sent = server.join().map_err(|_| anyhow!("the server panicked"))?;
    assert_eq!(sum.out.trim(), format!("{:08x}", sent?));
    Ok(())
}

#[test]
fn resets_pass_in_both_directions() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &["--egress=all"])])?;
    let (listener, port) = listen()?;
    let call = |script: &str| {
        let script = format!("exec 7>&1; busybox nc 10.0.2.2 {port} -e sh -c '{script}'");
        Program::start(&cluster, 1, "v", &[], &["sh", "-c", &script])
    };

    let reader = call("echo; dd >&7 2>&7")?;
    let (mut server, _) = listener.accept()?;
    server.read_exact(&mut [0])?;
    set_socket_linger(&server, Some(Duration::ZERO))?;
    drop(server);
    let complaint = reader.line()?;
    ensure!(complaint.contains("reset by peer"), "{complaint}");

    // A socket that is closed with unread bytes is reset.
    let _leaver = call("read line")?;
    let (mut server, _) = listener.accept()?;
    server.set_read_timeout(Some(TIMEOUT))?;
    server.write_all(b"read\nunread\n")?;
    let end = server.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(io::ErrorKind::ConnectionReset));
    Ok(())
}
