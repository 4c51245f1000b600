//! Turns the last stage into the results of a build: an image to boot, and a snapshot to fork.

use std::time::{Duration, Instant, SystemTime};

use client::failure::{Failure, FailureKind};
use guest::container::{BUSYBOX, CONFIG};
use proto::v1::{ExecStart, Image, Reason, Snapshot, exec_end::How};

use super::{
    cluster::{Cluster, MARK, PREFIX},
    stage::Built,
};
use crate::{
    commands::{
        container::{about, refused},
        machine::{RunningVm, check, program, show, tool},
    },
    progress::Progress,
    views::image::ImageView,
};

/// Starts the entry point, unless it runs.
const START: &str = "/dev/.forkypig/start";
/// Makes each fork run `$0`.
const ADD_HOOK: &str =
    r#"mkdir -p /etc/forkypig/fork.d && ln -sf "$0" /etc/forkypig/fork.d/zz-entrypoint"#;
/// Pause between two runs of the command of `READY`.
const READY_PAUSE: Duration = Duration::from_secs(1);
/// A younger base image is not deleted, because another build may be about to boot it.
const YOUNG: Duration = Duration::from_secs(3600);

/// Fails if the results would replace something that no build has made.
pub(super) async fn check_name(cluster: Cluster<'_>, name: &str) -> Result<(), Failure> {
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

/// The name of the VM whose snapshot is the result. Forks are named after it.
fn last_vm(name: &str) -> String {
    format!("{name:.50}-built")
}

fn is_built(image: &Image) -> bool {
    image.cmdline.split(' ').any(|word| word == MARK)
}

pub(super) async fn finish(
    cluster: Cluster<'_>,
    built: Built<'_>,
    name: &str,
    timeout: Duration,
) -> Result<(Snapshot, ImageView), Failure> {
    let Built { scope, steps } = built;
    let machine = cluster.fork(&steps.end().await?, last_vm(name)).await?;
    let config = serde_json::to_string(&scope.config).map_err(refused)?;
    machine
        .run(tool(&[
            BUSYBOX,
            "sh",
            "-c",
            r#"printf %s "$1" >"$0" && rm -rf "$2" && sync"#,
            CONFIG,
            &config,
            super::run::STORE,
        ]))
        .await?;
    // The image gets the disk as it is before the entry point has run.
    let cold = cluster.capture(&machine).await?;
    match &scope.ready {
        None => {
            machine
                .run(tool(&[BUSYBOX, "sh", "-c", ADD_HOOK, START]))
                .await?
        }
        Some(words) => {
            eprintln!("==> waiting until READY succeeds");
            if let Err(failure) = warm_up(&machine, program(words, &scope), timeout).await {
                eprintln!("==> the end of the console:");
                if let Err(unread) = machine.show_console().await {
                    eprintln!("{}", unread.line());
                }
                // The guest agent ends with the entry point, and then another one ends the VM.
                let is_late = failure.kind == FailureKind::TimedOut;
                return Err(match !is_late && cluster.ends(&machine).await {
                    true => Failure::refused(
                        "the VM has ended before READY succeeded",
                        "with READY, the entry point must keep running",
                    ),
                    false => about("READY", &failure),
                });
            }
        }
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
    let image = cluster.commit(&cold, name).await?;
    let snapshot = cluster.name(&warm, name, None).await?;
    remove_unused_bases(cluster).await?;
    Ok((snapshot, image.into()))
}

/// Starts the entry point, and repeats `ready` until it succeeds.
async fn warm_up(
    machine: &RunningVm<'_>,
    mut ready: ExecStart,
    timeout: Duration,
) -> Result<(), Failure> {
    machine.run(tool(&[START])).await?;
    let begun = Instant::now();
    while let Some(left) = timeout.checked_sub(begun.elapsed()) {
        ready.timeout_ms = units::millis(left).max(1);
        if let how @ (How::Code(0) | How::NotStarted(_)) =
            machine.exec(ready.clone(), None, &mut show).await?
        {
            return check(how);
        }
        tokio::time::sleep(READY_PAUSE).await;
    }
    let problem = format!("the command did not succeed within {} s", timeout.as_secs());
    Err(Failure::new(
        FailureKind::TimedOut,
        problem,
        "--ready-timeout gives it more time",
    ))
}

/// Deletes the images of `FROM` whose snapshots have expired. The cluster refuses to delete the others.
async fn remove_unused_bases(cluster: Cluster<'_>) -> Result<(), Failure> {
    for image in cluster.images().await? {
        let created = image
            .created_at
            .and_then(|time| SystemTime::try_from(time).ok());
        let is_old = created.is_some_and(|time| time.elapsed().is_ok_and(|age| age > YOUNG));
        if is_old
            && is_built(&image)
            && image.name.starts_with(PREFIX)
            && let Err(failure) = cluster.remove_image(image).await
            && failure.reason != Reason::InUse
        {
            return Err(failure);
        }
    }
    Ok(())
}
