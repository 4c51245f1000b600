//! The volume `work`, and the guests that mount it at `/work`. All commands go through node1.

use std::{fs, path::PathBuf};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fixtures::Fixture,
    fpagent::Answer,
    guests::{put_script, ready, shell},
    processes,
    space::json,
    wait_for,
};
use os::process::{Pidfd, ProcessId};
use rustix::process::Signal;
use serde_json::Value;

/// A shell that keeps its descriptors between commands, and that forks inherit.
const HOLDER: &str = r#"while read -r order; do
    command eval "$order" >/tmp/output 2>&1
    echo $? >/tmp/status
done <>/tmp/orders"#;

/// Appends consecutive numbers through one descriptor, and syncs each.
const COUNTER: &str = r#"exec 3>>/work/count
n=0
while [ ! -e /tmp/stop ]; do
    echo $((n + 1)) >&3 && sync /work/count || { echo failed >/tmp/counted; exit; }
    n=$((n + 1))
    echo $n >/tmp/next && mv /tmp/next /tmp/counted
    sleep 0.1
done
touch /tmp/stopped"#;

pub fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    cluster.node(1).fp(&Vec::from_iter(words.split(' ')))
}

pub fn run(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    fp(cluster, words)?.success().context(words.to_owned())
}

/// Runs a script whose commands must all succeed, and returns its trimmed output.
pub fn sh(cluster: &Cluster, vm: &str, script: &str) -> anyhow::Result<String> {
    Ok(shell(cluster, 1, vm, &format!("set -e; {script}"))?
        .trim()
        .to_owned())
}

/// Runs a script that may fail, and returns its output with its errors.
pub fn attempt(cluster: &Cluster, vm: &str, script: &str) -> anyhow::Result<String> {
    shell(cluster, 1, vm, &format!("({script}) 2>&1; true"))
}

pub fn wait_output(
    cluster: &Cluster,
    vm: &str,
    script: &str,
    expected: &str,
) -> anyhow::Result<()> {
    let mut output = String::new();
    let found = wait_for(
        &format!("{expected:?} from `{script}` in {vm}"),
        TIMEOUT,
        || {
            output = attempt(cluster, vm, script)?;
            Ok(output.contains(expected).then_some(()))
        },
    );
    found.context(output)
}

/// Boots the tiny image with the volume, and with the shell of [`hold`].
pub fn boot(cluster: &Cluster, vm: &str, options: &str) -> anyhow::Result<()> {
    run(
        cluster,
        &format!("vm create {vm} --image tiny --memory 128M --volume /work=work {options}"),
    )?;
    ready(cluster, 1, vm)?;
    sh(cluster, vm, "mkfifo /tmp/orders /tmp/status")?;
    start_script(cluster, vm, "holder", HOLDER)
}

pub fn start_script(cluster: &Cluster, vm: &str, name: &str, script: &str) -> anyhow::Result<()> {
    put_script(
        cluster,
        1,
        vm,
        &format!("/tmp/{name}"),
        &format!("touch /tmp/{name}.runs\n{script}"),
    )?;
    let start = format!(
        "setsid /tmp/{name} </dev/null >/tmp/{name}.log 2>&1 & until [ -e /tmp/{name}.runs ]; do sleep 0.1; done"
    );
    sh(cluster, vm, &start).map(drop)
}

/// Runs a command in the guest's lasting shell.
pub fn hold(cluster: &Cluster, vm: &str, order: &str) -> anyhow::Result<String> {
    sh(
        cluster,
        vm,
        &format!(
            "echo '{order}' >/tmp/orders; read status </tmp/status; cat /tmp/output; exit $status"
        ),
    )
}

/// Makes the guest's lasting shell hold the lock of `/work/lock`, as descriptor 5.
pub fn lock(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    hold(
        cluster,
        vm,
        "exec 5>&-; exec 5>>/work/lock; fptest flock <&5",
    )
    .map(drop)
}

pub fn assert_locked(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let output = attempt(cluster, vm, "fptest flock </work/lock")?;
    anyhow::ensure!(
        output.contains("would block"),
        "{vm} was not refused the lock: {output}"
    );
    Ok(())
}

pub fn wait_unlocked(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    wait_output(
        cluster,
        vm,
        "fptest flock </work/lock && echo acquired",
        "acquired",
    )
}

/// A guest that writes to the volume all the time.
pub struct Counter(&'static str);

impl Counter {
    pub fn start(cluster: &Cluster, vm: &'static str) -> anyhow::Result<Self> {
        sh(cluster, vm, "echo 0 >/tmp/counted")?;
        start_script(cluster, vm, "counter", COUNTER)?;
        let counter = Self(vm);
        counter.wait_progress(cluster)?;
        Ok(counter)
    }

    fn count(&self, cluster: &Cluster) -> anyhow::Result<u32> {
        let text = sh(cluster, self.0, "cat /tmp/counted /tmp/counter.log")?;
        text.parse()
            .with_context(|| format!("the writer in {}: {text}", self.0))
    }

    pub fn wait_progress(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let before = self.count(cluster)?;
        wait_for("more writes", TIMEOUT, || {
            Ok((self.count(cluster)? > before + 1).then_some(()))
        })
    }

    /// Checks that the volume has each number once.
    pub fn finish(self, cluster: &Cluster) -> anyhow::Result<()> {
        self.wait_progress(cluster)?;
        sh(
            cluster,
            self.0,
            "touch /tmp/stop; until [ -e /tmp/stopped ]; do sleep 0.1; done",
        )?;

        let written = download(cluster, "count")?;
        let written = written
            .lines()
            .map(str::parse)
            .collect::<Result<Vec<u32>, _>>()?;
        assert_eq!(written, Vec::from_iter(1..=self.count(cluster)?));
        Ok(())
    }
}

pub fn upload(cluster: &Cluster, name: &str, content: &str) -> anyhow::Result<Answer> {
    let file = cluster.folder().join("upload");
    fs::write(&file, content)?;
    cluster.node(1).fp(&[
        "cp",
        &file.to_string_lossy(),
        &format!("volume@work:/{name}"),
    ])
}

pub fn download(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let file = cluster.folder().join("download");
    cluster
        .node(1)
        .fp(&[
            "cp",
            &format!("volume@work:/{name}"),
            &file.to_string_lossy(),
        ])?
        .success()?;
    Ok(fs::read_to_string(file)?)
}

/// The volume's folder in a node's data directory.
pub fn folder(cluster: &Cluster, node: usize) -> anyhow::Result<PathBuf> {
    Ok(cluster.node(node).data.join("volumes").join(id(cluster)?))
}

fn id(cluster: &Cluster) -> anyhow::Result<String> {
    let shown = json(cluster, "volume show work")?;
    Ok(shown["id"].as_str().context("no id")?.to_owned())
}

/// The servers whose folders are below `root`.
pub fn servers_in(root: &std::path::Path) -> anyhow::Result<Vec<u32>> {
    let mut pids = processes::of_folder(root)?;
    pids.retain(|pid| {
        fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.contains("volume-server"))
    });
    Ok(pids)
}

pub fn kill_server(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let record = cluster
        .node(node)
        .data
        .join(format!("run/volume-server-{}.pid", id(cluster)?));
    let record = fs::read_link(record).context("no server runs")?;
    let server: ProcessId = serde_json::from_str(&record.to_string_lossy())?;
    Ok(Pidfd::open(server)?
        .context("the server has ended")?
        .signal(Signal::KILL)?)
}

/// Waits until a node has neither files nor servers of any volume.
pub fn wait_empty(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let root = cluster.node(node).data.join("volumes");
    wait_for(&format!("{} to be empty", root.display()), TIMEOUT, || {
        let mut folders = fs::read_dir(&root)?
            .flatten()
            .flat_map(|entry| fs::read_dir(entry.path()));
        let is_empty = folders.all(|mut entries| entries.next().is_none());
        Ok((is_empty && servers_in(&root)?.is_empty()).then_some(()))
    })
}

pub fn wait_on_node(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let name = &cluster.node(node).name;
    wait_for(&format!("the volume to be on {name}"), TIMEOUT, || {
        Ok((json(cluster, "volume show work")?["node"] == *name).then_some(()))
    })
}

/// Kills an agent if it runs, and starts it again.
pub fn restart(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    let agent = cluster.node_mut(node);
    agent.kill()?;
    agent.start()?;
    agent.wait_answers()?;

    // A drained node is not listed as online.
    let nodes = json(cluster, "node ls")?;
    let nodes = nodes["items"].as_array().context("no items")?;
    cluster.wait_online(nodes.iter().filter(|node| node["drain"].is_null()).count())
}

/// Waits until a check of `fpagent doctor` on a node finds `expected`.
pub fn wait_finding(
    cluster: &Cluster,
    node: usize,
    check: &str,
    expected: &str,
) -> anyhow::Result<()> {
    let mut found = String::new();
    let waited = wait_for(
        &format!("the check {check} to find {expected:?}"),
        TIMEOUT,
        || {
            let checks: Value =
                serde_json::from_str(&cluster.node(node).fp(&["doctor", "-o", "json"])?.out)?;
            let mut checks = checks["items"].as_array().context("no items")?.iter();
            found = checks
                .find(|one| one["name"] == check)
                .context("no such check")?["found"]
                .to_string();
            Ok(found.contains(expected).then_some(()))
        },
    );
    waited.context(found)
}

/// Takes the place of the lasting shell: [`hold`] then runs statements of Python.
const INTERPRETER: &str = r#"exec python3 -c '
import contextlib, fcntl, mmap, os, signal, sqlite3
from pathlib import Path
os.chdir("/work")
for order in open(os.open("/tmp/orders", os.O_RDWR)):
    with open("/tmp/output", "w") as output, contextlib.redirect_stdout(output):
        try:
            exec(order)
        except BaseException as error:
            print(repr(error))
    Path("/tmp/status").write_text("0\n")
'"#;

pub fn python(cluster: &Cluster, vm: &str, statements: &str, expected: &str) -> anyhow::Result<()> {
    assert_eq!(
        hold(cluster, vm, statements)?,
        expected,
        "{vm}: {statements}"
    );
    Ok(())
}

/// Starts the Debian guest `a` with the volume, and with the interpreter of [`python`].
pub fn with_python() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(1)?;
    run(&cluster, "volume create work")?;
    cluster.fork_fixture(Fixture::Debian, "--name a --volume /work=work")?;
    ready(&cluster, 1, "a")?;
    sh(&cluster, "a", "mkfifo /tmp/orders /tmp/status")?;
    start_script(&cluster, "a", "holder", INTERPRETER)?;
    Ok(cluster)
}

/// How [`python`] shows that error.
pub const EIO: &str = "OSError(5, 'Input/output error')";
