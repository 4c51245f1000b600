//! `vm create` and the Python package import the container images that are missing.

use std::process::{Command, Stdio};

use harness::{
    cluster::Cluster,
    containers::{Registry, save},
    fpagent::{self, Answer},
    gateway::Gateways,
    guests::shell,
    image::Image,
    soundness::items,
};
use serde_json::json;

/// `fpagent vm create WORDS` in the cluster's folder, which also has the credentials.
fn command(cluster: &Cluster, words: &str) -> Command {
    let mut command = fpagent::command(None, Some(&cluster.node(1).address()), &["vm", "create"]);
    command
        .args(words.split(' '))
        .args(["--wait", "--timeout", "5m"])
        .current_dir(cluster.folder())
        .env("FPAGENT_GUEST", Image::Tiny.folder())
        .env("DOCKER_CONFIG", cluster.folder())
        .env("XDG_CACHE_HOME", cluster.folder().join("cache"))
        .env("REGISTRY_AUTH_FILE", "")
        .env("NO_PROXY", "127.0.0.1")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn create(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    Ok(command(cluster, words).output()?.into())
}

/// Writes an image whose variable `VERSION` has this value.
fn save_version(cluster: &Cluster, file: &str, version: &str) -> anyhow::Result<()> {
    let config = json!({"Cmd": ["sh"], "Env": [format!("VERSION={version}")]});
    save(cluster.folder(), file, "amd64", &config)
}

/// Creates a VM, and returns the version of its image.
fn version_of_new(cluster: &Cluster, vm: &str, image: &str) -> anyhow::Result<String> {
    create(cluster, &format!("{vm} --image {image}"))?.success()?;
    shell(cluster, 1, vm, "printf $VERSION")
}

#[test]
fn an_image_is_pulled_once_and_follows_its_tag_on_request() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let folder = cluster.folder();
    let registry = Registry::start(folder)?;
    save_version(&cluster, "1.tar", "1")?;
    save_version(&cluster, "2.tar", "2")?;
    let image = registry.push(folder, "1.tar", "team/app:stable")?;
    let again = format!("{image} --pull");

    let at_once =
        ["a", "b", "c"].map(|vm| command(&cluster, &format!("{vm} --image {image}")).spawn());
    for process in at_once {
        Answer::from(process?.wait_with_output()?).success()?;
    }
    assert_eq!(version_of_new(&cluster, "unchanged", &again)?, "1");
    assert_eq!(items(&cluster, "image")?.len(), 1);

    registry.push(folder, "2.tar", "team/app:stable")?;
    assert_eq!(version_of_new(&cluster, "moved", &again)?, "2");
    registry.push(folder, "1.tar", "team/app:stable")?;
    assert_eq!(version_of_new(&cluster, "stale", &image)?, "2");
    assert_eq!(version_of_new(&cluster, "back", &again)?, "1");

    drop(registry);
    assert_eq!(version_of_new(&cluster, "offline", &image)?, "1");
    assert_eq!(
        create(&cluster, &format!("other --image {image} --owner ann"))?.code,
        1
    );
    Ok(())
}

#[test]
fn a_file_is_imported_again_when_it_has_changed() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let image = "docker-archive:app.tar";
    create(&cluster, &format!("a --image {image}"))?.refused(&["app.tar"])?;
    assert!(
        create(&cluster, "a --image app:1")?
            .err
            .contains("docker://")
    );

    save_version(&cluster, "app.tar", "1")?;
    assert_eq!(version_of_new(&cluster, "a", image)?, "1");
    assert_eq!(
        version_of_new(&cluster, "b", "docker-archive:./app.tar")?,
        "1"
    );
    assert_eq!(items(&cluster, "image")?.len(), 1);

    save_version(&cluster, "app.tar", "2")?;
    assert_eq!(version_of_new(&cluster, "c", image)?, "2");
    Ok(())
}

#[test]
fn the_python_package_has_a_node_pull_an_image() -> anyhow::Result<()> {
    let gateways = Gateways::start(1, &[])?;
    let cluster = &gateways.cluster;
    let registry = Registry::start(cluster.folder())?;
    save_version(cluster, "1.tar", "1")?;
    let image = registry.push(cluster.folder(), "1.tar", "app")?;

    let mut pytest = gateways.python(&["-m", "pytest", "templates/test_pulls.py"]);
    assert!(
        pytest
            .env("FP_REGISTRY", &registry.address)
            .status()?
            .success()
    );

    drop(registry);
    assert_eq!(version_of_new(cluster, "found", &image)?, "1");
    assert_eq!(items(cluster, "image")?.len(), 1);
    assert_eq!(
        cluster.node(1).data.join("builds/work").read_dir()?.count(),
        0
    );
    Ok(())
}
