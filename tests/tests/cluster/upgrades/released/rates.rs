//! Helper processes of a release, which know no rates, are replaced when a VM needs that.

use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent,
    guests::{boot, ready},
    image::Image,
    rates::{AMOUNT, HostServer, LOW_RATE, SOURCE, serve_in_guest, transfer, wait_limited},
    wait_for,
};

use super::unpack;

const RELEASE: &str = "a1c107c";

#[test]
fn running_vms_of_a_release_get_network_rates() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = Cluster::start_running(1, &unpack(RELEASE, folder.path())?)?;
    cluster.import_image("guest", Image::of_guests()?, "")?;
    let group = ["--group", "app"];
    boot(&cluster, 1, &[("db", &group), ("web", &group)])?;
    serve_in_guest(&cluster, "db")?;

    let agent = cluster.node_mut(1);
    agent.set_program(&fpagent::binary().display().to_string());
    agent.restart_with(&[])?;
    ready(&cluster, 1, "web")?;
    wait_for("the cluster to accept rates", TIMEOUT, || {
        let resize = ["vm", "resize", "web", "--network-rate", LOW_RATE];
        Ok(cluster.node(1).fp(&resize)?.success().ok())
    })?;

    let fetch = format!("busybox nc 10.87.0.1 {SOURCE} | wc -c");
    wait_limited("the group", || transfer(&cluster, "web", &fetch, AMOUNT))?;
    let server = HostServer::start()?;
    wait_limited("downloads", || server.exchange(&cluster, "web", 0, AMOUNT))
}
