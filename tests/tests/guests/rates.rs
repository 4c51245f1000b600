//! Limits on the rates of disks and networks hold on every path, and through everything that happens to a VM.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, SocketAddr, UdpSocket},
};

use anyhow::ensure;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{Forward, boot, connect, published, read_all, ready, shell},
    rates::{
        AMOUNT, HostServer, LOW_RATE, SINK, SOURCE, check_limited, serve_in_guest, transfer,
        wait_limited,
    },
    wait_for,
};

/// Bytes that would take longer than a program's time limit at [`LOW_RATE`].
const PLENTY: usize = 32 << 20;

fn run(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    let words: Vec<&str> = words.split(' ').collect();
    cluster.node(1).fp(&words)?.success()
}

/// Reads from the root disk, past the guest's cache.
fn read_disk(cluster: &Cluster, vm: &str, block: &str, count: u32) -> anyhow::Result<()> {
    let script = format!("dd if=/dev/vda of=/dev/null iflag=direct bs={block} count={count}");
    shell(cluster, 1, vm, &script).map(drop)
}

/// Checks a limit of 2 MiB a second.
fn check_disk(cluster: &Cluster, vm: &str, when: &str) -> anyhow::Result<()> {
    ready(cluster, 1, vm)?;
    check_limited(when, || read_disk(cluster, vm, "256k", 24))
}

fn restart_agent(cluster: &mut Cluster, number: usize) -> anyhow::Result<()> {
    let agent = cluster.node_mut(number);
    agent.kill()?;
    agent.start()?;
    agent.wait_answers()
}

#[test]
fn disk_rates_change_while_the_guest_runs() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &["--machine", "q35"])])?;

    run(&cluster, "vm resize v --disk-iops 20")?;
    wait_limited("operations", || read_disk(&cluster, "v", "4k", 60))?;

    // A higher limit of the VM does not lift that of its owner.
    run(&cluster, "vm resize v --disk-iops none --disk-rate 1G")?;
    run(&cluster, &format!("quota set admin --disk-rate {LOW_RATE}"))?;
    let write = "dd if=/dev/zero of=/root/file oflag=direct bs=16k count=12";
    wait_limited("writes", || shell(&cluster, 1, "v", write).map(drop))?;

    run(&cluster, "quota rm admin")?;
    read_disk(&cluster, "v", "1M", 32)
}

#[test]
fn rates_stay_with_a_vm_and_its_forks() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_guest()?;
    let server = HostServer::start()?;
    let options = [
        "--node",
        "node1",
        "--disk-rate",
        "2M",
        "--network-rate",
        LOW_RATE,
        "--egress=all",
    ];
    boot(&cluster, 1, &[("v", &options)])?;
    check_disk(&cluster, "v", "after the boot")?;

    // This many layers are merged.
    for step in 0..6 {
        shell(&cluster, 1, "v", &format!("echo {step} >/root/step"))?;
        run(&cluster, &format!("snapshot create v s{step}"))?;
    }
    check_disk(&cluster, "v", "after captures")?;

    run(&cluster, "snapshot ready s5 -n 1")?;
    wait_for("a ready fork", TIMEOUT, || {
        let snapshot = cluster.node(1).json(&["snapshot", "show", "s5"])?;
        Ok((snapshot["ready"] == 1).then_some(()))
    })?;
    run(
        &cluster,
        "fork @s5 --name child --node node1 --disk-iops 20",
    )?;
    check_disk(&cluster, "child", "an inherited rate")?;
    check_limited("a fork's own rate", || {
        read_disk(&cluster, "child", "4k", 60)
    })?;
    run(&cluster, "vm rm --force child")?;

    for commands in [
        &["vm move v --node node2"][..],
        &["vm suspend v", "vm resume v"],
        &["vm stop v --force", "vm start v"],
    ] {
        commands.iter().try_for_each(|words| run(&cluster, words))?;
        check_disk(&cluster, "v", commands[0])?;
        check_limited(commands[0], || server.exchange(&cluster, "v", 0, AMOUNT))?;
    }

    restart_agent(&mut cluster, 2)?;
    cluster.wait_online(2)?;
    check_disk(&cluster, "v", "after a restart of the agent")
}

fn download(address: SocketAddr) -> anyhow::Result<()> {
    ensure!(read_all(address)?.len() == AMOUNT);
    Ok(())
}

fn upload(address: SocketAddr, bytes: usize) -> anyhow::Result<()> {
    let mut connection = connect(address)?;
    connection.write_all(&vec![0; bytes])?;
    connection.shutdown(Shutdown::Write)?;

    let mut count = String::new();
    connection.read_to_string(&mut count)?;
    ensure!(count.trim() == bytes.to_string(), "{count}");
    Ok(())
}

/// Lets a guest fetch [`AMOUNT`] bytes over UDP. TFTP is the only client for that in busybox.
fn fetch_over_udp(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    const BLOCK: usize = 512;
    const DATA: [u8; 2] = [0, 3];

    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let port = socket.local_addr()?.port();

    // Answers the request with the first block, and each acknowledgement with the next. An empty block is the last.
    std::thread::spawn(move || {
        let mut packet = [0; 4];
        while let Ok((_, guest)) = socket.recv_from(&mut packet) {
            let number = match packet {
                [0, 4, high, low] => u16::from_be_bytes([high, low]) + 1,
                _ => 1,
            };
            let Some(left) = AMOUNT.checked_sub(usize::from(number - 1) * BLOCK) else {
                return;
            };
            let block = [&DATA, &number.to_be_bytes(), &[0; BLOCK][..left.min(BLOCK)]].concat();
            if socket.send_to(&block, guest).is_err() {
                return;
            }
        }
    });

    let script = format!("busybox tftp -g -r file -l - 10.0.2.2 {port} | wc -c");
    transfer(cluster, vm, &script, AMOUNT)
}

#[test]
fn the_network_rate_covers_connections_and_ports() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    let server = HostServer::start()?;
    let ports = [SOURCE, SINK].map(|port| format!("--publish={port}"));
    boot(
        &cluster,
        1,
        &[("v", &[&ports[0], &ports[1], "--egress=all"])],
    )?;
    serve_in_guest(&cluster, "v")?;

    run(&cluster, &format!("vm resize v --network-rate {LOW_RATE}"))?;
    wait_limited("downloads", || server.exchange(&cluster, "v", 0, AMOUNT))?;
    check_limited("uploads", || server.exchange(&cluster, "v", AMOUNT, 4))?;
    check_limited("UDP", || fetch_over_udp(&cluster, "v"))?;

    restart_agent(&mut cluster, 1)?;
    ready(&cluster, 1, "v")?;
    let source = published(&cluster, 1, "v", SOURCE)?;
    let sink = published(&cluster, 1, "v", SINK)?;
    check_limited("from a published port", || download(source))?;
    check_limited("to a published port", || upload(sink, AMOUNT))?;

    let source = Forward::start(&cluster, 1, "v", SOURCE)?;
    let sink = Forward::start(&cluster, 1, "v", SINK)?;
    check_limited("from a forwarded port", || download(source.address))?;
    check_limited("to a forwarded port", || upload(sink.address, AMOUNT))?;

    run(&cluster, "vm resize v --network-rate none")?;
    server.exchange(&cluster, "v", 0, PLENTY)
}

/// Each path carries a third of [`AMOUNT`]. With a rate for each path, all would end after a second.
#[test]
fn all_paths_of_a_vm_share_its_network_rate() -> anyhow::Result<()> {
    const THIRD: usize = AMOUNT / 3;

    let mut cluster = Cluster::with_guests(1)?;
    let server = HostServer::start()?;
    let publish = format!("--publish={SINK}");
    let limited = [
        "--group",
        "app",
        &publish,
        "--network-rate",
        LOW_RATE,
        "--egress=all",
    ];
    boot(&cluster, 1, &[("v", &limited), ("peer", &limited[..2])])?;
    serve_in_guest(&cluster, "v")?;

    let send = format!("head -c {THIRD} /dev/zero | busybox nc 10.87.0.1 {SINK}");
    let use_all_paths = |cluster: &Cluster| {
        let sink = published(cluster, 1, "v", SINK)?;
        std::thread::scope(|scope| {
            let others = [
                scope.spawn(|| server.exchange(cluster, "v", 0, THIRD)),
                scope.spawn(|| transfer(cluster, "peer", &send, THIRD)),
            ];
            upload(sink, THIRD)?;
            others.into_iter().try_for_each(|path| path.join().unwrap())
        })
    };
    check_limited("three paths", || use_all_paths(&cluster))?;

    restart_agent(&mut cluster, 1)?;
    ready(&cluster, 1, "v")?;
    ready(&cluster, 1, "peer")?;
    wait_limited("three paths after a restart", || use_all_paths(&cluster))
}

#[test]
fn the_network_rate_covers_a_group() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let group = ["--group", "app"];
    boot(&cluster, 1, &[("db", &group), ("web", &group)])?;
    serve_in_guest(&cluster, "db")?;
    let fetch = format!("busybox nc 10.87.0.1 {SOURCE} | wc -c");
    let send = format!("head -c {AMOUNT} /dev/zero | busybox nc 10.87.0.1 {SINK}");

    run(&cluster, &format!("vm resize db --network-rate {LOW_RATE}"))?;
    wait_limited("a sender", || transfer(&cluster, "web", &fetch, AMOUNT))?;

    run(&cluster, "group fork app -n 1")?;
    check_limited("a receiver", || transfer(&cluster, "web-1", &send, AMOUNT))
}
