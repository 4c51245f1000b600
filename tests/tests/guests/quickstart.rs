//! `fpagent quickstart` on a host without an agent, with the files of a release.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::PathBuf,
    process::Command,
};

use harness::{
    cluster::TIMEOUT,
    fpagent::{self, Answer},
    image::Image,
    network::Namespace,
    processes::{of_folder, signal},
    wait_for,
};
use rustix::process::Signal;
use tempfile::TempDir;

/// A folder with the program as the archive of a release has it. Dropping it kills what runs there.
struct Host {
    folder: TempDir,
}

impl Host {
    fn new() -> anyhow::Result<Self> {
        // The default ports are free there.
        Namespace::new()?.enter()?;
        let folder = tempfile::tempdir_in("/var/tmp")?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o711))?;
        let host = Self { folder };

        fs::create_dir_all(host.path("usr/bin"))?;
        fs::create_dir_all(host.path("usr/share/fpagent"))?;
        let program = host.path("usr/bin/fpagent");
        if fs::hard_link(fpagent::binary(), &program).is_err() {
            fs::copy(fpagent::binary(), &program)?;
        }
        Ok(host)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn fp(&self, words: &str) -> anyhow::Result<Answer> {
        let address = format!("unix://{}", self.path("agent.sock").display());
        let output = Command::new(self.path("usr/bin/fpagent"))
            .args(words.split(' '))
            .env("FPAGENT_ADDR", address)
            .env("FPAGENT_DATA_DIR", self.path("data"))
            .env_remove("FPAGENT_GUEST")
            .env_remove("FPAGENT_GUEST_PROGRAM")
            .output()?;
        Ok(output.into())
    }

    /// Returns the commands that `quickstart` has printed, each with its first two words.
    fn quickstart(&self) -> anyhow::Result<(Vec<String>, u32)> {
        let answer = self.fp("quickstart")?;
        answer.success()?;

        let commands = answer.out.lines();
        let commands = commands.filter_map(|line| line.strip_prefix("$ fpagent "));
        let steps = commands.map(|command| Vec::from_iter(command.split(' ').take(2)).join(" "));
        let pid = answer.out.split("`kill ").nth(1).unwrap_or_default();
        let pid = pid.split('`').next().unwrap_or_default().parse()?;
        Ok((steps.collect(), pid))
    }

    fn stop_agent(&self, pid: u32) -> anyhow::Result<()> {
        signal(pid, Signal::TERM)?;
        wait_for("the agent to end", TIMEOUT, || {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            Ok(line.is_empty().then_some(()))
        })
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        for process in of_folder(self.folder.path()).unwrap_or_default() {
            drop(signal(process, Signal::KILL));
        }
    }
}

#[test]
fn one_command_leads_to_forks_and_can_be_repeated() -> anyhow::Result<()> {
    let host = Host::new()?;
    host.fp("quickstart")?
        .refused(&["no guest to boot", "this version's archive"])?;
    assert!(!host.path("data").exists());

    symlink(Image::Tiny.folder(), host.path("usr/share/fpagent/tiny"))?;
    let (steps, agent) = host.quickstart()?;
    let all_steps = [
        "init --data-dir",
        "run --data-dir",
        "vm create",
        "fork parent",
        "tree",
    ];
    assert_eq!(steps, all_steps);
    assert_eq!(host.fp("exec parent-3 -- hostname")?.out, "parent-3\n");
    assert!(host.fp("open")?.out.starts_with("http://127.0.0.1:7480/"));

    let doctor = host.fp("doctor")?.out;
    assert!(doctor.contains("fpguest is missing"), "{doctor}");

    host.fp("vm pause parent")?.success()?;
    host.stop_agent(agent)?;
    let (steps, agent) = host.quickstart()?;
    assert_eq!(steps[0], "run --data-dir");
    assert_eq!(steps[1..], ["vm resume", "fork parent", "tree"]);

    let all = "parent parent-1 parent-2 parent-3 parent-4 parent-5 parent-6";
    host.fp(&format!("vm rm --force {all}"))?.success()?;
    host.stop_agent(agent)
}
