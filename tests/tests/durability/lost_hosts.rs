//! Paused Debian sandboxes outlive one host without any setup, and all hosts with a store. `FP_PAUSED` is their number.

use std::{fs, time::Duration};

use anyhow::Context as _;
use harness::{
    buckets::{Faults, TestBucket, sync},
    cluster::{Cluster, TIMEOUT},
    fixtures::Fixture,
    gateway::Gateways,
    guests::amount,
    processes,
    soundness::items,
    task_images::fp,
    wait_for,
};
use rustix::process::Signal;
use tempfile::NamedTempFile;

/// The paused sandboxes, as the client remembers them.
struct Sleepers(NamedTempFile);

impl Sleepers {
    fn pause(gateways: &Gateways) -> anyhow::Result<Self> {
        let cluster = &gateways.cluster;
        cluster.fork_fixture(Fixture::Debian, "--name base")?;
        fp(cluster, "snapshot create base base")?;
        fp(cluster, "vm rm --force base")?;

        let file = NamedTempFile::new()?;
        let mut client = gateways.python(&["sleepers.py", "pause"]);
        client
            .arg(file.path())
            .arg(amount("FP_PAUSED", 6).to_string());
        assert!(client.status()?.success());
        Ok(Self(file))
    }

    /// Checks the data of each, and deletes it.
    fn resume(self, gateways: &Gateways) -> anyhow::Result<()> {
        let mut client = gateways.python(&["sleepers.py", "resume"]);
        assert!(client.arg(self.0.path()).status()?.success());
        Ok(())
    }
}

/// Prints the figures that docs/internals/simulation.md uses.
fn print_costs(bucket: &TestBucket) -> anyhow::Result<()> {
    let objects = bucket.objects()?;
    let bytes: u64 = objects.iter().map(|object| object.bytes).sum();
    let backups = objects
        .iter()
        .filter(|object| object.name.starts_with("backups/"));
    let backup_bytes = backups
        .map(|object| object.bytes)
        .max()
        .context("no backup")?;

    println!(
        "{} objects of {bytes} bytes, a backup of {backup_bytes}, {:?}",
        objects.len(),
        bucket.relay().traffic()
    );
    Ok(())
}

/// The index of the agent with the most VMs.
fn busiest(cluster: &Cluster) -> anyhow::Result<usize> {
    let vms = items(cluster, "vm")?;
    let count = |name: &str| vms.iter().filter(|vm| vm["node"] == name).count();

    (0..cluster.agents.len())
        .max_by_key(|index| count(&cluster.agents[*index].name))
        .context("no agents")
}

/// Kills all processes of a node, and deletes its data directory.
fn destroy(gateways: &mut Gateways, index: usize) -> anyhow::Result<()> {
    gateways.addresses.remove(index);
    let mut lost = gateways.cluster.agents.remove(index);

    lost.kill()?;
    for pid in processes::of_folder(&lost.data)? {
        let _may_have_ended = processes::signal(pid, Signal::KILL);
    }

    helpers::lazy_files::detach(&lost.data)?;
    Ok(fs::remove_dir_all(&lost.data)?)
}

#[test]
fn all_resume_after_their_node_is_destroyed() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(3, &[])?;
    let sleepers = Sleepers::pause(&gateways)?;

    wait_for("a second copy of each sandbox", TIMEOUT, || {
        let vms = items(&gateways.cluster, "vm")?;
        Ok(vms
            .iter()
            .all(|vm| vm["copies"]["singleCopy"] == false)
            .then_some(()))
    })?;
    let index = busiest(&gateways.cluster)?;
    destroy(&mut gateways, index)?;

    sleepers.resume(&gateways)
}

#[test]
fn all_resume_on_a_new_cluster_from_a_faulty_s3_service_which_is_empty_in_the_end()
-> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    let old = Gateways::start(3, &[])?;
    bucket.set(
        &old.cluster,
        &["--backup-every", "5s", "--keep-backups", "10s"],
    )?;
    bucket.relay().set(Faults {
        delay: Duration::from_millis(30),
        refuse_every: 19,
        break_every: 31,
        ..Faults::default()
    });

    let sleepers = Sleepers::pause(&old)?;
    sync(&old.cluster)?;
    print_costs(&bucket)?;
    drop(old);

    let new = Gateways::of(bucket.rebuild(3, &["--yes", "--keep-certificates"])?, &[])?;
    fp(&new.cluster, "store check")?;
    sleepers.resume(&new)?;

    fp(&new.cluster, "snapshot rm base")?;
    fp(&new.cluster, "snapshot rm warm-debian")?;
    for image in items(&new.cluster, "image")? {
        let id = image["id"].as_str().context("no id")?;
        fp(&new.cluster, &format!("image rm {id}"))?;
    }
    wait_for(
        "the store to have only its owner and the last backup",
        2 * TIMEOUT,
        || {
            let left = bucket.objects()?;
            let has_files = left.iter().any(|object| object.name.starts_with("files/"));
            Ok((!has_files && left.len() <= 2).then_some(()))
        },
    )
}
