//! A node that is killed at failpoints, and the checks that follow each kill.

use std::fs;

use anyhow::Context as _;
use harness::{
    cluster::{Agent, Cluster, TIMEOUT},
    fpagent::{Answer, with_failpoints},
    requests::Request,
    soundness::{Acknowledged, Ground, continues, settled, usable},
    wait_for,
};
use os::failpoint::KILL;

/// A node with failpoints, a running guest `parent`, and its snapshot `kept`.
pub(super) struct Node {
    pub(super) cluster: Cluster,
    pub(super) ground: Ground,
}

impl Node {
    /// Starts the node. During the parent's first capture, kills the agent at each failpoint in `first`.
    pub(super) fn start(first: &[String]) -> anyhow::Result<Self> {
        Self::start_with("off", first)
    }

    /// Like [`Node::start`], with this value of `--merge-memory`.
    pub(super) fn start_with(merge_memory: &str, first: &[String]) -> anyhow::Result<Self> {
        Self::start_with_options(merge_memory, &[], first)
    }

    fn start_with_options(
        merge_memory: &str,
        more: &[&str],
        first: &[String],
    ) -> anyhow::Result<Self> {
        let mut cluster = Cluster::start(1)?;
        cluster.import_minimal("fp.pulse")?;
        let boot = cluster.folder().join("boot");
        fs::write(&boot, "first\n")?;
        let boot = boot.display().to_string();
        let agent = cluster.node_mut(1);
        // Without automatic ready forks everything that is left over was made by the test. Without an early copy of its
        // memory, the parent's first capture creates a base.
        let options = [
            "--ready-forks",
            "0",
            "--copy-early",
            "off",
            "--merge-memory",
            merge_memory,
            "--host-boot-file",
            &boot,
        ];
        agent.set_options(&[&options, more].concat());
        restart_with_failpoints(agent)?;
        cluster.wait_online(1)?;
        let create = ["vm", "create", "parent", "--image", "minimal", "--wait"];
        cluster.node(1).fp(&create)?.success()?;
        cluster.wait_pulses("parent", 3)?;

        let capture = ["snapshot", "create", "parent", "kept"];
        let mut request = None;
        for name in first {
            cluster.node(1).arm(name, KILL)?;
            match request {
                None => request = Some(Request::begin(&cluster, 1, &capture)),
                // The restarted agent repeats the capture by itself.
                Some(_) => cluster.node_mut(1).start()?,
            }
            wait_killed(&mut cluster, 1, name)?;
        }
        if request.is_some() {
            restart(&mut cluster)?;
        }
        let request = request.unwrap_or_else(|| Request::begin(&cluster, 1, &capture));
        request.answer()?.success()?;
        wait_on_disk(&cluster)?;
        let ground = Ground::of(&cluster, "parent", "@kept")?;
        let node = Self { cluster, ground };
        node.check(&Acknowledged::default())?;
        Ok(node)
    }

    /// Like [`Node::start`], but forks are copies of a fork server. `None` if the guests run under KVM.
    pub(super) fn with_fork_servers() -> anyhow::Result<Option<Self>> {
        let node = Self::start_with_options("off", &["--fork-servers", "4"], &[])?;
        let is_emulated = node.cluster.vm(1, "parent")?["emulated"]
            .as_bool()
            .context("the VM does not say how it runs")?;
        Ok(is_emulated.then_some(node))
    }

    /// Checks that everything is usable now, and that nothing is left after all test objects were deleted.
    pub(super) fn check(&self, acknowledged: &Acknowledged) -> anyhow::Result<()> {
        settled(&self.cluster)?;
        acknowledged.is_there(&self.cluster)?;
        usable(&self.cluster)?;
        self.ground.undo(&self.cluster)
    }

    /// Kills the agent at the failpoint `name` during a request, and restarts it. Returns the request's answer.
    pub(super) fn kill_at(&mut self, name: &str, args: &[&str]) -> anyhow::Result<Answer> {
        self.cluster.node(1).arm(name, KILL)?;
        let request = Request::begin(&self.cluster, 1, args);
        wait_killed(&mut self.cluster, 1, name)?;
        restart(&mut self.cluster)?;
        request.answer()
    }

    /// Like [`Node::kill_at`], but the request must succeed, and everything is checked afterwards.
    pub(super) fn survive_kill_at(&mut self, name: &str, args: &[&str]) -> anyhow::Result<()> {
        let acknowledged = Acknowledged::now(&self.cluster)?;
        self.kill_at(name, args)?
            .success()
            .with_context(|| format!("killed at {name}: fpagent {}", args.join(" ")))?;
        self.check(&acknowledged)
            .with_context(|| format!("killed at {name}"))
    }

    /// Ensures that the next capture reaches the failpoint `name`. A capture that finds the disk unchanged keeps its
    /// overlay for the next one, which then skips the steps that create it.
    pub(super) fn prepare_capture(&self, name: &str) -> anyhow::Result<()> {
        if name.starts_with("capture.overlay-") {
            self.cluster.wait_pulses("parent", 2)?;
            self.fp(&["snapshot", "create", "parent", "written"])?;
            self.ground.undo(&self.cluster)?;
        }
        Ok(())
    }

    /// Runs a command of `fpagent` that must succeed.
    pub(super) fn fp(&self, args: &[&str]) -> anyhow::Result<()> {
        self.cluster.node(1).fp(args)?.success()
    }

    /// Prepares one ready fork of the snapshot.
    pub(super) fn prepare_fork(&self) -> anyhow::Result<()> {
        self.fp(&["snapshot", "warm", "@kept", "-n", "1"])?;
        wait_for("one fork to be ready", TIMEOUT, || {
            let shown = self.cluster.node(1).json(&["snapshot", "show", "@kept"])?;
            Ok((shown["ready"] == 1).then_some(()))
        })
    }
}

/// Restarts an agent with the program that has failpoints.
pub(super) fn restart_with_failpoints(agent: &mut Agent) -> anyhow::Result<()> {
    agent.terminate()?;
    agent.set_program(with_failpoints());
    agent.start()?;
    agent.wait_answers()
}

/// Waits until the agent with this number was killed at the failpoint `name`.
pub(super) fn wait_killed(cluster: &mut Cluster, number: usize, name: &str) -> anyhow::Result<()> {
    let agent = cluster.node_mut(number);
    let what = format!("the agent to be killed at {name}");
    wait_for(&what, TIMEOUT, || Ok(agent.has_ended()?.then_some(())))?;
    anyhow::ensure!(
        agent.was_reached(),
        "the agent ended before it reached {name}:\n{}",
        agent.log_tail()
    );
    Ok(())
}

/// Starts the killed agent again, and checks that the parent runs on.
pub(super) fn restart(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    continues(cluster, "parent")
}

/// Waits until the snapshot `@kept` is written to disk.
fn wait_on_disk(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("the snapshot to be on disk", TIMEOUT, || {
        let shown = cluster.node(1).json(&["snapshot", "show", "@kept"])?;
        Ok((shown["safety"] != "memory").then_some(()))
    })
}
