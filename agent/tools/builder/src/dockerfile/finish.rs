//! Turns the last stage into the results of a build: an image to boot, and a snapshot to fork.

use std::time::{Duration, Instant};

use client::{
    failure::{Failure, FailureKind},
    progress::Progress,
};
use guest::container::{BUSYBOX, CONFIG, Config};
use prost::Message;
use proto::v1::{EgressPolicy, ExecStart, Image, Snapshot, SnapshotState, exec_end::How};
use serde_json::json;

use super::stage::Built;
use crate::{
    base::{self, is_built},
    cluster::{Cluster, PREFIX, cache_name, last_vm},
    machine::{RunningVm, check, program, show, tool},
    work::{about, refused},
};

/// Starts the entry point, unless it runs.
const START: &str = "/dev/.forkypig/start";
/// Makes each fork run `$0`.
const ADD_HOOK: &str =
    r#"mkdir -p /etc/forkypig/fork.d && ln -sf "$0" /etc/forkypig/fork.d/zz-entrypoint"#;
/// Pause between two runs of the command of `READY`.
const READY_PAUSE: Duration = Duration::from_secs(1);
/// Fails if the results would replace something that no build has made.
pub(crate) async fn check_name(cluster: Cluster<'_>, name: &str) -> Result<(), Failure> {
    let kind = if cluster
        .image(name)
        .await?
        .is_some_and(|image| !is_built(&image))
    {
        "image"
    } else if cluster.snapshot(name).await?.is_some_and(|snapshot| {
        snapshot.vm_name != last_vm(name) || !snapshot.image.starts_with(PREFIX)
    }) {
        "snapshot"
    } else {
        return Ok(());
    };
    let problem = format!("the {kind} {name:?} exists, and was not made by a build");
    Err(Failure::refused(problem, "choose another name with -t"))
}

/// Waits for other builds of `name`, and locks them out until the lease ends. Returns the snapshot of that name if it is
/// the result of `last_step` already.
pub(crate) async fn lock_result(
    cluster: Cluster<'_>,
    name: &str,
    last_step: &str,
) -> Result<Option<Snapshot>, Failure> {
    cluster.lock(&cache_name(&json!(last_vm(name)))).await?;
    check_name(cluster, name).await?;
    match cluster.snapshot(name).await? {
        Some(found)
            if found.parent == last_step
                && found.state() == SnapshotState::Ready
                && cluster.suits(&found).await? =>
        {
            Ok(Some(found))
        }
        _ => Ok(None),
    }
}

pub(super) async fn finish(
    cluster: Cluster<'_>,
    built: Built<'_>,
    name: &str,
    timeout: Duration,
) -> Result<(Snapshot, Image), Failure> {
    // The image gets the disk as it is before the entry point has run.
    let Built {
        scope, mut steps, ..
    } = built;
    let inputs = json!(["result", scope.config, scope.ready]);
    let storing = steps.step(inputs, async |machine| {
        store_config(machine, &scope.config).await
    });
    storing.await?;
    let cold = steps.end().await?;

    if let Some(snapshot) = lock_result(cluster, name, &cold).await?
        && let Some(image) = cluster.image(name).await?
    {
        return Ok((snapshot, image));
    }

    let machine = cluster.fork(&cold, last_vm(name)).await?;
    match &scope.ready {
        None => {
            machine
                .run(tool(&[BUSYBOX, "sh", "-c", ADD_HOOK, START]))
                .await?
        }
        Some(words) => wait_until_ready(cluster, &machine, program(words, &scope), timeout).await?,
    }

    let _progress = Progress::spinner(format!("saving {name}"));
    let warm = cluster.capture(&machine).await?;
    cluster.remove(machine).await?;

    check_name(cluster, name).await?;
    if let Some(old) = cluster.image(name).await? {
        let hint = "or choose another name with -t; no step has to run again";
        cluster
            .remove_image(old)
            .await
            .map_err(|failure| failure.and(hint))?;
    }
    // The image comes last, so that an interrupted build never leaves one beside the snapshot of another.
    let snapshot = cluster.name(&warm, name, None).await?;
    let image = cluster.commit(&cold, name).await?;
    base::remove_unused(cluster).await?;
    Ok((snapshot, image))
}

/// Starts the entry point as a last step, and returns its snapshot.
pub(super) async fn start(
    cluster: Cluster<'_>,
    built: Built<'_>,
    egress: Option<&EgressPolicy>,
    timeout: Duration,
) -> Result<String, Failure> {
    let Built {
        scope, mut steps, ..
    } = built;
    let ready = match &scope.ready {
        Some(words) => Some(program(words, &scope)),
        None if scope.config.program().is_empty() => None,
        // An entry point that ends at once then fails the build.
        None => Some(tool(&[BUSYBOX, "sleep", "1"])),
    };

    let inputs = json!([
        "start",
        scope.config,
        scope.ready,
        egress.map(Message::encode_to_vec)
    ]);
    let starting = steps.step(inputs, async |machine| {
        machine.set_egress(egress).await?;
        store_config(machine, &scope.config).await?;
        match ready {
            Some(ready) => wait_until_ready(cluster, machine, ready, timeout).await,
            None => Ok(()),
        }
    });
    starting.await?;
    steps.end().await
}

/// Stores the settings of the result, and deletes the files of mounts.
pub async fn store_config(machine: &RunningVm<'_>, config: &Config) -> Result<(), Failure> {
    const STORE_CONFIG: &str = r#"printf %s "$1" >"$0" && rm -rf "$2" && sync"#;

    let config = serde_json::to_string(config).map_err(refused)?;
    let words = [
        BUSYBOX,
        "sh",
        "-c",
        STORE_CONFIG,
        CONFIG,
        &config,
        super::run::STORE,
    ];
    machine.run(tool(&words)).await
}

/// Runs the entry point until `ready` succeeds. Shows the console if it does not.
pub async fn wait_until_ready(
    cluster: Cluster<'_>,
    machine: &RunningVm<'_>,
    ready: ExecStart,
    timeout: Duration,
) -> Result<(), Failure> {
    eprintln!("==> starting the entry point, and waiting until it is ready");
    let Err(failure) = warm_up(machine, ready, timeout).await else {
        return Ok(());
    };

    eprintln!("==> the end of the console:");
    if let Err(unread) = machine.show_console().await {
        eprintln!("{}", unread.line());
    }

    // The guest agent ends with the entry point, and then another one ends the VM.
    if failure.kind != FailureKind::TimedOut && cluster.ends(machine).await {
        return Err(Failure::refused(
            "the VM has ended before READY succeeded",
            "with READY, the entry point must keep running",
        ));
    }
    Err(about("READY", &failure))
}

/// Starts the entry point, and repeats `ready` until it succeeds.
async fn warm_up(
    machine: &RunningVm<'_>,
    ready: ExecStart,
    timeout: Duration,
) -> Result<(), Failure> {
    machine.run(tool(&[START])).await?;
    repeat_until_success(machine, ready, timeout).await
}

/// Failures are expected at first, so only the output of the last one is shown.
pub async fn repeat_until_success(
    machine: &RunningVm<'_>,
    mut ready: ExecStart,
    timeout: Duration,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let mut last_output = Vec::new();
    while let Some(left) = timeout.checked_sub(begun.elapsed()) {
        ready.timeout_ms = units::millis(left).max(1);
        match machine.exec_quietly(ready.clone()).await? {
            (how @ (How::Code(0) | How::NotStarted(_)), _) => return check(how),
            (How::TimedOut(_), output) if output.is_empty() => {}
            (_, output) => last_output = output,
        }
        tokio::time::sleep(READY_PAUSE).await;
    }

    show(&last_output)?;
    let problem = format!("the command did not succeed within {} s", timeout.as_secs());
    Err(Failure::new(
        FailureKind::TimedOut,
        problem,
        "--ready-timeout gives it more time",
    ))
}
