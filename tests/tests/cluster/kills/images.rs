//! Kills of the agent while it imports an image on the layers of another.

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    containers::{image, layer, save, save_on_top, script},
    failpoints, fpagent,
    image::Image,
    wait_for,
};
use os::failpoint::KILL;
use serde_json::json;

use super::node::{restart_with_failpoints, wait_killed};

/// The start of the names of these failpoints.
pub const PREFIX: &str = "image.";

#[test]
fn a_killed_import_leaves_exactly_the_files_of_other_images() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    restart_with_failpoints(cluster.node_mut(1))?;
    cluster.wait_online(1)?;
    save(cluster.folder(), "base.tar", "amd64", &json!({}))?;
    image(&cluster, "import base docker-archive:base.tar")?.success()?;
    let images = cluster.node(1).data.join("images");

    for name in failpoints::all()?
        .iter()
        .filter(|name| name.starts_with(PREFIX))
    {
        let task = &name[PREFIX.len()..];
        layer(cluster.folder(), task, &format!("touch {task}"))?;
        save_on_top(cluster.folder(), task, &[task])?;
        let import = format!("import {task} docker-archive:{task}.tar");
        let before = script(&images, "ls -A")?;

        cluster.node(1).arm(name, KILL)?;
        let mut client = fpagent::command(None, Some(&cluster.node(1).address()), &["image"])
            .args(import.split(' '))
            .current_dir(cluster.folder())
            .env("FPAGENT_GUEST", Image::Tiny.folder())
            .env("TMPDIR", cluster.folder())
            .env("XDG_CACHE_HOME", cluster.folder().join("cache"))
            .spawn()?;
        let killed = wait_killed(&mut cluster, 1, name);
        // The client would complete the import when the agent is back.
        client.kill()?;
        client.wait()?;
        killed?;

        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_answers()?;
        cluster.wait_online(1)?;

        wait_for("the files of the import to go", TIMEOUT, || {
            Ok((script(&images, "ls -A")? == before).then_some(()))
        })
        .context(name.clone())?;
        let repeated = image(&cluster, &import)?;
        assert!(
            repeated.code == 0 && repeated.err.contains("reusing layers 1 to 2"),
            "{name}: {repeated:?}"
        );
    }
    Ok(())
}
