//! VMs and snapshots of a release whose QEMU processes were not confined, and had libslirp.

use anyhow::ensure;
use harness::{
    cluster::Cluster,
    fpagent,
    guests::{boot, ready, shell},
    image::Image,
    rates::HostServer,
};

use super::unpack;

const RELEASE: &str = "2ffa38c";
const WARNING: &str = "sees the host's files";

fn is_confined(cluster: &Cluster, vm: &str) -> anyhow::Result<bool> {
    let shown = cluster.vm(1, vm)?;
    let has_shell = std::fs::exists(format!("/proc/{}/root/bin/sh", shown["pid"]))?;
    ensure!(has_shell == shown.to_string().contains(WARNING), "{shown}");
    Ok(!has_shell)
}

#[test]
fn vms_of_a_release_keep_their_network_and_are_confined_when_they_resume() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = Cluster::start_running(1, &unpack(RELEASE, folder.path())?)?;
    cluster.import_image("guest", Image::of_guests()?, "")?;
    let fp = |cluster: &Cluster, line: &str| {
        let arguments = Vec::from_iter(line.split(' '));
        cluster.node(1).fp(&arguments)?.success()
    };
    boot(&cluster, 1, &[("old", &[])])?;
    shell(&cluster, 1, "old", "echo word > /word")?;
    fp(&cluster, "snapshot create old saved")?;

    let agent = cluster.node_mut(1);
    agent.set_program(&fpagent::binary().display().to_string());
    agent.restart_with(&[])?;
    ready(&cluster, 1, "old")?;
    let server = HostServer::start()?;
    server.exchange(&cluster, "old", 4096, 4096)?;
    ensure!(!is_confined(&cluster, "old")?);
    let report = cluster.node(1).fp(&["doctor", "--untrusted"])?;
    ensure!(report.out.contains("the processes of 1 VMs"), "{report:?}");

    fp(&cluster, "fork @saved --name of-snapshot")?;
    fp(&cluster, "fork old --name of-vm")?;
    fp(&cluster, "vm suspend old")?;
    fp(&cluster, "vm resume old")?;
    for vm in ["of-snapshot", "of-vm", "old"] {
        assert_eq!(shell(&cluster, 1, vm, "cat /word")?, "word\n");
        server.exchange(&cluster, vm, 4096, 4096)?;
        ensure!(is_confined(&cluster, vm)?, "{vm}");
    }
    Ok(())
}
