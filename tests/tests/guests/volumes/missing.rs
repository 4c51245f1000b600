//! A write that was meant for a volume never lands on the guest's own disk.

use harness::{cluster::Cluster, guests::ready};

use super::support::*;

fn assert_refuses_writes(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let output = attempt(cluster, vm, "echo lost >/work/result || echo refused")?;
    anyhow::ensure!(output.contains("refused"), "{vm} has taken a write");
    Ok(())
}

#[test]
fn writes_fail_at_the_path_of_a_deleted_volume() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    run(&cluster, "volume create work")?;
    boot(&cluster, "a", "--egress none")?;
    run(&cluster, "snapshot create a base")?;

    // A user empties the volume by making it anew.
    run(&cluster, "volume rm work --force")?;
    run(&cluster, "volume create work")?;
    let map = [
        "map",
        "@base",
        "-n",
        "1",
        "--",
        "sh",
        "-c",
        "echo result >/work/$FP_INDEX",
    ];
    let mapped = cluster.node(1).fp(&map)?;
    assert_ne!(mapped.code, 0, "{mapped:?}");

    for change in ["vm reset a --to @base", "vm restart a"] {
        run(&cluster, change)?;
        ready(&cluster, 1, "a")?;
        assert_refuses_writes(&cluster, "a")?;
    }
    let forked = fp(&cluster, "fork a --name b")?;
    assert!(forked.err.contains("/work is not mounted"), "{forked:?}");
    assert_refuses_writes(&cluster, "b")?;

    run(&cluster, "fork b --name new --volume /work=work")?;
    sh(&cluster, "new", "echo kept >/work/result")?;
    assert_eq!(download(&cluster, "result")?, "kept\n");
    run(&cluster, "fork b --name bare --no-volumes")?;
    assert_eq!(sh(&cluster, "bare", "touch /work/own; ls /work")?, "own");
    Ok(())
}

#[test]
fn writes_fail_after_an_import_an_unmount_and_a_failed_mount() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    run(&cluster, "volume create work")?;
    boot(&cluster, "a", "--egress none")?;
    run(&cluster, "snapshot create a base")?;

    let archive = cluster.folder().join("base.fpsnap");
    run(
        &cluster,
        &format!("snapshot export base {}", archive.display()),
    )?;
    run(
        &cluster,
        &format!("snapshot import {} --name copy", archive.display()),
    )?;
    run(&cluster, "fork @copy --name imported")?;
    assert_refuses_writes(&cluster, "imported")?;

    sh(&cluster, "a", "umount /work")?;
    assert_refuses_writes(&cluster, "a")?;

    // The client cannot mount without the device.
    run(&cluster, "fork a --name bare --no-volumes")?;
    sh(
        &cluster,
        "bare",
        "kill -9 $(ps | awk '/[f]pguest volumes/ { print $1 }'); rm /dev/fuse",
    )?;
    run(&cluster, "snapshot create bare broken")?;
    fp(&cluster, "vm reset a --to @broken")?.refused(&["has not mounted its volumes"])?;
    assert_refuses_writes(&cluster, "a")
}
