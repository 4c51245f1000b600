//! Within one guest, a volume behaves as the guest's disk does.

use harness::{cluster::Cluster, guests::amount};

use super::support::*;

const STEPS: u32 = 3000;

fn with_guest() -> anyhow::Result<Cluster> {
    let cluster = Cluster::with_image(1)?;
    run(&cluster, "volume create work")?;
    boot(&cluster, "a", "--egress none")?;
    Ok(cluster)
}

/// Makes `fptest compare` continue, and returns its answer.
fn take_steps(cluster: &Cluster, vm: &str) -> anyhow::Result<String> {
    let order = format!("echo {STEPS} >&6; read -r done <&7; echo $done");
    hold(cluster, vm, &order)
}

#[test]
fn random_changes_through_descriptors_and_a_mapping_give_the_same_file_as_on_the_disk()
-> anyhow::Result<()> {
    let cluster = with_guest()?;
    let seed = amount("FP_SEED", 1).max(1);
    let compare = format!("fptest compare --reference /root/file --tested /work/file --seed {seed}");
    let start = format!(
        "mkfifo /tmp/in /tmp/out; {compare} </tmp/in >/tmp/out 2>&1 & exec 6>/tmp/in 7</tmp/out"
    );
    hold(&cluster, "a", &start)?;
    assert_eq!(take_steps(&cluster, "a")?, STEPS.to_string());

    // The fork inherits the descriptors, and the changed pages of the mapping.
    run(&cluster, "vm pause a")?;
    run(&cluster, "fork a --name b")?;
    run(&cluster, "vm rm --force a")?;
    assert_eq!(take_steps(&cluster, "b")?, (2 * STEPS).to_string());

    hold(&cluster, "b", "exec 6>&-; cat <&7")?;
    sh(&cluster, "b", "echo 3 >/proc/sys/vm/drop_caches; cmp /root/file /work/file").map(drop)
}

#[test]
fn changes_get_the_time_of_the_guest() -> anyhow::Result<()> {
    let cluster = with_guest()?;
    upload(&cluster, "written", "")?.success()?;
    upload(&cluster, "touched", "")?.success()?;
    upload(&cluster, "cut", "content")?.success()?;

    let changes = "date -s 2001-02-03 >/dev/null; cd /work
        echo more >>written; touch touched; truncate -s 1 cut; mkdir folder; echo new >new; mv new folder/
        stat -c %y . * folder/* | cut -c 1-4 | uniq";
    assert_eq!(sh(&cluster, "a", changes)?, "2001");
    Ok(())
}
