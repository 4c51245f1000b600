//! `fpagent dev --stack`: the machine of one test. The fixtures of the packages start this, so that they need no logic of their own.
//!
//! The VM lives until this command's standard input has a line, or ends. If the test's runner is killed, the pipe closes. If this command is
//! killed too, its lease ends.

use std::{
    collections::BTreeMap,
    num::NonZeroU16,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use apply::mirror;
use builder::cluster::{Cluster, PREFIX};
use client::{ask, change, failure::Failure};
use proto::v1::{ForkRequest, GetSnapshotRequest, Reason, set_serving_request::Change};
use serde::Serialize;
use tokio::task::LocalSet;
use ulid::Ulid;

use super::{
    cold,
    notes::Notes,
    ports,
    session::{Dev, Renewal},
    warm::{self, Purpose, STACK_TTL, Start},
};
use crate::{
    commands::{build::with_cluster, worktree_vm::set_lifetime},
    terminal,
};

/// How long the machine of a failed test is kept.
const KEPT_FOR: Duration = Duration::from_secs(3600);
/// Many tests may fail at once, so their machines soon free their memory.
const SLEEP_AFTER: Duration = Duration::from_secs(60);

/// The line that tells a fixture about its machine.
#[derive(Serialize)]
struct Stack<'a> {
    vm: &'a str,
    snapshot: &'a str,
    /// The address of the first port.
    url: Option<String>,
    /// The same as the guest sees it, for a browser that uses the proxy.
    base_url: Option<String>,
    proxy: String,
    /// The local port of each port of the guest.
    ports: BTreeMap<NonZeroU16, u16>,
    /// The options of `exec` that run a program where `fpagent dev` would.
    cwd: Option<PathBuf>,
    service: Option<String>,
    user: Option<String>,
    /// What to tell the user if the machine is kept.
    advice: String,
}

pub(super) async fn run(dev: &Dev<'_>, snapshot: Option<String>) -> Result<(), Failure> {
    let mut input = terminal::input();
    let serving = with_cluster(dev.context, async |cluster| {
        let (snapshot, vm) = tokio::select! {
            started = start(dev, cluster, snapshot) => started?,
            None = input.recv() => return Ok(()),
        };

        // The connections end before the machine, so that its deletion causes no errors in them.
        let verdict = LocalSet::new()
            .run_until(async {
                announce(dev, &vm, &snapshot).await?;
                Ok::<_, Failure>(input.recv().await.transpose()?)
            })
            .await?;
        if verdict.is_some_and(|line| line.starts_with(b"keep")) {
            set_lifetime(cluster.reach, &vm, KEPT_FOR).await?;
            let change = Some(Change::SleepAfterMs(units::millis(SLEEP_AFTER)));
            change!(
                cluster.reach,
                gateway.set_serving,
                SetServingRequest {
                    vm: vm,
                    change: change
                }
            )?;
        }
        Ok(())
    });
    serving.await
}

/// Returns the snapshot, and the name of its new fork.
async fn start(
    dev: &Dev<'_>,
    cluster: Cluster<'_>,
    earlier: Option<String>,
) -> Result<(String, String), Failure> {
    if let Some(snapshot) = earlier {
        match fork(dev, cluster, &snapshot).await {
            // A fixture passes an id. A name comes from a user, who wants no other snapshot.
            Err(failure)
                if failure.reason == Reason::NotFound && Ulid::from_string(&snapshot).is_ok() =>
            {
                eprintln!(
                    "==> the snapshot of the earlier tests has expired, so this one gets the worktree's present files"
                );
            }
            forked => return Ok((snapshot, forked?)),
        }
    }

    let mut files = dev.worktree.list().await?;
    let cold = cold::find_or_build(dev, &mut files, Renewal::IfOutdated).await?;
    let start = Start {
        cold: &cold.snapshot,
        files: &files,
        purpose: Purpose::Tests,
        egress: None,
        data: None,
    };
    let snapshot = start.find_or_make(dev, Renewal::IfOutdated).await?;
    let vm = fork(dev, cluster, &snapshot).await?;
    Ok((snapshot, vm))
}

async fn fork(dev: &Dev<'_>, cluster: Cluster<'_>, snapshot: &str) -> Result<String, Failure> {
    let request = ForkRequest {
        name: format!("test-{}", Ulid::generate().to_string()[16..].to_lowercase()),
        keep: Some(cluster.lease.keeps()),
        labels: [("stack".to_owned(), dev.identity.vm.clone())].into(),
        ..ForkRequest::default()
    };
    let (child, renewed) = tokio::join!(
        warm::fork(dev.context, snapshot, request),
        renew(cluster, snapshot)
    );
    match renewed {
        // The fork reports that, unless it was in time.
        Err(failure) if failure.reason == Reason::NotFound => {}
        renewed => renewed?,
    }
    Ok(child?.name)
}

/// Renews only a snapshot in the cache of builds, and never shortens its lifetime.
async fn renew(cluster: Cluster<'_>, snapshot: &str) -> Result<(), Failure> {
    let found = ask!(
        cluster.reach,
        snapshots.get_snapshot,
        GetSnapshotRequest {
            snapshot: snapshot.to_owned()
        }
    )?;
    let end = found
        .expires_at
        .and_then(|end| SystemTime::try_from(end).ok());
    if found.name.starts_with(PREFIX) && end.is_some_and(|end| end < SystemTime::now() + STACK_TTL)
    {
        cluster.keep(&found.id, Some(STACK_TTL)).await?;
    }
    Ok(())
}

async fn announce(dev: &Dev<'_>, vm: &str, snapshot: &str) -> Result<(), Failure> {
    let link = dev.link(vm)?;
    let reach = &link.reach;
    let project = dev.project()?;
    let ports = ports::forward(reach, vm, &project.settings.ports)?;
    let first = ports.first();

    let notes = Notes::parse(&mirror::notes(&link, &dev.worktree).await?)?;
    let program = notes.program(&project, vm, "".as_ref(), Vec::new());

    let mut advice =
        format!("The machine {vm} is kept for an hour:\n  fpagent logs {vm}\n  fpagent ssh {vm}\n");
    advice.extend(first.map(|(port, _)| format!("  fpagent forward {vm} {port}\n")));
    let stack = Stack {
        vm,
        snapshot,
        url: first.map(|(_, local)| format!("http://127.0.0.1:{local}")),
        base_url: first.map(|(port, _)| format!("http://localhost:{port}")),
        proxy: format!("socks5://127.0.0.1:{}", ports::proxy(reach, vm)?),
        ports: ports.iter().copied().collect(),
        cwd: program.cwd,
        service: program.service,
        user: program.user,
        advice,
    };
    dev.context
        .say(serde_json::to_string(&stack).map_err(std::io::Error::from)?)
}
