//! Container images that share a large layer, and their templates.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde_json::json;

use crate::{
    archives,
    cluster::Cluster,
    containers::{self, image, script},
    fpagent::Answer,
    gateway::Gateways,
    guests::shell,
};

/// Size of the random data in a base. No other file of an image is as large, and no snapshot's compressed memory.
pub const BASE_BYTES: u64 = 64 << 20;

/// Writes `folder/NAME.tar`. The image has its name in `/task`, and all other files in common with those of the same `base`.
pub fn save(folder: &Path, base: &str, name: &str) -> anyhow::Result<()> {
    let parts = folder.join(base).join("parts");
    if !parts.exists() {
        fs::create_dir(folder.join(base))?;
        containers::save(&folder.join(base), "small.tar", "amd64", &json!({}))?;
        script(
            &parts,
            &format!(
                "head -c {BASE_BYTES} /dev/urandom >data; md5sum data >sum; tar -rf 1.tar data sum"
            ),
        )?;
    }

    fs::write(parts.join("task"), name)?;
    let digests = script(
        &parts,
        "tar -cf 2.tar task; sha256sum 1.tar 2.tar | sed 's/^/sha256:/; s/ .*//'",
    )?;
    let rootfs = json!({"type": "layers", "diff_ids": digests.lines().collect::<Vec<_>>()});
    let config = json!({"os": "linux", "architecture": "amd64", "config": {}, "rootfs": rootfs});
    fs::write(parts.join("image.json"), config.to_string())?;

    script(
        &parts,
        &format!("tar -cf ../../{name}.tar manifest.json image.json 1.tar 2.tar"),
    )
    .map(drop)
}

/// Calls [`save`] for the cluster's folder, and imports the image through the first node.
pub fn import(cluster: &Cluster, base: &str, name: &str) -> anyhow::Result<()> {
    save(cluster.folder(), base, name)?;
    image(cluster, &format!("import {name} docker-archive:{name}.tar"))?.success()
}

/// Runs `fpagent WORDS` in the cluster's folder, and fails unless it succeeds.
pub fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    let answer = archives::run(cluster, cluster.folder(), &format!("--timeout 5m {words}"))?;
    answer.success().with_context(|| words.to_owned())?;
    Ok(answer)
}

/// Checks that a VM reads the base's data and the name `task` from its disk.
pub fn check(cluster: &Cluster, vm: &str, task: &str) -> anyhow::Result<()> {
    let read =
        "cd /; sync; echo 3 >/proc/sys/vm/drop_caches; busybox md5sum -sc sum && busybox cat task";
    let found = shell(cluster, 1, vm, read)?;
    anyhow::ensure!(found.trim() == task, "{vm} has {found:?}");
    Ok(())
}

/// The files of images on a node that have the data of a base.
pub fn base_files(cluster: &Cluster, node: usize) -> anyhow::Result<Vec<PathBuf>> {
    let folder = cluster.node(node).data.join("images");
    let names = script(
        &folder,
        &format!("find . -ignore_readdir_race -type f -size +{BASE_BYTES}c ! -name '*.part'"),
    )?;
    Ok(names.lines().map(|name| folder.join(name)).collect())
}

/// Runs Python with E2B's client, and returns its output.
pub fn e2b(gateways: &Gateways, code: &str) -> anyhow::Result<String> {
    let code = format!("import support; support.use_new_key(); from e2b import *; {code}");
    let mut python = gateways.python(&["-c", &code]);
    let answer = Answer::from(python.env("FP_GATEWAYS", &gateways.addresses[0]).output()?);
    answer.success()?;
    Ok(answer.out)
}

/// Builds a template with E2B's client. `recipe` is the calls that follow `Template().` in Python.
pub fn build_template(gateways: &Gateways, name: &str, recipe: &str) -> anyhow::Result<()> {
    e2b(
        gateways,
        &format!("Template.build(Template().{recipe}, '{name}', cpu_count=1, memory_mb=256)"),
    )
    .map(drop)
}

/// Like [`build_template`], from a small image. `steps` is empty, or further calls that each begin with a dot.
pub fn build_small_template(gateways: &Gateways, name: &str, steps: &str) -> anyhow::Result<()> {
    let folder = gateways.cluster.folder();
    let registry = containers::Registry::start(folder)?;
    containers::save(folder, "small.tar", "amd64", &json!({}))?;
    let base = from_image(&registry.push(folder, "small.tar", "small")?);
    build_template(gateways, name, &format!("{base}{steps}"))
}

/// The recipe for an image that [`containers::Registry::push`] has put at `location`.
pub fn from_image(location: &str) -> String {
    format!(
        "from_image('{}', 'ann', 'sesame')",
        location.trim_start_matches("docker://")
    )
}

/// Starts a sandbox with E2B's client, and returns the id of its VM.
pub fn sandbox(gateways: &Gateways, template: &str) -> anyhow::Result<String> {
    e2b(
        gateways,
        &format!("print(Sandbox.create('{template}', timeout=1800).sandbox_id[:26], end='')"),
    )
}
