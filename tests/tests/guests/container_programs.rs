//! Programs in a container image find what they find with `docker run`.

use std::{io::Write as _, net::TcpListener};

use harness::{
    cluster::{Cluster, TIMEOUT},
    containers::{image, save},
    guests::{ready, shell},
    repository, wait_for,
};
use serde_json::json;

/// Starts a cluster with the image `small`, and runs `vm create v` with further words.
fn with_vm(words: &[&str]) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(1)?;
    let config = json!({"Cmd": ["sh"], "Env": ["HOSTNAME=0.0.0.0"], "StopSignal": "SIGRTMIN+3"});
    save(cluster.folder(), "a.tar", "amd64", &config)?;
    image(&cluster, "import small docker-archive:a.tar")?.success()?;
    let create = ["vm", "create", "v", "--image", "small", "--wait"];
    cluster.node(1).fp(&[&create, words].concat())?.success()?;
    Ok(cluster)
}

/// Waits until a script in a VM prints these words.
fn prints(cluster: &Cluster, vm: &str, script: &str, words: &str) -> anyhow::Result<()> {
    wait_for(&format!("{script:?} to print {words:?}"), TIMEOUT, || {
        let said = shell(cluster, 1, vm, &format!("{script}; true"))?;
        Ok(said.split_whitespace().eq(words.split(' ')).then_some(()))
    })
}

#[test]
fn the_entry_point_is_process_1_with_the_users_settings() -> anyhow::Result<()> {
    let entry = "echo $$ $HOSTNAME $WORD $(ulimit -n) >>/seen; trap 'echo stopped >>/seen; exit' 37; \
                 while :; do sleep 600 & wait; done";
    let cluster = with_vm(&["--env", "WORD=a b", "--entrypoint", "sh", "--", "-c", entry])?;
    let fp = |words: &str| cluster.node(1).fp(&words.split(' ').collect::<Vec<_>>());
    let seen = "1 0.0.0.0 a b 1048576";
    prints(
        &cluster,
        "v",
        "cat /seen; cat /proc/1/comm",
        &format!("{seen} sh"),
    )?;
    fp("vm stop v")?.success()?;
    fp("vm start v")?.success()?;
    prints(
        &cluster,
        "v",
        "cat /seen",
        &format!("{seen} stopped {seen}"),
    )?;

    // All users can open their streams by name, and that loses no output.
    let streams = "echo a >/dev/stdout; echo b >/dev/stderr; echo c";
    let exec = ["exec", "v", "--user", "web"];
    let ran = cluster
        .node(1)
        .fp(&[&exec[..], &["--", "sh", "-ec", streams]].concat())?;
    assert_eq!((&*ran.out, &*ran.err), ("a\nc\n", "b\n"));
    let detach = ["--detach", "--", "sh", "-ec", streams];
    cluster
        .node(1)
        .fp(&[&exec[..], &detach].concat())?
        .success()?;
    prints(&cluster, "v", "cat /tmp/exec-*.log", "a b c")?;

    let features = "set -e; mkdir /o /o/l /o/u /o/w; mount -t overlay -o lowerdir=/o/l,upperdir=/o/u,workdir=/o/w o /o/l
        ip link add br0 type bridge; ip link add v0 type veth; : </dev/fuse </dev/net/tun; losetup -f
        ls -d /dev/mqueue /sys/fs/cgroup/cgroup.procs";
    let found = shell(&cluster, 1, "v", features)?;
    assert!(
        found.starts_with("/dev/loop0") && found.lines().count() == 3,
        "{found}"
    );

    cluster.import("tiny", "")?;
    fp("vm create w --image tiny --env A=1")?.refused(&["needs a container image"])
}

#[test]
fn servers_are_reached_and_lost_connections_end() -> anyhow::Result<()> {
    let cluster = with_vm(&["--egress=all"])?;
    let fp = |words: &str| cluster.node(1).fp(&words.split(' ').collect::<Vec<_>>());
    let server = TcpListener::bind("127.0.0.1:0")?;
    let script = format!(
        "httpd -p '[::1]:81'; httpd -p 10.0.2.15:82; httpd -p 127.0.1.1:83
         (sleep 600 | {{ nc 10.0.2.2 {} >/got; echo ended >>/got; }}) >/dev/null 2>&1 &",
        server.local_addr()?.port()
    );
    shell(&cluster, 1, "v", &script)?;
    for port in 81..=83 {
        fp(&format!("vm wait v --for port:{port}"))?.success()?;
    }
    let (mut connection, _) = server.accept()?;
    connection.write_all(b"one\n")?;
    let got = "cat /got";
    prints(&cluster, "v", got, "one")?;
    fp("fork v")?.success()?;
    prints(&cluster, "v-1", got, "one ended")?;
    connection.write_all(b"two\n")?;
    prints(&cluster, "v", got, "one two")?;
    fp("vm suspend v")?.success()?;
    fp("vm resume v")?.success()?;
    prints(&cluster, "v", got, "one two ended")
}

#[test]
fn the_agent_survives_a_lack_of_memory_and_of_process_ids() -> anyhow::Result<()> {
    let cluster = with_vm(&["--memory", "128M"])?;
    let node = cluster.node(1);
    let agent = "cat /proc/self/oom_score_adj; echo $PPID";
    let before = shell(&cluster, 1, "v", agent)?;
    assert!(before.starts_with("0\n"), "{before}");
    // Each process is smaller than the agent, and waits at a full pipe. They end with its reader.
    let fill = "for i in $(seq 100); do dd if=/dev/zero bs=1500K count=1 & done | until grep -q 'oom_kill [1-9]' \
                /proc/vmstat; do sleep 1; done";
    node.fp(&["exec", "v", "--", "sh", "-c", fill])?;
    wait_for("the warning", TIMEOUT, || {
        let warnings = node.json(&["vm", "show", "v"])?["warnings"].to_string();
        Ok((warnings.contains("ran out of memory") && warnings.contains("dd (")).then_some(()))
    })?;
    assert_eq!(shell(&cluster, 1, "v", agent)?, before);

    // The kernel then refuses every new process and thread.
    shell(&cluster, 1, "v", "echo 20 >/proc/sys/kernel/threads-max")?;
    let refused = node.fp(&["exec", "v", "--", "true"])?;
    assert!(refused.err.contains("too many processes"), "{refused:?}");
    let copy = cluster.folder().join("hostname").display().to_string();
    node.fp(&["cp", "v:/etc/hostname", &copy])?
        .success()
        .map(drop)
}

/// Starts a container that counts and publishes a port.
const SERVICES: &str = r#"set -e
mkdir /image; cp /dev/.forkypig/busybox /image/; tar -c -C /image . | docker import - small
docker run -d --name inner -p 80:80 small /busybox sh -c '/busybox httpd; while :; do echo >>/count; /busybox sleep 1; done'"#;

#[test]
fn systemd_and_docker_work_in_forks() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let fp = |words: &str| {
        cluster
            .node(1)
            .fp(&words.split(' ').collect::<Vec<_>>())?
            .success()
    };
    let archive = repository().join(".local/image/container/debian.tar");
    image(
        &cluster,
        &format!("import debian docker-archive:{}", archive.display()),
    )?
    .success()?;
    fp("vm create v --image debian --memory 1G --wait")?;
    prints(&cluster, "v", "systemctl is-active docker 2>&1", "active")?;

    shell(&cluster, 1, "v", SERVICES)?;
    fp("fork v")?;
    ready(&cluster, 1, "v-1")?;
    let grows = "get() { /dev/.forkypig/busybox wget -qO- http://10.0.2.15/count | wc -l; }
                 before=$(get); until [ $(get) -gt $before ]; do sleep 1; done; fpguest identity";
    shell(&cluster, 1, "v-1", grows)?;
    shell(&cluster, 1, "v-1", "docker kill inner")?;
    fp("vm stop v-1")?;
    let log = cluster.node(1).fp(&["logs", "v-1"])?.out;
    assert!(log.contains("Stopped"), "{log}");
    Ok(())
}
