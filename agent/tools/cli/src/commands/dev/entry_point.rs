//! Starts the entry point of a machine, or the services of its Compose project.

use std::time::Duration;

use apply::mirror::Mirror;
use builder::{
    cluster::Cluster,
    compose, dockerfile,
    machine::{RunningVm, tool},
};
use client::failure::Failure;
use guest::{
    container::{BUSYBOX, EntryPoint},
    steps::LABEL,
};
use proto::v1::ExecStart;

use super::notes::Notes;

/// Both get busybox and [`EntryPoint::FILE`]. The first also gets the signal.
const RESTART: &str =
    r#""$0" rm -f "$1"; kill -"$2" 1; until [ -e "$1" ]; do "$0" sleep 0.05; done"#;
const WAIT_UNTIL_ENDED: &str = r#"until "$0" grep -qs Ended "$1"; do "$0" sleep 1; done"#;

/// Returns when the servers are ready.
pub(super) async fn start(
    cluster: Cluster<'_>,
    machine: &RunningVm<'_>,
    notes: &Notes,
    timeout: Duration,
) -> Result<(), Failure> {
    if notes.is_compose() {
        compose::start(machine, timeout).await
    } else if notes.has_entry_point || notes.ready.is_some() {
        dockerfile::wait_until_ready(cluster, machine, ready_check(notes), timeout).await
    } else {
        Ok(())
    }
}

/// Ends the servers in order, and starts them again.
pub(super) async fn restart(
    cluster: Cluster<'_>,
    machine: &RunningVm<'_>,
    notes: &Notes,
    timeout: Duration,
) -> Result<(), Failure> {
    if notes.is_compose() {
        machine
            .run(step(compose::function(&["stop_services"]), "(restart)"))
            .await?;
        return compose::start(machine, timeout).await;
    }
    if !notes.has_entry_point {
        return Err(Failure::refused(
            "the Dockerfile has neither ENTRYPOINT nor CMD",
            "",
        ));
    }

    eprintln!("==> restarting the entry point");
    if notes.is_supervised {
        let signal = EntryPoint::RESTART.to_string();
        let start = tool(&[
            BUSYBOX,
            "sh",
            "-c",
            RESTART,
            BUSYBOX,
            EntryPoint::FILE,
            &signal,
        ]);
        machine.run(step(start, "(restart)")).await?;
    } else {
        cluster.reboot(machine).await?;
    }
    let ready = dockerfile::repeat_until_success(machine, step(ready_check(notes), ""), timeout);
    unless_ended(machine, ready).await
}

/// Waits for `work`, but fails as soon as the entry point has ended.
pub(super) async fn unless_ended(
    machine: &RunningVm<'_>,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let waiting = tool(&[
        BUSYBOX,
        "sh",
        "-c",
        WAIT_UNTIL_ENDED,
        BUSYBOX,
        EntryPoint::FILE,
    ]);
    tokio::select! {
        biased;
        done = work => done,
        Ok(()) = machine.run(step(waiting, "")) => {
            machine.show_console().await?;
            Err(Failure::refused("the entry point has ended before it was ready", "its output is above"))
        }
    }
}

/// `None` unless the entry point had ended at the last look.
pub(super) fn describe_end(mirror: &Mirror<'_>) -> Option<String> {
    let code = mirror.entry_point_exit()?;
    Some(if mirror.has_sent_changes {
        format!(
            "the entry point had ended with exit code {code}, and starts again with your changes"
        )
    } else {
        format!(
            "the entry point has ended with exit code {code}: `fpagent logs .` shows its output, and `fpagent dev --restart` starts it again"
        )
    })
}

fn ready_check(notes: &Notes) -> ExecStart {
    let Some((words, variables)) = &notes.ready else {
        return tool(&[BUSYBOX, "true"]);
    };
    ExecStart {
        argv: words.iter().cloned().map(Into::into).collect(),
        env: variables.iter().cloned().map(Into::into).collect(),
        user: notes.user.clone(),
        ..ExecStart::default()
    }
}

/// Gives a program its line in the machine's history. With an empty label, it has none.
fn step(mut start: ExecStart, label: &str) -> ExecStart {
    start.env.push(format!("{LABEL}={label}").into());
    start
}
