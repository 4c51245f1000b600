//! What a VM and its user get without any option.

use std::{fs, net::TcpListener};

use anyhow::Context as _;
use harness::{cluster::Cluster, fpagent::Answer, task_images::fp, users::Users};

fn attempt(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    cluster.node(1).fp(&Vec::from_iter(words.split(' ')))
}

#[test]
fn a_new_vm_does_not_reach_its_host_and_a_failed_command_says_how_to() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(2)?;
    let server = TcpListener::bind("127.0.0.1:0")?;
    let port = server.local_addr()?.port();
    let connect = |vm: &str| {
        attempt(
            &cluster,
            &format!("exec {vm} -- nc 10.0.2.2 {port} -e true"),
        )
    };
    fp(&cluster, "vm create v --image tiny --node node2 --wait")?;

    let refused = connect("v")?;
    let options = format!("--egress public --allow 10.0.2.2:{port}");
    assert!(
        refused.code != 0 && refused.err.contains(&format!("`{options}` opens it")),
        "{refused:?}"
    );
    assert_eq!(attempt(&cluster, "exec v -- false")?.err, "");
    fp(&cluster, &format!("vm egress v {options}"))?;
    connect("v")?.success()?;

    // A new cluster limits all other owners.
    Users::of(&cluster, &[("ann", "operator", "ann")])?;
    fp(&cluster, "fork v --name hers --owner ann")?;
    let refused = connect("ann/hers")?.err;
    assert!(
        refused.contains(&format!("`fpagent limit set ann {options}`")),
        "{refused}"
    );
    fp(&cluster, &format!("limit set ann {options}"))?;
    fp(&cluster, "fork v --name allowed --owner ann")?;
    connect("ann/allowed")?.success()
}

#[test]
fn emulation_is_announced_and_does_not_replace_kvm() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(1)?;
    cluster.node_mut(1).restart_with(&["--accel=tcg"])?;
    cluster.wait_online(1)?;
    let created = fp(&cluster, "vm create v --image tiny --wait")?;
    assert!(created.err.contains("software emulation"), "{created:?}");
    assert_eq!(
        fp(&cluster, "vm create asked --image tiny --accel tcg")?.err,
        ""
    );

    // The record is all that remains of a boot under KVM.
    fp(&cluster, "vm stop v")?;
    let id = cluster.vm(1, "v")?["id"]
        .as_str()
        .context("no id")?
        .to_owned();
    let record = cluster.node(1).data.join(format!("vms/{id}/vm.json"));
    fs::write(
        &record,
        fs::read_to_string(&record)?.replace("\"tcg\"", "\"kvm\""),
    )?;

    attempt(&cluster, "vm start v")?.refused(&["ran under KVM", "--emulation always"])?;
    fp(&cluster, "limit isolation admin --emulation always")?;
    fp(&cluster, "vm start v")?;
    fp(&cluster, "exec v -- true").map(drop)
}
