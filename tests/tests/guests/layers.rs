//! Application layers in real guests.

use harness::{
    cluster::{Cluster, TIMEOUT},
    containers::script,
    fpagent::Answer,
    guests::{amount, boot, put_script, ready, shell},
    wait_for,
};
use serde_json::json;

fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    cluster.node(1).fp(&words.split(' ').collect::<Vec<_>>())
}

/// Builds a layer with the files `version` and `NAME.txt`, which both contain its name.
fn build(cluster: &Cluster, name: &str, more: &str) -> anyhow::Result<()> {
    script(
        cluster.folder(),
        &format!("mkdir {name}; cd {name}; echo {name} | tee version >{name}.txt; {more}"),
    )?;
    let folder = cluster.folder().join(name).display().to_string();
    cluster
        .node(1)
        .fp(&["layer", "build", &folder, name])?
        .success()
}

/// Runs commands in `/srv/app`, and returns the words of their output. The guest must read the layers again.
fn in_app(cluster: &Cluster, vm: &str, commands: &str) -> anyhow::Result<String> {
    let commands =
        format!("set -e; sync; echo 3 >/proc/sys/vm/drop_caches; cd /srv/app; {commands}");
    Ok(shell(cluster, 1, vm, &commands)?
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" "))
}

#[test]
fn a_fork_has_its_own_version_through_its_whole_life() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(2)?;
    let files = amount("FP_LAYER_FILES", 1000);
    build(&cluster, "v1", "")?;
    build(
        &cluster,
        "v2",
        &format!("mkdir many; seq {files} | split -l 1 -a 6 - many/"),
    )?;
    boot(
        &cluster,
        1,
        &[("web", &["--node", "node1", "--layer", "/srv/app=v1"])],
    )?;
    put_script(
        &cluster,
        1,
        "web",
        "/etc/forkypig/fork.d/note",
        "cp /srv/app/version /srv/app/seen",
    )?;
    for words in [
        "snapshot create web warm",
        "fork web@warm --name new --layer /srv/app=v2",
    ] {
        fp(&cluster, words)?.success()?;
    }
    ready(&cluster, 1, "new")?;
    assert_eq!(in_app(&cluster, "web", "ls")?, "v1.txt version");
    assert_eq!(
        in_app(
            &cluster,
            "new",
            "cat seen; find many -type f | xargs cat | wc -l"
        )?,
        format!("v2 {files}")
    );
    fp(&cluster, "layer rm v2")?.refused(&["layer", "VM new"])?;

    // The reset discards the fork's changes, and its hook prepares the parent's snapshot again.
    in_app(&cluster, "new", "touch discarded")?;
    fp(&cluster, "vm reset new --to web@warm")?.success()?;
    assert_eq!(
        in_app(&cluster, "new", "ls; echo mine >note")?,
        "many seen v2.txt version"
    );
    for step in [
        "snapshot create new own; layer mount new /srv/app=v1; vm reset new --to new@own",
        "vm suspend new; vm resume new",
        "vm move new --node node2",
        "vm restart new",
    ] {
        step.split("; ")
            .try_for_each(|words| fp(&cluster, words)?.success())?;
        assert_eq!(
            in_app(&cluster, "new", "cat version note")?,
            "v2 mine",
            "{step}"
        );
    }
    Ok(())
}

#[test]
fn layers_are_stacked_replaced_and_captured_in_a_running_vm() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    for name in ["v1", "v2", "v3"] {
        build(&cluster, name, "")?;
    }
    boot(&cluster, 1, &[("web", &["--machine", "q35"])])?;
    fp(&cluster, "layer mount web /srv/app=v1,v2:ro")?.success()?;
    let hold = "cat *; touch new || echo refused; sleep 999 >&- 2>&- & echo $! >/run/old";
    assert_eq!(in_app(&cluster, "web", hold)?, "v1 v2 v2 refused");
    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;

    // The program keeps the old files.
    fp(&cluster, "layer mount web /srv/app=v2")?.success()?;
    fp(&cluster, "layer rm v1")?.refused(&["VM web"])?;
    let end = "ls; old=$(cat /run/old); cat /proc/$old/cwd/v1.txt; kill $old";
    assert_eq!(in_app(&cluster, "web", end)?, "v2.txt version v1");
    wait_for("v1 to be unused", TIMEOUT, || {
        Ok(fp(&cluster, "layer rm v1")?.success().ok())
    })?;
    // This layer gets the slot of v1.
    fp(&cluster, "layer mount web /srv/app=v3")?.success()?;
    assert_eq!(
        in_app(
            &cluster,
            "web",
            "cat version; echo v4 >version; rm v3.txt; ln -s /bin/sh link"
        )?,
        "v3"
    );

    fp(&cluster, "layer build --from web:/srv/app v4")?.success()?;
    let changes = [
        ("added", "link"),
        ("removed", "v3.txt"),
        ("changed", "version"),
    ];
    let changes = changes.map(|(change, path)| json!({"change": change, "path": path}));
    assert_eq!(
        cluster.node(1).json(&["layer", "diff", "v3", "v4"])?["items"],
        json!(changes)
    );

    // A reboot that the guest starts must bring the newest layers.
    shell(
        &cluster,
        1,
        "web",
        "sync; (sleep 1; busybox reboot -f) >&- 2>&- &",
    )?;
    wait_for("the reboot", TIMEOUT, || {
        Ok(in_app(&cluster, "web", "! test -e /run/old").ok())
    })?;
    cluster.wait_vm(1, "web", "running")?;
    assert_eq!(in_app(&cluster, "web", "cat version")?, "v4");

    fp(&cluster, "layer mount web /etc/passwd=v2")?.refused(&["cannot mount", "/etc/passwd"])?;
    fp(&cluster, "layer unmount web /etc/passwd")?.success()?;
    let failed = fp(&cluster, "fork web --layer /etc/passwd=v2")?;
    assert!(
        failed.code == 1 && failed.err.contains("cannot mount"),
        "{failed:?}"
    );
    Ok(())
}

#[test]
fn a_disk_is_not_taken_without_the_files_of_its_layers() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    build(&cluster, "v1", "")?;
    let file = cluster.folder().join("out").display().to_string();
    fp(
        &cluster,
        "vm create web --image tiny --layer /srv/app=v1 --wait",
    )?
    .success()?;
    fp(&cluster, "snapshot create web mounted")?.success()?;
    fp(&cluster, &format!("snapshot export mounted {file}.fps"))?.success()?;
    for command in [
        "image commit cold mounted".to_owned(),
        format!("snapshot export mounted {file}.qcow2 --disk-only"),
        format!("snapshot import {file}.fps --name cold --disk-only"),
    ] {
        fp(&cluster, &command)?.refused(&["application layers"])?;
    }

    fp(&cluster, "layer unmount web /srv/app")?.success()?;
    fp(&cluster, "snapshot create web bare")?.success()?;
    fp(&cluster, "image commit cold bare")?.success()
}

#[test]
fn mistakes_are_refused_before_a_vm_is_created() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    build(
        &cluster,
        "v1",
        r"printf '\177ELF and nothing else' >../kernel",
    )?;
    let kernel = cluster.folder().join("kernel").display().to_string();
    cluster
        .node(1)
        .fp(&[
            "image",
            "import",
            "bare",
            "--kernel",
            &kernel,
            "--guest-agent",
            "none",
        ])?
        .success()?;
    fp(&cluster, "vm create a --image bare --layer /srv=v1")?
        .refused(&["guest agent", "fpguest"])?;
    fp(&cluster, "vm create a --image v1")?.refused(&["is a layer"])?;
    fp(&cluster, "layer rm bare")?.refused(&["no layer"])?;
    fp(&cluster, "layer build /no/folder v2")?.refused(&["/no/folder"])?;
    for (kind, count) in [("image", 1), ("layer", 1), ("vm", 0)] {
        let listed = cluster.node(1).json(&[kind, "ls"])?;
        assert_eq!(
            listed["items"].as_array().map(Vec::len),
            Some(count),
            "{kind}"
        );
    }
    Ok(())
}

#[test]
fn what_a_guest_has_mounted_in_a_layers_place_is_reported_and_kept() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    build(&cluster, "v1", "")?;
    boot(&cluster, 1, &[("web", &["--layer", "/srv/app=v1"])])?;
    shell(
        &cluster,
        1,
        "web",
        "umount /srv/app; mount -t tmpfs t /srv/app; touch /srv/app/own",
    )?;

    let forked = fp(&cluster, "fork web")?;
    assert!(
        forked.out.contains("unmounted or covered its layers"),
        "{}",
        forked.out
    );
    fp(&cluster, "layer unmount web /srv/app")?.success()?;
    assert_eq!(in_app(&cluster, "web", "ls")?, "own");
    Ok(())
}
