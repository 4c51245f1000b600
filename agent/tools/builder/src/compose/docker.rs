//! The machine with Docker, from which the builds of all Compose projects start.

use client::failure::Failure;
use container::image::{Location, Pull};
use guest::container::BUSYBOX;
use proto::v1::ExecStart;
use serde_json::json;

use crate::{
    base,
    cluster::Cluster,
    import::{Container, sha256},
    machine::tool,
    steps::{CacheOptions, Steps, VmOptions},
    tiny::Tiny,
    work::about,
};

/// The guest's part. Clients reach the services through it, so its functions are an interface.
pub const SCRIPT: &str = "/usr/local/bin/fpservice";
pub(super) const SCRIPT_TEXT: &str = include_str!("fpservice.sh");

const BASE: &str = "debian:13";
const INSTALL: &str = "command -v dockerd >/dev/null || {
    apt-get update -qq -o APT::Update::Error-Mode=any &&
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        ca-certificates docker-buildx docker-cli docker-compose docker.io &&
    apt-get clean
} && sync";

/// Describes a function of the script, which runs in the project's folder.
pub(super) fn script(words: &[&str]) -> ExecStart {
    ExecStart {
        cwd: Default::default(),
        ..tool(&[&[SCRIPT], words].concat())
    }
}

/// Returns the steps up to a running Docker.
pub(super) async fn start<'a>(
    cluster: Cluster<'a>,
    pull: &Pull,
    tiny: &Tiny,
    vm: &VmOptions,
    cache: CacheOptions,
) -> Result<Steps<'a>, Failure> {
    const WRITE_AND_START: &str = r#"printf %s "$1" >"$0" && chmod 755 "$0" && "$0" start_docker"#;

    let image = image(cluster, pull, tiny, vm).await;
    let image = image.map_err(|failure| about(BASE, &failure))?;
    let setup = tool(&[BUSYBOX, "sh", "-c", WRITE_AND_START, SCRIPT, SCRIPT_TEXT]);
    Steps::boot_and_run(cluster, cache, vm, &image, Some(setup)).await
}

/// Returns the image with Docker. As a step, the installation would be repeated for each size of VM.
async fn image(
    cluster: Cluster<'_>,
    pull: &Pull,
    tiny: &Tiny,
    vm: &VmOptions,
) -> Result<String, Failure> {
    let debian = Container::find(&Location::Registry(BASE.to_owned()), pull.clone()).await?;
    let plain = base::import(cluster, &debian, tiny, vm.free_bytes).await?;

    let inputs = json!([
        INSTALL,
        debian.image.id,
        sha256(&tiny.initrd)?,
        tiny.cmdline,
        vm.free_bytes
    ]);
    base::cached(cluster, &inputs, async |name| {
        eprintln!("    installing Docker; later builds reuse it");
        let machine = cluster.boot(vm.request(&plain)).await?;
        let installed = machine.run(tool(&["sh", "-c", INSTALL])).await;
        installed.map_err(|failure| failure.and("the build's VM must reach deb.debian.org"))?;

        let snapshot = cluster.capture(&machine).await?;
        cluster.remove(machine).await?;
        cluster.commit(&snapshot, name).await
    })
    .await
}
