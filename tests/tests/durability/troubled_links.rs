//! Resumes, uploads and deletions succeed over a link to the store that is slow, hangs and breaks.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use harness::{
    buckets::{Faults, TestBucket},
    cluster::{Cluster, TIMEOUT},
    guests::boot,
    memory::{digest, write},
    random::{Random, seed},
    space::json,
    wait_for,
};

use crate::store_folder::{HASTY, evict_all};

const ROUNDS: u64 = 3;

fn with_guest(bucket: &TestBucket) -> anyhow::Result<Cluster> {
    let cluster = Cluster::with_guests(1)?;
    bucket.set(&cluster, &HASTY)?;
    boot(&cluster, 1, &[("web", &[])])?;
    Ok(cluster)
}

fn leave_to_store(cluster: &Cluster) -> anyhow::Result<()> {
    json(cluster, "vm suspend web")?;
    evict_all(cluster)
}

/// Returns the digest of the guest's data.
fn resume(cluster: &Cluster) -> anyhow::Result<String> {
    json(cluster, "vm resume web --timeout 300s")?;
    json(cluster, "vm wait web --for ready --timeout 300s")?;
    digest(cluster, "web")
}

fn random_faults(random: &mut Random) -> Faults {
    Faults {
        delay: random.millis(0, 100),
        refuse_every: 5 + random.below(10),
        break_every: 11 + random.below(20),
        hold_every: 31 + random.below(30),
        is_silent: false,
        rate: (2 + random.below(8)) << 20,
        seed: Some(random.below(u32::MAX.into())),
    }
}

#[test]
fn resumes_uploads_and_deletions_survive_random_faults_of_s3() -> anyhow::Result<()> {
    let seed = seed()?;
    let mut random = Random::new(seed);
    let bucket = TestBucket::seaweed()?;
    let cluster = with_guest(&bucket)?;

    for round in 0..ROUNDS {
        let faults = random_faults(&mut random);
        let context = || format!("round {round} of FP_SEED={seed}, with {faults:?}");
        bucket.relay().set(faults);

        let expected = write(&cluster, "web", &format!("file{round}"), 6)?;
        leave_to_store(&cluster).with_context(context)?;
        assert_eq!(resume(&cluster).with_context(context)?, expected);
    }
    json(&cluster, "store check --read-data --timeout 300s")?;

    json(&cluster, "vm rm --force web")?;
    json(&cluster, "image rm guest")?;
    wait_for("all files to leave the store", 2 * TIMEOUT, || {
        let objects = bucket.objects()?;
        Ok((!objects
            .iter()
            .any(|object| object.name.starts_with("files")))
        .then_some(()))
    })
}

#[test]
fn a_slow_link_to_s3_carries_little_twice() -> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    let cluster = with_guest(&bucket)?;
    write(&cluster, "web", "file", 1)?;
    leave_to_store(&cluster)?;
    resume(&cluster)?;

    let stored = || {
        anyhow::Ok(
            bucket
                .objects()?
                .iter()
                .map(|object| object.bytes)
                .sum::<u64>(),
        )
    };
    let expected = write(&cluster, "web", "file", 16)?;
    let before = bucket.relay().traffic();
    bucket.relay().set(Faults {
        delay: Duration::from_millis(30),
        rate: 500_000,
        ..Faults::default()
    });
    leave_to_store(&cluster)?;
    let uploaded = bucket.relay().traffic().uploaded - before.uploaded;
    ensure!(
        uploaded < 30 << 20,
        "{uploaded} bytes were sent for 16 MiB of changes"
    );

    let before = bucket.relay().traffic();
    assert_eq!(resume(&cluster)?, expected);
    let downloaded = bucket.relay().traffic().downloaded - before.downloaded;
    ensure!(
        downloaded < stored()? * 5 / 4,
        "{downloaded} bytes were fetched"
    );
    Ok(())
}

#[test]
fn the_page_server_has_unmounted_when_its_agent_has_ended() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = with_guest(&bucket)?;
    let expected = write(&cluster, "web", "file", 2)?;
    leave_to_store(&cluster)?;
    assert_eq!(resume(&cluster)?, expected);

    let folder = cluster.node(1).data.join("arriving");
    let is_mounted = || {
        anyhow::Ok(std::fs::read_to_string("/proc/mounts")?.contains(&*folder.to_string_lossy()))
    };
    ensure!(is_mounted()?);
    json(&cluster, "vm rm --force web")?;
    cluster.node_mut(1).terminate()?;
    ensure!(!is_mounted()?);
    Ok(())
}
