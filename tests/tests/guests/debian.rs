//! A real distribution as a guest: Debian with systemd and OpenSSH. Forks differ from each other like separately
//! installed machines, and a Python program forks the machine that it runs in.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    fixtures::Fixture,
    guests::{amount, clock_offset, exec_with, published, put_script, ready, shell},
    image::Image,
    repository,
};
use serde_json::Value;

/// Sets the number of forks in the first test (default 3).
const FORKS: &str = "FP_FORKS";

/// A program whose random numbers are seeded before the fork. After the fork a hook tells it to seed them again.
const LOTTERY: &str = r#"
import random, signal, sys, time
random.seed(42)
def again(*_):
    random.seed()
    with open("/run/lottery", "w") as out:
        out.write(repr([random.random() for _ in range(4)]))
signal.signal(signal.SIGUSR1, again)
with open("/run/lottery.pid", "w") as out:
    out.write(str(__import__("os").getpid()))
while True:
    signal.pause()
"#;

/// Maximum difference between the clocks of guest and host, in seconds.
const CLOCK: f64 = 0.05;

const HOOK: &str = "kill -USR1 $(cat /run/lottery.pid)
for i in $(seq 50); do [ -s /run/lottery ] && exit; sleep 0.1; done
exit 1";

fn debian() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(3)?;
    cluster.import_image("debian", Image::Debian, "")?;
    let create = [
        "vm",
        "create",
        "v",
        "--image",
        "debian",
        "--memory",
        "512M",
        "--cpus",
        "2",
        "--node",
        "node2",
        "--publish",
        "22",
        "--allow-self-fork",
        "100",
        "--wait",
        "--timeout",
        "5m",
    ];
    cluster.node(1).fp(&create)?.success()?;
    cluster
        .node(3)
        .fp(&["vm", "wait", "v", "--for", "port:22", "--timeout", "2m"])?
        .success()?;
    Ok(cluster)
}

fn put_file(cluster: &Cluster, path: &str, text: &str) -> anyhow::Result<()> {
    let write = ["sh", "-c", &format!("cat > {path}")];
    let written = exec_with(cluster, 1, "v", &[], &write, text.as_bytes())?;
    anyhow::ensure!(written.status.success(), "{path}: {written:?}");
    Ok(())
}

/// Returns the properties that must differ between all forks.
fn traits(cluster: &Cluster, through: usize, name: &str) -> anyhow::Result<Vec<String>> {
    ready(cluster, through, name)?;
    let script = "hostname; cat /etc/machine-id; cat /sys/class/net/eth0/address; \
                  fpguest identity | tr , '\\n' | grep forkId; head -c 32 /dev/urandom | od -An -v -tx1 | tr -d '\\n'; echo; \
                  cat /run/lottery; echo; cut -d ' ' -f 2 /etc/ssh/ssh_host_ed25519_key.pub";
    let said = shell(cluster, through, name, script)?;
    let mut all: Vec<String> = said.lines().map(str::to_owned).collect();
    anyhow::ensure!(all.len() == 7, "{name}: {all:?}");
    // The published port must lead to this fork's SSH server, which shows the fork's own key.
    let address = published(cluster, through, name, 22)?;
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    let shown = Command::new("ssh-keyscan")
        // On a busy host, an emulated server needs more than the default of 5 s to start.
        .args(["-T", "120", "-t", "ed25519", "-p", &port, &host])
        .output()?;
    let shown = String::from_utf8(shown.stdout)?;
    let key = shown
        .split_whitespace()
        .nth(2)
        .unwrap_or_default()
        .to_owned();
    anyhow::ensure!(
        all.last() == Some(&key),
        "{name}: the SSH server shows {shown:?}, but the key is {:?}",
        all.last()
    );
    clock_offset(cluster, through, name, CLOCK)?;
    let vm = cluster.vm(through, name)?;
    anyhow::ensure!(vm["failedSteps"] == Value::Array(Vec::new()), "{vm}");
    all.push(format!("{}:{port}", vm["node"]));
    Ok(all)
}

#[test]
fn running_ssh_servers_show_the_keys_of_their_fork() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    cluster.fork_fixture(Fixture::Debian, "--name v")?;
    let fp = |words: &str| {
        cluster
            .node(1)
            .fp(&Vec::from_iter(words.split(' ')))?
            .success()
    };

    // The second server has a process namespace of its own, as in a container, and takes only one type of key.
    let start = "rm /etc/forkypig/ssh-host-keys; mkdir -p /run/sshd; cd /etc/ssh
        until [ -s ssh_host_ed25519_key.pub ]; do sleep 0.1; done
        ssh-keygen -q -t ecdsa -N '' -f ssh_host_ecdsa_key
        /usr/sbin/sshd -p 23 -o PidFile=none
        setsid unshare --pid --fork /usr/sbin/sshd -D -p 24 -f /dev/null -h $PWD/ssh_host_ecdsa_key </dev/null >/dev/null 2>&1 &";
    shell(&cluster, 1, "v", start)?;
    fp("vm wait v --for port:24")?;
    fp("fork v --name child")?;

    let script = "cut -d ' ' -f 2 /etc/ssh/ssh_host_ed25519_key.pub /etc/ssh/ssh_host_ecdsa_key.pub
        { ssh-keyscan -T 120 -t ed25519 -p 23 127.0.0.1; ssh-keyscan -T 120 -t ecdsa -p 24 127.0.0.1; } 2>&1 |
            grep -v '^#' | cut -d ' ' -f 3";
    let mut all = BTreeSet::new();
    for vm in ["v", "child"] {
        ready(&cluster, 1, vm)?;
        let printed = shell(&cluster, 1, vm, script)?;
        let keys = Vec::from_iter(printed.lines().map(str::to_owned));
        assert_eq!(keys[..2], keys[2..], "{vm}");
        assert_eq!(cluster.vm(1, vm)?["failedSteps"], Value::Array(Vec::new()));
        all.extend(keys);
    }
    assert_eq!(all.len(), 4);
    Ok(())
}

#[test]
fn forks_of_debian_differ_like_separate_installations() -> anyhow::Result<()> {
    let cluster = debian()?;
    put_file(&cluster, "/root/lottery.py", LOTTERY)?;
    put_script(&cluster, 1, "v", "/etc/forkypig/fork.d/lottery", HOOK)?;
    let start = "setsid python3 /root/lottery.py </dev/null >/dev/null 2>&1 & \
                 for i in $(seq 100); do [ -s /run/lottery.pid ] && exit 0; sleep 0.1; done; exit 1";
    shell(&cluster, 1, "v", start)?;

    let count = amount(FORKS, 3);
    cluster
        .node(1)
        .fp(&["snapshot", "create", "v", "warm"])?
        .success()?;
    let mut names = Vec::new();
    for through in 1..=3 {
        // Make a third of the forks through each node.
        let share = (count + 3 - through) / 3;
        let (prefix, share) = (format!("f{through}"), share.to_string());
        let fork = [
            "fork",
            "@warm",
            "-n",
            &share,
            "--name",
            &prefix,
            "-o",
            "json",
            "--timeout",
            "10m",
        ];
        let made = cluster.node(through).fp(&fork)?.json()?;
        for child in made["children"].as_array().context("no children")? {
            anyhow::ensure!(child["failedSteps"] == Value::Array(Vec::new()), "{child}");
            names.push(child["name"].as_str().context("no name")?.to_owned());
        }
    }
    let mut seen: Vec<BTreeSet<String>> = vec![BTreeSet::new(); 8];
    for (number, name) in names.iter().enumerate() {
        let traits = traits(&cluster, number % 3 + 1, name)?;
        for (place, one) in traits.into_iter().enumerate() {
            anyhow::ensure!(
                seen[place].insert(one.clone()),
                "{name}: {one:?} is the same as in another fork (trait {place})"
            );
        }
    }
    assert_eq!(names.len(), count);
    Ok(())
}

/// Depth of the tree of forks.
const DEPTH: u32 = 3;

/// The program is the example `docs/fork.py`.
#[test]
fn a_python_program_forks_its_own_machine() -> anyhow::Result<()> {
    let cluster = debian()?;
    let program = fs::read_to_string(repository().join("docs/fork.py"))?;
    put_file(&cluster, "/root/fork.py", &program)?;
    let width = amount("FP_SELF_FORKS", 2);
    let words = [DEPTH.to_string(), width.to_string()];
    let run = ["python3", "/root/fork.py", &words[0], &words[1]];
    // A whole tree shares the test's processors and needs time. The limit ends a program that hangs.
    let output = exec_with(&cluster, 3, "v", &["--timeout", "5m"], &run, &[])?;
    anyhow::ensure!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout)?;
    let below: usize = (1..=DEPTH).map(|level| width.pow(level)).sum();
    assert_eq!(said.trim(), below.to_string());
    let tree = cluster.node(1).fp(&["tree", "v"])?;
    tree.success()?;
    for name in ["v-1 ", "v-2-2 ", "v-2-1-2 "] {
        assert!(tree.out.contains(name), "{}", tree.out);
    }
    Ok(())
}
