//! Container images that start from a starter, and what a node keeps of starters.

use std::{fs, path::PathBuf};

use anyhow::Context as _;
use serde_json::Value;

use crate::{
    archives,
    cluster::{Cluster, TIMEOUT},
    containers::{image, script},
    guests::exec,
    soundness::record,
    wait_for,
};

/// Writes an image as `docker save` does. It has only the file `/task`, so the host needs no programs for it.
const SAVE: &str = r#"
echo $name >task && tar -cf layer.tar task
printf '{"os": "linux", "architecture": "amd64", "config": {}, "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
    "$(sha256sum layer.tar | cut -c 1-64)" >image.json
echo '[{"Config": "image.json", "RepoTags": ["task:latest"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf task.tar manifest.json image.json layer.tar
"#;

/// Imports a container image whose file `/task` contains its name.
pub fn import_task(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    script(cluster.folder(), &format!("name={name}{SAVE}"))?;
    let timeout = std::env::var("FP_TEST_BOOT_TIMEOUT").unwrap_or_else(|_| "120s".to_owned());
    image(
        cluster,
        &format!("import {name} docker-archive:task.tar --boot-timeout {timeout}"),
    )?
    .success()?;
    Ok(())
}

/// Runs `fpagent WORDS` on the first node. It must succeed.
pub fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    archives::run(
        cluster,
        cluster.folder(),
        &format!("--timeout 600s {words}"),
    )?
    .success()
    .context(words.to_owned())?;
    Ok(())
}

/// Runs a script with the shell that every container has, and returns its trimmed output.
pub fn inside(cluster: &Cluster, vm: &str, text: &str) -> anyhow::Result<String> {
    let output = exec(
        cluster,
        1,
        vm,
        &["/dev/.forkypig/busybox", "sh", "-ec", text],
    )?;
    Ok(output.trim().to_owned())
}

/// The base of a starter that a VM's memory is mapped from, on the VM's node. `None` if it has booted.
pub fn base_of(cluster: &Cluster, vm: &str) -> anyhow::Result<Option<PathBuf>> {
    let vm = cluster.vm(1, vm)?;
    let bases = cluster.data_of(&vm["node"])?.join("bases");
    let base = record(cluster, &vm)?
        .base
        .filter(qemu::starter_base::has_mark);
    Ok(base.map(|name| bases.join(name.0)))
}

/// The records of the first node's starters.
pub fn starters(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    fs::read_dir(cluster.node(1).data.join("starters"))?
        .map(|entry| Ok(serde_json::from_slice(&fs::read(entry?.path())?)?))
        .collect()
}

/// Waits until the first node has no process, and no file of a VM, a snapshot or a starter.
pub fn nothing_is_left(cluster: &Cluster) -> anyhow::Result<()> {
    archives::is_empty(cluster)?;
    wait_for("all processes and starters to be gone", TIMEOUT, || {
        let folders = fs::read_dir(cluster.node(1).data.join("vms"))?.count();
        Ok((folders + starters(cluster)?.len() + cluster.processes()?.len() == 0).then_some(()))
    })
}
