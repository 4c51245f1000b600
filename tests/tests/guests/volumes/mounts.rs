//! The guest's client: when it mounts and unmounts, and how it survives forks and kills.

use harness::{
    cluster::Cluster,
    guests::{put_script, ready},
    image::Image,
    starters::{import_task, inside},
};

use super::support::*;

/// Copies a file within the volume again and again, and compares it with the one on the guest's disk. A fork may be refused
/// the copy that its parent has begun, and then opens the file again.
const COPIER: &str = r#"while :; do
    name=$(hostname)
    copy="dd if=/work/large of=/work/copy.$name bs=1M iflag=direct conv=notrunc"
    $copy 2>/dev/null || $copy 2>/dev/null || echo copy failed
    dd if=/work/large bs=1M iflag=direct 2>/dev/null | md5sum | cmp -s - /tmp/sum || echo wrong data
    echo $name >/tmp/copied
done"#;

fn cluster() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(1)?;
    cluster.import_image("tiny", Image::Tiny, "")?;
    run(&cluster, "volume create work")?;
    Ok(cluster)
}

#[test]
fn a_fork_has_exactly_its_own_volumes_before_its_hooks_run() -> anyhow::Result<()> {
    let cluster = cluster()?;
    boot(&cluster, "a", "--egress none")?;
    sh(
        &cluster,
        "a",
        "cp /bin/busybox /work/echo; echo secret >/work/file; cat /work/file",
    )?;
    assert_eq!(
        fp(&cluster, "exec a -- /work/echo executed")?.out.trim(),
        "executed"
    );
    hold(&cluster, "a", "exec 4</work/file; cat /work/file")?;

    run(&cluster, "fork a --name bare --no-volumes")?;
    assert_eq!(sh(&cluster, "bare", "ls /work")?, "");
    assert_eq!(
        hold(&cluster, "bare", "cat <&4 2>/dev/null || echo refused")?,
        "refused"
    );
    assert_eq!(hold(&cluster, "a", "cat <&4")?, "secret");

    put_script(
        &cluster,
        1,
        "bare",
        "/etc/forkypig/fork.d/note",
        "cp /new/place/file /tmp/seen",
    )?;
    run(
        &cluster,
        "fork bare --name again --volume /new/place=work:ro",
    )?;
    wait_output(&cluster, "again", "cat /tmp/seen", "secret")?;
    assert!(attempt(&cluster, "again", "touch /new/place/x")?.contains("Read-only"));

    let refused = fp(&cluster, "fork bare --volume /etc/passwd=work")?;
    let text = format!("{}{}", refused.out, refused.err);
    assert!(
        text.contains("cannot mount its volumes: /etc/passwd"),
        "{text}"
    );

    let difference = fp(&cluster, "diff bare again")?.out;
    assert!(
        difference.contains("/tmp/seen") && !difference.contains("/new/place/file"),
        "{difference}"
    );
    Ok(())
}

#[test]
fn forks_in_the_middle_of_large_reads_and_writes_get_the_right_data() -> anyhow::Result<()> {
    let cluster = cluster()?;
    boot(&cluster, "f0", "--egress none")?;
    let sum = sh(
        &cluster,
        "f0",
        "head -c 7000000 /dev/urandom | tee /work/large | md5sum | tee /tmp/sum",
    )?;
    start_script(&cluster, "f0", "copier", COPIER)?;

    for number in 1..=8 {
        let fork = format!("f{number}");
        run(&cluster, &format!("fork f{} --name {fork}", number - 1))?;
        run(&cluster, &format!("vm rm --force f{}", number - 1))?;
        wait_output(&cluster, &fork, "cat /tmp/copied", &fork)?;
        assert_eq!(
            sh(
                &cluster,
                &fork,
                &format!("cat /tmp/copier.log; md5sum </work/copy.{fork}")
            )?,
            sum
        );
    }

    let sectors: u64 = sh(&cluster, "f8", "awk '{ print $3 }' /sys/block/vdb/stat")?.parse()?;
    assert!(sectors * 512 > 7_000_000, "the window was not used");
    Ok(())
}

#[test]
fn the_client_outlives_the_agent_and_a_lack_of_memory_and_is_replaced_if_killed()
-> anyhow::Result<()> {
    let cluster = cluster()?;
    boot(&cluster, "a", "--egress none")?;
    let kill = |name| format!("kill -9 $(ps | awk '/[f]pguest {name}/ {{ print $1 }}')");

    lock(&cluster, "a")?;
    sh(&cluster, "a", &kill("volumes"))?;
    wait_unlocked(&cluster, "a")?;

    lock(&cluster, "a")?;
    assert!(attempt(&cluster, "a", "tail /dev/zero; dmesg")?.contains("Out of memory"));
    assert!(sh(&cluster, "a", &kill("agent")).is_err());
    ready(&cluster, 1, "a")?;
    hold(&cluster, "a", "echo alive >&5")?;
    assert_locked(&cluster, "a")?;

    // A program can still save its work when the guest shuts down.
    start_script(
        &cluster,
        "a",
        "saver",
        "trap 'echo saved >>/work/lock; exit' TERM; touch /tmp/armed; sleep 1000 & wait",
    )?;
    wait_output(&cluster, "a", "echo /tmp/arm*", "armed")?;
    run(&cluster, "vm stop a")?;
    assert_eq!(download(&cluster, "lock")?, "alive\nsaved\n");
    Ok(())
}

#[test]
fn the_entry_point_of_a_container_finds_its_volume() -> anyhow::Result<()> {
    let cluster = cluster()?;
    import_task(&cluster, "job")?;
    upload(
        &cluster,
        "main.sh",
        "cp /task /work/result; exec sleep 1000",
    )?
    .success()?;

    run(
        &cluster,
        "vm create job --image job --volume /work=work --wait --entrypoint /dev/.forkypig/busybox -- sh /work/main.sh",
    )?;
    inside(
        &cluster,
        "job",
        "until [ -s /work/result ]; do sleep 0.1; done",
    )?;
    assert_eq!(download(&cluster, "result")?, "job\n");
    Ok(())
}
