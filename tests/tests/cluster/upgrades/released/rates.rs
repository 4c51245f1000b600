//! Helper processes of a release, which know or share no rates, are replaced. The release's running VMs keep their
//! network, although their QEMU processes have no link.

use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent,
    guests::{boot, ready},
    image::Image,
    rates::{AMOUNT, HostServer, LOW_RATE, SOURCE, serve_in_guest, transfer, wait_limited},
    wait_for,
};

use super::unpack;

#[test]
fn running_vms_of_a_release_get_network_rates() -> anyhow::Result<()> {
    ["a1c107c", "2ffa38c"]
        .into_iter()
        .try_for_each(check_release)
}

fn check_release(release: &str) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = Cluster::start_running(1, &unpack(release, folder.path())?)?;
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
