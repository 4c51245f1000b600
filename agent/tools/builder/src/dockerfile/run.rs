//! The step `RUN`, with its mounts.

use client::failure::Failure;
use container::{
    digest,
    dockerfile::{Mount, MountKind, Run, Scope, Transfer, TransferSource},
};
use proto::v1::ExecStart;
use serde_json::json;

use super::secrets::Secrets;
use crate::{
    cluster::Cluster,
    copy::CopiedFiles,
    machine::{RunningVm, check, program, show, tool},
    steps::Steps,
};

/// The guest's part: deploy/guest/tiny/etc/container/mount.
const SCRIPT: &str = "/dev/.forkypig/mount";
/// The folder in the guest with caches and the files of bind mounts.
pub(super) const STORE: &str = "/.forkypig-mounts";

/// Returns the copies that give the bind mounts of `run` their files, in the order of these mounts.
pub(super) fn transfers(run: &Run) -> impl Iterator<Item = Transfer> {
    let numbered = run.mounts.iter().enumerate();
    numbered.filter_map(|(number, mount)| match &mount.kind {
        MountKind::Bind { from, source } => Some(Transfer {
            sources: vec![TransferSource::Path(source.clone())],
            destination: bound(number),
            from: from.clone(),
            ..Transfer::default()
        }),
        _ => None,
    })
}

fn bound(number: usize) -> String {
    format!("{STORE}/bind-{number}")
}

/// `files` are those of [`transfers`].
pub(super) async fn step(
    steps: &mut Steps<'_>,
    cluster: Cluster<'_>,
    run: &Run,
    scope: &Scope,
    files: Vec<CopiedFiles>,
    secrets: &Secrets,
) -> Result<(), Failure> {
    let user = &scope.config.user;
    let folder = scope.config.folder();
    let keys: Vec<_> = files.iter().map(CopiedFiles::key).collect();
    // As in Docker, the values of secrets do not count.
    let inputs = json!(["run", run, scope.variables(), user, folder, keys]);
    steps
        .step(inputs, async |machine| {
            execute(machine, cluster, run, scope, files, secrets).await
        })
        .await
}

/// Runs the command with its mounts, and leaves neither mounts nor secrets in the guest.
async fn execute(
    machine: &RunningVm<'_>,
    cluster: Cluster<'_>,
    run: &Run,
    scope: &Scope,
    files: Vec<CopiedFiles>,
    secrets: &Secrets,
) -> Result<(), Failure> {
    for files in files {
        files.deliver(machine, cluster).await?;
    }

    let mut start = program(&run.words, scope);
    let mut has_secret = false;
    for (number, one) in run.mounts.iter().enumerate() {
        has_secret |= mount(machine, number, one, secrets, &mut start).await?;
    }
    if run.is_offline {
        machine.run(tool(&[SCRIPT, "offline"])).await?;
    }

    machine.run(start).await?;

    if run.is_offline || !run.mounts.is_empty() {
        machine.run(tool(&[SCRIPT, "undo"])).await?;
    }
    if has_secret {
        eprintln!("    rebooting, to remove the secret from memory; running programs end");
        cluster.reboot(machine).await?;
    }
    Ok(())
}

/// Returns whether the guest has got a secret.
async fn mount(
    machine: &RunningVm<'_>,
    number: usize,
    mount: &Mount,
    secrets: &Secrets,
    start: &mut ExecStart,
) -> Result<bool, Failure> {
    let Mount {
        target,
        owner,
        mode,
        ..
    } = mount;
    let access = if mount.is_writable { "rw" } else { "ro" };

    let command = match &mount.kind {
        MountKind::Bind { .. } => tool(&[SCRIPT, "bind", &bound(number), target, access]),
        MountKind::Cache { id } => {
            let name = digest::of(json!([id, owner, mode]).to_string().as_bytes());
            let folder = format!("{STORE}/{name}");
            tool(&[SCRIPT, "cache", &folder, target, access, owner, mode])
        }
        MountKind::Tmpfs { size } => tool(&[SCRIPT, "tmpfs", target, size]),
        MountKind::Secret { id, env, required } => {
            let Some(secret) = secrets.get(id) else {
                if *required {
                    let hint = format!("give it with --secret id={id},src=FILE");
                    return Err(Failure::refused(
                        format!("the secret {id:?} is required"),
                        &hint,
                    ));
                }
                eprintln!("    without the secret {id:?}, which was not given");
                return Ok(false);
            };

            start.env.extend(
                env.iter()
                    .map(|name| [name.as_bytes(), b"=", secret].concat().into()),
            );
            if !target.is_empty() {
                write_secret(machine, mount, secret).await?;
            }
            return Ok(true);
        }
    };
    machine.run(command).await.map(|()| false)
}

/// Sends a secret to its file in the guest, without writing it to a disk of this host.
async fn write_secret(
    machine: &RunningVm<'_>,
    mount: &Mount,
    secret: &[u8],
) -> Result<(), Failure> {
    let write = tool(&[SCRIPT, "secret", &mount.target, &mount.owner, &mount.mode]);
    check(
        machine
            .exec_with(write, Some(secret), &mut show, &mut show)
            .await?,
    )
}
