//! Builds of templates on nodes. `tests/clients/templates` has the tests with E2B's client.

use std::{fs, process::Command};

use harness::{
    cluster::TIMEOUT,
    containers::{self, Registry},
    gateway::Gateways,
    repository,
    soundness::items,
    wait_for,
};
use serde_json::json;

/// A cluster, and a registry with the images `small` and `web`.
fn start(nodes: usize) -> anyhow::Result<(Gateways, Registry)> {
    let gateways = Gateways::start(nodes, &[])?;
    let folder = gateways.cluster.folder();
    let registry = Registry::start(folder)?;
    let web = json!({"User": "web", "WorkingDir": "/srv", "Env": ["PATH=/opt/bin:/usr/bin"], "Cmd": ["false"]});
    for (name, config) in [("small", json!({})), ("web", web)] {
        containers::save(folder, "image.tar", "amd64", &config)?;
        registry.push(folder, "image.tar", name)?;
    }
    Ok((gateways, registry))
}

fn pytest(gateways: &Gateways, registry: &Registry, tests: &str) -> Command {
    let mut command = gateways.python(&["-m", "pytest", &format!("templates/{tests}")]);
    command.env("FP_REGISTRY", &registry.address);
    command
}

fn wait_until_nothing_is_left(gateways: &Gateways) -> anyhow::Result<()> {
    let cluster = &gateways.cluster;
    wait_for(
        "the VMs, leases and folders of builds to be gone",
        TIMEOUT,
        || {
            let mut folders = cluster
                .agents
                .iter()
                .flat_map(|agent| fs::read_dir(agent.data.join("builds/work")))
                .flatten();
            let is_clean = items(cluster, "vm")?.is_empty()
                && items(cluster, "lease")?.is_empty()
                && folders.next().is_none();
            Ok(is_clean.then_some(()))
        },
    )
}

#[test]
fn the_client_of_e2b_builds_tags_and_deletes_templates() -> anyhow::Result<()> {
    let (gateways, registry) = start(2)?;
    assert!(
        pytest(&gateways, &registry, "test_builds.py")
            .status()?
            .success()
    );
    wait_until_nothing_is_left(&gateways)
}

#[test]
fn the_command_line_of_e2b_builds_a_template() -> anyhow::Result<()> {
    let (gateways, registry) = start(1)?;
    assert!(
        pytest(&gateways, &registry, "test_command_line.py")
            .status()?
            .success()
    );
    wait_until_nothing_is_left(&gateways)
}

#[test]
fn templates_share_the_installation_of_their_tools() -> anyhow::Result<()> {
    let (gateways, registry) = start(2)?;
    assert!(
        pytest(&gateways, &registry, "test_tools.py")
            .status()?
            .success()
    );
    wait_until_nothing_is_left(&gateways)
}

#[test]
fn pulls_and_installations_can_be_repeated_after_a_kill() -> anyhow::Result<()> {
    let (mut gateways, registry) = start(1)?;
    let mut client = pytest(&gateways, &registry, "test_kills.py").spawn()?;

    let agent = gateways.cluster.node_mut(1);
    let request = agent.data.with_extension("kill");
    let status = wait_for("the client to end", 5 * TIMEOUT, || {
        if request.exists() {
            agent.kill()?;
            agent.start()?;
            agent.wait_answers()?;
            fs::remove_file(&request)?;
        }
        Ok(client.try_wait()?)
    })?;

    assert!(status.success());
    wait_until_nothing_is_left(&gateways)
}

#[test]
fn a_template_of_debian_has_a_user_with_sudo() -> anyhow::Result<()> {
    let (gateways, registry) = start(1)?;
    let folder = gateways.cluster.folder();
    std::os::unix::fs::symlink(
        repository().join(".local/image/container/debian.tar"),
        folder.join("debian.tar"),
    )?;
    registry.push(folder, "debian.tar", "debian")?;
    assert!(
        pytest(&gateways, &registry, "test_debian.py")
            .status()?
            .success()
    );
    Ok(())
}

#[test]
fn builds_share_their_steps_and_end_with_their_node() -> anyhow::Result<()> {
    let (mut gateways, registry) = start(3)?;
    assert!(
        pytest(
            &gateways,
            &registry,
            "test_cluster.py::test_twenty_builds_run_each_step_once"
        )
        .status()?
        .success()
    );
    // The client uses the first node.
    gateways
        .cluster
        .node(1)
        .fp(&["node", "cordon", "node1"])?
        .success()?;
    let mut client = pytest(
        &gateways,
        &registry,
        "test_cluster.py::test_a_lost_node_fails_its_build",
    )
    .spawn()?;
    let node = wait_for("the build to reach its endless step", TIMEOUT, || {
        let builds = gateways.cluster.node(1).json(&["template", "builds"])?;
        let build = &builds["items"][20];
        let log = gateways
            .cluster
            .node(1)
            .fp(&["template", "logs", build["id"].as_str().unwrap_or("none")])?
            .out;
        Ok(log
            .contains("\nasleep")
            .then(|| if build["node"] == "node2" { 2 } else { 3 }))
    })?;
    gateways.cluster.node_mut(node).kill()?;
    assert!(client.wait()?.success());
    gateways.cluster.node_mut(node).start()?;
    wait_until_nothing_is_left(&gateways)
}

#[test]
fn builds_use_no_snapshots_that_a_new_qemu_cannot_load() -> anyhow::Result<()> {
    let (mut gateways, registry) = start(1)?;
    let newer = gateways.cluster.folder().join("qemu");
    harness::other_qemu::install_newer(&newer)?;

    for (qemu, test) in [
        (
            "qemu-system-x86_64",
            "test_cluster.py::test_before_an_upgrade",
        ),
        (
            &*newer.to_string_lossy(),
            "test_cluster.py::test_after_an_upgrade",
        ),
    ] {
        let options = [
            "--http",
            &gateways.addresses[0],
            "--qemu",
            qemu,
            "--template-cpu=portable",
            "--accel=tcg",
        ];
        gateways.cluster.node_mut(1).restart_with(&options)?;
        gateways.cluster.wait_online(1)?;
        assert!(pytest(&gateways, &registry, test).status()?.success());
    }

    let doctor = gateways.cluster.node(1).fp(&["doctor"])?;
    assert!(doctor.out.contains("--accel tcg"), "{doctor:?}");
    Ok(())
}

#[test]
fn a_container_image_is_built_once_for_all_sandboxes_that_name_it() -> anyhow::Result<()> {
    let (gateways, registry) = start(2)?;
    assert!(
        pytest(&gateways, &registry, "test_on_demand.py")
            .status()?
            .success()
    );
    wait_until_nothing_is_left(&gateways)
}

#[test]
fn sandboxes_and_trials_follow_a_tag_that_moves() -> anyhow::Result<()> {
    let (gateways, registry) = start(1)?;
    assert!(
        pytest(&gateways, &registry, "test_moved_tags.py")
            .status()?
            .success()
    );
    wait_until_nothing_is_left(&gateways)
}
