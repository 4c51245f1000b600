//! The checks of `fpagent doctor` that run programs on this computer. `--boot` boots, forks and deletes a small guest, and
//! `--qemu PROGRAM` examines another QEMU.
//!
//! Each step of `--boot` runs a command of this program, as a user would. If no agent answers, the
//! test starts one with a data directory of its own.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use builder::tiny::Tiny;
use cli::{
    args::DoctorArgs,
    commands::doctor::{host, other_qemu, report},
    context::Context,
    destination::Destination,
    signals::Ending,
};
use client::{
    failure::Failure,
    progress::Progress,
    reach::{Address, Reach},
};
use proto::v1::{HostCheck, HostCheckResult};
use qemu::program::Qemu;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

use crate::subprocess::Fpagent;

/// Time limit for a running agent to answer. After that, the test starts its own agent.
const IS_THERE: Duration = Duration::from_secs(5);
/// Socket of the test's own agent, in its directory.
const SOCKET: &str = "agent.sock";
/// Time limit for the test's own agent to answer, and to stop.
const TIMEOUT: Duration = Duration::from_secs(30);
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) async fn run(context: &Context, args: DoctorArgs) -> Result<(), Failure> {
    let checks = match args.qemu_program() {
        Some(qemu) => with_program(&context.reach()?, qemu).await?,
        None => with_boot(context, &args.guest).await?,
    };
    report(context, &checks)
}

/// Examines a program here, as the caller: an agent must not run what a client names.
async fn with_program(reach: &Reach, qemu: &str) -> Result<Vec<HostCheck>, Failure> {
    let hint = "give the path of a qemu-system-x86_64, or a version such as 11.0";
    let program = Qemu::new(qemu)
        .program()
        .map_err(|problem| Failure::refused(problem.to_string(), hint))?;
    let machines = program.machines.iter().cloned().collect();
    other_qemu(reach, program.version.clone(), machines).await
}

async fn with_boot(context: &Context, guest: &Path) -> Result<Vec<HostCheck>, Failure> {
    let guest = Tiny::read(guest)?;
    let _progress = Progress::spinner("booting and forking a small guest");
    // From here on, a signal only ends the steps. Their VMs and the test's own agent must still be removed.
    let mut ending = Ending::new()?;

    match host(&context.reach_for(IS_THERE)?).await {
        Ok(mut checks) => {
            checks.extend(try_out(&guest, &Fpagent::of(context, STEP_TIMEOUT)?, &mut ending).await);
            return Ok(checks);
        }
        // A test on this computer would say nothing about the cluster of a login.
        Err(failure) if matches!(context.destination()?, Destination::Gateway { .. }) => {
            return Err(failure);
        }
        Err(_) => {}
    }

    let node = OwnNode::start().await?;
    let checked = async {
        let own = [Address::Unix(node.folder.join(SOCKET))];
        let mut checks = host(&Reach::for_user(&own, None, TIMEOUT)?).await?;
        checks.extend(try_out(&guest, &node.fpagent, &mut ending).await);
        Ok(checks)
    };
    let checked = checked.await;
    node.end().await;
    checked
}

/// Runs the steps until one fails or a signal arrives, and deletes what they created.
async fn try_out(guest: &Tiny, fpagent: &Fpagent, ending: &mut Ending) -> Vec<HostCheck> {
    let name = format!("doctor-{}", std::process::id());
    let fork = format!("{name}-fork");

    let import = guest.import_command(&name);
    let import = Vec::from_iter(import.iter().map(String::as_str));
    let create = [
        "vm", "create", &name, "--image", &name, "--memory", "256M", "--wait",
    ];
    let steps: [(&str, &[&str]); 5] = [
        ("boot: import", &import),
        ("boot: start", &create),
        ("boot: exec", &["exec", &name, "--", "true"]),
        ("boot: fork", &["fork", &name, "--name", &fork]),
        ("boot: exec in fork", &["exec", &fork, "--", "true"]),
    ];

    let mut checks = Vec::new();
    for (what, words) in steps {
        let check = tokio::select! {
            biased;
            _ = ending.next() => finding(what, HostCheckResult::Failed, "interrupted".to_owned(), "run it again"),
            check = step(fpagent, what, words) => check,
        };
        let has_failed = check.result() == HostCheckResult::Failed;
        checks.push(check);
        if has_failed {
            break;
        }
    }

    // If a step failed, its VM may not exist. Ignore that.
    for vm in [&fork, &name] {
        let _missing = fpagent.call(&["vm", "rm", "--force", vm]).await;
    }
    checks.push(step(fpagent, "boot: remove", &["image", "rm", &name]).await);
    checks
}

/// Runs a command as one check: whether it succeeded, and how long it took.
async fn step(fpagent: &Fpagent, name: &str, words: &[&str]) -> HostCheck {
    let begun = Instant::now();
    match fpagent.call(words).await {
        Ok(()) => {
            let took = format!("{:.3} s", begun.elapsed().as_secs_f64());
            finding(name, HostCheckResult::Ok, took, "")
        }
        Err(problem) => finding(
            name,
            HostCheckResult::Failed,
            problem.to_string(),
            "see the agent's log; `fpagent doctor` names what the host lacks",
        ),
    }
}

fn finding(name: &str, result: HostCheckResult, found: String, hint: &str) -> HostCheck {
    HostCheck {
        name: name.to_owned(),
        result: result.into(),
        found,
        hint: hint.to_owned(),
        objects: Vec::new(),
    }
}

/// Deletes the directory of an [`OwnNode`] that did not start, and returns the failure to report.
fn abandon(folder: &Path, problem: &str) -> Failure {
    drop(fs::remove_dir_all(folder));
    Failure::refused(
        format!("no agent answers, and none could be started for the test: {problem}"),
        "run it as root, or start the agent first",
    )
}

/// A cluster with one node, only for the test.
struct OwnNode {
    folder: PathBuf,
    agent: Child,
    fpagent: Fpagent,
}

impl OwnNode {
    async fn start() -> Result<Self, Failure> {
        // On a disk, as for a real node, and with mode 0711: guests run as other users and must
        // pass through.
        let folder = PathBuf::from(format!("/var/tmp/fpagent-doctor-{}", std::process::id()));
        fs::create_dir(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o711))?;
        let data = folder.join("node").display().to_string();
        let socket = folder.join(SOCKET).display().to_string();
        let fpagent = Fpagent {
            destination: ["--addr".to_owned(), format!("unix://{socket}")],
            certs: None,
            timeout: STEP_TIMEOUT,
        };

        let port = std::net::TcpListener::bind("127.0.0.1:0")?
            .local_addr()?
            .port();
        let listen = format!("127.0.0.1:{port}");
        let init = [
            "init",
            "--data-dir",
            &data,
            "--name",
            "doctor",
            "--listen",
            &listen,
        ];
        fpagent
            .call(&init)
            .await
            .map_err(|error| abandon(&folder, &error.to_string()))?;

        let log = fs::File::create(folder.join("agent.log"))?;
        let agent = fpagent
            .command(&["run", "--data-dir", &data, "--socket", &socket])?
            .stdout(Stdio::null())
            .stderr(log)
            // Ctrl-C must only reach this command, which then shuts the agent down.
            .process_group(0)
            .spawn()?;

        let node = Self {
            folder,
            agent,
            fpagent,
        };
        node.wait_until_ready().await
    }

    /// Waits for the agent's first answer. Ends the node if there is none.
    async fn wait_until_ready(mut self) -> Result<Self, Failure> {
        let log = self.folder.join("agent.log");
        let Err(last_line) = self.fpagent.wait_for_agent(&mut self.agent, &log).await else {
            return Ok(self);
        };

        let folder = self.folder.clone();
        self.end().await;
        Err(abandon(&folder, &last_line))
    }

    /// Stops the agent and deletes its directory.
    async fn end(mut self) {
        let pid = self.agent.id().and_then(|id| Pid::from_raw(id as i32));
        if let Some(pid) = pid {
            // The agent may have ended already.
            let _gone = kill_process(pid, Signal::TERM);
            if tokio::time::timeout(TIMEOUT, self.agent.wait())
                .await
                .is_err()
            {
                drop(self.agent.kill().await);
            }
        }
        if let Err(error) = fs::remove_dir_all(&self.folder) {
            eprintln!("cannot delete {}: {error}", self.folder.display());
        }
    }
}
