//! Container images, templates and archives of the last release whose images have no layers.

use std::{fs, process::Command};

use harness::{
    cluster::{Cluster, free_port},
    containers::{Registry, image, script},
    fpagent::{self, Answer},
    gateway::Gateways,
    image::Image,
    task_images::{build_template, check, fp, from_image, import, sandbox, save},
};

use super::{same_state, unpack};

const RELEASE: &str = "a1c107c";

/// Writes the release's kernel and initrd to `guest` in the cluster's folder. They are among its stored data.
fn unpack_guest(cluster: &Cluster) -> anyhow::Result<String> {
    let folder = cluster.folder().join("guest");
    fs::create_dir(&folder)?;
    for name in ["image.env", "modules.tar.zst"] {
        fs::copy(Image::Tiny.folder().join(name), folder.join(name))?;
    }

    let unpack = format!(
        r#"zstd -dqc --long=27 "$FP_RELEASED/{RELEASE}/data.tar.zst" | tar -x data/images
        mv data/images/1197e12e* vmlinuz; mv data/images/7618ac6a* initrd; chmod a+r vmlinuz initrd"#
    );
    script(&folder, &unpack)?;
    Ok(folder.display().to_string())
}

/// Runs a command of the released `program` in the cluster's folder.
fn released(program: &str, cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    let output = Command::new(program)
        .args(words.split(' '))
        .current_dir(cluster.folder())
        .env("FPAGENT_ADDR", cluster.node(1).address())
        .env("FPAGENT_GUEST", cluster.folder().join("guest"))
        .env("DOCKER_CONFIG", cluster.folder())
        .env("NO_PROXY", "127.0.0.1")
        .output()?;
    Ok(output.into())
}

fn upgrade(gateways: &mut Gateways, number: usize) -> anyhow::Result<()> {
    let agent = gateways.cluster.node_mut(number);
    agent.set_program(&fpagent::binary().display().to_string());
    agent.restart_with(&["--http", &gateways.addresses[number - 1]])?;
    gateways.cluster.wait_online(2)
}

/// Starts two nodes with the released `program` and its guest.
fn start(program: &str) -> anyhow::Result<Gateways> {
    let mut cluster = Cluster::start_running(2, program)?;
    let guest = unpack_guest(&cluster)?;

    let mut addresses = Vec::new();
    for agent in &mut cluster.agents {
        let address = format!("127.0.0.1:{}", free_port()?);
        agent.restart_with(&["--http", &address, "--guest", &guest])?;
        addresses.push(address);
    }
    cluster.wait_online(2)?;
    Ok(Gateways { cluster, addresses })
}

#[test]
fn images_templates_and_archives_of_a_release_keep_working() -> anyhow::Result<()> {
    let programs = tempfile::tempdir()?;
    let old = unpack(RELEASE, programs.path())?;
    let mut gateways = start(&old)?;

    let cluster = &gateways.cluster;
    let registry = Registry::start(cluster.folder())?;
    save(cluster.folder(), "base", "task")?;
    let recipe = from_image(&registry.push(cluster.folder(), "task.tar", "task")?);
    released(&old, cluster, "image import flat docker-archive:task.tar")?.success()?;
    script(
        cluster.folder(),
        "mkdir app; printf 'FROM docker-archive:task.tar\nRUN echo -built >>/task\n' >app/Dockerfile",
    )?;
    released(&old, cluster, "image build app --memory 128M")?.success()?;
    build_template(&gateways, "old", &recipe)?;
    released(&old, cluster, "snapshot export old old.fps")?.success()?;

    // Both kinds of agent must place these alike.
    upgrade(&mut gateways, 1)?;
    let cluster = &gateways.cluster;
    import(cluster, "base", "mixed")?;
    fp(
        cluster,
        "vm create mixed --image mixed --memory 128M --wait",
    )?;
    sandbox(&gateways, "old")?;
    build_template(&gateways, "between", "from_template('old')")?;
    same_state(cluster)?;

    upgrade(&mut gateways, 2)?;
    gateways.cluster.wait_settled()?;
    use_released_objects(&gateways)?;
    build_on_released_objects(&gateways, &recipe)?;
    export_to_release(&gateways.cluster, &old, &registry)
}

fn use_released_objects(gateways: &Gateways) -> anyhow::Result<()> {
    let cluster = &gateways.cluster;
    assert_eq!(
        fp(cluster, "snapshot show old -o json")?.json()?["allNodes"],
        true
    );
    check(cluster, &sandbox(gateways, "old")?, "task")?;

    fp(
        cluster,
        "vm create booted --image flat --memory 128M --node node2 --wait",
    )?;
    check(cluster, "booted", "task")?;

    let receiver = Cluster::start(1)?;
    fp(
        &receiver,
        &format!("snapshot import {}/old.fps", cluster.folder().display()),
    )?;
    fp(&receiver, "fork @old --name imported")?;
    check(&receiver, "imported", "task")
}

fn build_on_released_objects(gateways: &Gateways, recipe: &str) -> anyhow::Result<()> {
    let cluster = &gateways.cluster;
    fp(cluster, "snapshot import old.fps --name archived")?;
    for base in ["from_template('old')", "from_template('archived')", recipe] {
        build_template(
            gateways,
            "new",
            &format!("{base}.run_cmd('echo -new >>/task', user='root')"),
        )?;
        check(cluster, &sandbox(gateways, "new")?, "task-new")?;
    }

    script(
        cluster.folder(),
        "echo 'RUN echo -again >>/task' >>app/Dockerfile",
    )?;
    image(cluster, "build app --memory 128M")?.success()?;
    fp(cluster, "fork @app --name built")?;
    check(cluster, "built", "task-built\n-again")
}

/// The release reads a new archive without layers, and refuses one with layers.
fn export_to_release(cluster: &Cluster, old: &str, registry: &Registry) -> anyhow::Result<()> {
    let receiver = Cluster::start_running(1, old)?;
    let import = format!("snapshot import {}/sent.fps", cluster.folder().display());

    fp(cluster, "snapshot export new sent.fps")?;
    released(old, &receiver, &import)?.refused(&["format version 2", "upgrade"])?;
    fp(cluster, &format!("push new {}/new", registry.address))?;
    released(old, cluster, &format!("pull {}/new", registry.address))?
        .refused(&["this version"])?;

    fp(cluster, "snapshot export old sent.fps")?;
    released(old, &receiver, &import)?.success()
}
