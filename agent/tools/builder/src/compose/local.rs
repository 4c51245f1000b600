//! Finds images in the user's own Docker.

use std::process::Stdio;

use client::failure::Failure;
use container::image::{Location, Pull};
use tokio::process::Command;

use crate::{
    import::Container,
    work::{Work, refused},
};

/// When an image comes from its registry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PullPolicy {
    Never,
    Missing,
    Always,
}

/// The platform of all guests.
const PLATFORM: &str = "linux/amd64";

/// Takes an image from the user's Docker if that has it, as Compose does. Docker cannot tell whether it has built an image or
/// pulled it: its containerd store gives a digest to both.
pub(super) async fn find(
    name: &str,
    policy: PullPolicy,
    pull: &Pull,
) -> Result<Container, Failure> {
    let format = "{{.Os}}/{{.Architecture}}";
    let platform = docker(&["inspect", "--format", format, name], Stdio::piped()).await;
    let platform = platform.as_deref().map(str::trim).ok();
    if policy == PullPolicy::Never {
        return if platform == Some(PLATFORM) {
            save(name, pull).await
        } else {
            Err(missing())
        };
    }

    if platform.is_none() {
        warn_unless_missing(name).await;
    }
    if let Some(other) = platform.filter(|platform| *platform != PLATFORM) {
        eprintln!(
            "warning: your Docker has {name} for {other}, so the image for {PLATFORM} comes from its registry"
        );
    }

    // A digest names the same content in both places, and the registry's layers may be in the cluster already.
    let is_local = platform == Some(PLATFORM);
    if !is_local || name.contains('@') || pull.refreshes {
        let found = Container::find(&Location::Registry(name.to_owned()), pull.clone()).await;
        if found.is_ok() || !is_local {
            return found;
        }
    }
    save(name, pull).await
}

/// The error for an image that may not be pulled.
pub(super) fn missing() -> Failure {
    Failure::refused(
        format!("its pull_policy is never, and your Docker does not have it for {PLATFORM}"),
        "build or pull it with Docker first, or remove the pull_policy",
    )
}

async fn save(name: &str, pull: &Pull) -> Result<Container, Failure> {
    eprintln!("    taking {name} from your Docker");
    let work = Work::new()?;
    let (file, archive) = work.scratch().create()?;
    docker(&["save", name], file.into()).await?;
    Container::find_in(work, Location::Saved(archive, None), pull.clone()).await
}

/// `inspect` fails alike for a missing image and for a Docker that does not answer, but `ls` only for the latter.
async fn warn_unless_missing(name: &str) {
    let mut listing = Command::new("docker");
    listing
        .args(["image", "ls", "--quiet", name])
        .kill_on_drop(true);
    if listing
        .output()
        .await
        .is_ok_and(|listed| !listed.status.success())
    {
        eprintln!("warning: your Docker does not answer, so {name} comes from its registry");
    }
}

async fn docker(words: &[&str], output: Stdio) -> Result<String, Failure> {
    let mut command = Command::new("docker");
    command.arg("image").args(words).kill_on_drop(true);
    command
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(Stdio::piped());
    let child = command.spawn().map_err(refused)?;

    let output = child.wait_with_output().await.map_err(refused)?;
    if !output.status.success() {
        let problem = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::refused(problem.trim(), ""));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
