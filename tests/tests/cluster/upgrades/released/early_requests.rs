//! Requests that arrive before a cluster has enabled its features wait for them.
//!
//! A new cluster is in that state for a moment. An upgraded one stays in it until its last node has started.

use std::{path::Path, thread, time::Duration};

use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, Answer},
    gateway::Gateways,
    wait_for,
};

use super::{RELEASE, unpack};

/// How long the last node stays away after the requests have begun. No request may give up meanwhile.
const DELAY: Duration = Duration::from_secs(2);

/// Creates the file of its argument right before the request, because the imports can take longer than [`DELAY`].
const CREATE_WITH_PYTHON: &str = "
import forkypig, pathlib, sys
pathlib.Path(sys.argv[1]).touch()
forkypig.Cluster().create('by-python', 'minimal', screen=(640, 480))
";

fn fp(cluster: &Cluster, request: &str) -> anyhow::Result<()> {
    let arguments = Vec::from_iter(request.split(' '));
    cluster.node(1).fp(&arguments)?.success()
}

fn export_snapshot(archive: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(1)?;
    fp(&cluster, "vm create parent --image minimal --wait")?;
    fp(&cluster, "snapshot create parent warm --wait")?;
    fp(
        &cluster,
        &format!("snapshot export warm {}", archive.display()),
    )
}

/// Upgrades the first node, and waits for the report of its new agent.
fn upgrade(mut cluster: Cluster) -> anyhow::Result<Gateways> {
    let program = fpagent::binary().display().to_string();
    cluster.node_mut(1).set_program(&program);
    let gateways = Gateways::of(cluster, &[])?;

    wait_for("the report of the upgraded agent", TIMEOUT, || {
        let nodes = gateways.cluster.node(1).json(&["node", "ls"])?;
        let newest = &nodes["items"][0]["capacity"]["newestVersion"];
        Ok((*newest == domain::version::NEWEST).then_some(()))
    })?;
    Ok(gateways)
}

#[test]
fn requests_wait_until_the_cluster_has_its_features() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let archive = folder.path().join("warm.fps");
    export_snapshot(&archive)?;

    let cluster = Cluster::start_running(1, &unpack(RELEASE, folder.path())?)?;
    cluster.import_minimal("")?;
    // A key needs stored format 2, which the last node would hold back.
    let key = cluster
        .node(1)
        .fp(&["key", "create", "python", "--role", "admin"])?;
    key.success()?;

    let mut last = cluster.newcomer("node2")?;
    Cluster::join(&last, &cluster.token(1, "5m")?)?.success()?;
    let mut gateways = upgrade(cluster)?;

    let cluster = &gateways.cluster;
    let import = format!("snapshot import {}", archive.display());
    let started = folder.path().join("started");
    let mut python = gateways.python(&["-c", CREATE_WITH_PYTHON]);
    python
        .arg(&started)
        .env("FORKYPIG_URL", format!("http://{}", gateways.addresses[0]))
        .env("FORKYPIG_KEY", key.out.trim());

    let results = thread::scope(|scope| {
        let by_python = scope.spawn(|| Answer::from(python.output()?).success());
        wait_for("Python to start", TIMEOUT, || {
            Ok(started.exists().then_some(()))
        })?;
        let requests = [
            by_python,
            scope.spawn(|| fp(cluster, "vm create by-cli --image minimal --screen 640x480")),
            scope.spawn(|| fp(cluster, &import)),
            scope.spawn(|| fp(cluster, "open")),
        ];

        thread::sleep(DELAY);
        last.start()?;
        anyhow::Ok(requests.map(|request| request.join().expect("no request panics")))
    })?;
    // The cluster ends the VMs of its agents.
    gateways.cluster.agents.push(last);

    assert!(results.iter().all(Result::is_ok), "{results:#?}");
    Ok(())
}
