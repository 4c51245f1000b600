//! Within one guest, a volume behaves as the guest's disk does.

use std::{fs, os::unix::fs::symlink};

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
    let compare =
        format!("fptest compare --reference /root/file --tested /work/file --seed {seed}");
    let start = format!(
        "mkfifo /tmp/in /tmp/out; {compare} </tmp/in >/tmp/out 2>&1 & exec 6>/tmp/in 7</tmp/out"
    );
    hold(&cluster, "a", &start)?;
    assert_eq!(take_steps(&cluster, "a")?, STEPS.to_string());

    // The fork inherits the descriptors, and the changed pages of the mapping.
    lock(&cluster, "a")?;
    run(&cluster, "vm pause a")?;
    run(&cluster, "fork a --name b")?;
    run(&cluster, "vm rm --force a")?;
    // The fork has the file to itself once the server has ended the parent's session.
    wait_unlocked(&cluster, "b")?;
    hold(&cluster, "b", "exec 5>&-")?;
    assert_eq!(take_steps(&cluster, "b")?, (2 * STEPS).to_string());

    hold(&cluster, "b", "exec 6>&-; cat <&7")?;
    sh(
        &cluster,
        "b",
        "echo 3 >/proc/sys/vm/drop_caches; cmp /root/file /work/file",
    )
    .map(drop)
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

#[test]
fn files_belong_to_the_named_owner_or_keep_theirs() -> anyhow::Result<()> {
    let cluster = with_guest()?;
    sh(
        &cluster,
        "a",
        "mkdir /new /named /used; chown 7:8 /new /named /used",
    )?;
    run(&cluster, "volume create new")?;
    run(&cluster, "volume create named --chown 5")?;
    upload(&cluster, "file", "content")?.success()?;

    let mounts = "--volume /new=new --volume /named=named --volume /used=work";
    run(&cluster, &format!("fork a --name b --no-volumes {mounts}"))?;
    assert_eq!(
        sh(&cluster, "b", "stat -c %u:%g /new /named /used")?,
        "7:8\n5:5\n0:0"
    );

    let project = cluster.folder().join("project");
    fs::create_dir(&project)?;
    fs::write(project.join("file"), "first")?;
    symlink("file", project.join("link"))?;
    run(
        &cluster,
        &format!("cp --chown 3:4 {} volume@work:/", project.display()),
    )?;
    assert_eq!(
        sh(
            &cluster,
            "a",
            "cd /work; stat -c %u:%g project project/* | uniq"
        )?,
        "3:4"
    );

    sh(
        &cluster,
        "a",
        "chmod 750 /work/project/file; cp -p /work/project/file /root/",
    )?;
    run(&cluster, "cp - volume@work:/project/file")?;
    run(&cluster, "cp - a:/root/file")?;
    let replaced =
        "cat /work/project/file; stat -c %u:%g:%a:%s /work/project/file /root/file | uniq";
    assert_eq!(sh(&cluster, "a", replaced)?, "3:4:750:0");

    for (words, problem) in [
        ("cp --chown ann - volume@work:/file", "numbers"),
        ("cp --chown 3 - a:/file", "only to copies into a volume"),
    ] {
        let answer = fp(&cluster, words)?;
        assert!(
            answer.code == 2 && answer.err.contains(problem),
            "{answer:?}"
        );
    }
    Ok(())
}

#[test]
fn a_fork_names_the_programs_that_keep_an_earlier_folder() -> anyhow::Result<()> {
    let cluster = with_guest()?;
    run(&cluster, "volume create other")?;
    sh(&cluster, "a", "mkdir /app /apple; mkfifo /tmp/never")?;
    start_script(&cluster, "a", "worker", "cd /app; read line <>/tmp/never")?;
    hold(&cluster, "a", "exec 3>>/work/log")?;

    let forked = fp(&cluster, "fork a --name b --no-volumes --volume /app=other")?;
    forked.success()?;
    let shown = cluster.vm(1, "b")?;
    for text in [&forked.err, &shown["warnings"].to_string()] {
        assert!(
            text.contains("in /app before") && text.contains("worker (pid"),
            "{text}"
        );
        assert!(
            text.contains("volume at /work,") && text.contains("holder (pid"),
            "{text}"
        );
    }
    assert_eq!(shown["failedSteps"], serde_json::json!([]));

    assert_eq!(
        fp(&cluster, "fork a --name c --volume /apple=other")?.err,
        ""
    );
    Ok(())
}
