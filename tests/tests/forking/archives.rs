//! Snapshots travel between clusters, as files and through a registry.

use std::{
    fs,
    io::{Read as _, Write as _},
    os::unix::fs::MetadataExt as _,
    process::Stdio,
};

use anyhow::Context as _;
use archive::record::{Decoder, Record};
use harness::{
    archives::{command, is_empty, run, with_export},
    cluster::{Cluster, TIMEOUT},
    containers::{Registry, script},
    guests::{boot, shell},
    memory::{self, MIB},
    small_disk::SmallDisk,
    wait_for,
};
use serde_json::{Value, json};

/// Returns an archive with one other value in its manifest.
fn with_value(archive: &[u8], pointer: &str, value: Value) -> anyhow::Result<Vec<u8>> {
    let (mut decoder, mut changed) = (Decoder::default(), Vec::new());
    decoder.push(archive);
    while let Some(mut record) = decoder.take()? {
        if let Record::Manifest(json) = &mut record {
            let mut manifest: Value = serde_json::from_slice(json)?;
            *manifest.pointer_mut(pointer).context("no such field")? = value.clone();
            *json = serde_json::to_vec(&manifest)?;
        }
        changed.extend_from_slice(&record.encode()?);
    }
    Ok(changed)
}

#[test]
fn a_snapshot_travels_with_memory_disk_layers_and_history() -> anyhow::Result<()> {
    let (sender, receiver) = (Cluster::with_guests(1)?, Cluster::start(2)?);
    let folder = sender.folder();
    let (here, there) = (
        |words| run(&sender, folder, words),
        |words| run(&receiver, folder, words),
    );
    script(folder, "mkdir app; echo layer >app/note")?;
    here("layer build app v1")?.success()?;
    boot(
        &sender,
        1,
        &[(
            "web",
            &[
                "--layer",
                "/app=v1",
                "--egress",
                "public",
                "--cpu-model",
                "portable",
            ],
        )],
    )?;
    let first = memory::write(&sender, "web", "a", 8)?;
    here("snapshot create web one -m because")?.success()?;
    shell(&sender, 1, "web", "echo disk >/root/note")?;
    let second = memory::write(&sender, "web", "b", 4)?;
    for words in [
        "snapshot create web two",
        "snapshot export one one.fps",
        "snapshot export two two.fps --since one",
    ] {
        here(words)?.success()?;
    }
    assert!(fs::metadata(folder.join("two.fps"))?.len() < 8 * MIB);

    there("snapshot import two.fps")?.refused(&["--since"])?;
    is_empty(&receiver)?;
    there("snapshot import one.fps")?.success()?;
    there("snapshot import two.fps --name later")?.success()?;
    memory::check(&receiver, 1, "one", &first)?;
    there("snapshot rm one")?.success()?;
    there("fork @later --name copy --node node2")?.success()?;
    assert_eq!(memory::digest(&receiver, "copy")?, second);
    let read = "echo 3 >/proc/sys/vm/drop_caches; cat /root/note /app/note";
    assert_eq!(shell(&receiver, 1, "copy", read)?.trim(), "disk\nlayer");
    assert!(there("vm egress copy")?.out.contains("none"));
    let log = there("log copy -o json")?.json()?;
    assert_eq!(
        [0, 1, 2].map(|step| &log["items"][step]["name"]),
        ["later", "two", "one"]
    );
    assert_eq!(log["items"][2]["message"], "because");
    Ok(())
}

#[test]
fn the_disk_of_a_snapshot_that_does_not_fit_becomes_an_image() -> anyhow::Result<()> {
    let (sender, receiver) = (Cluster::with_guests(1)?, Cluster::start(1)?);
    let folder = sender.folder();
    boot(&sender, 1, &[("web", &[])])?;
    shell(&sender, 1, "web", "echo disk >/root/note")?;
    for words in [
        "snapshot create web warm",
        "snapshot export warm warm.fps",
        "snapshot export warm warm.qcow2 --disk-only",
    ] {
        run(&sender, folder, words)?.success()?;
    }
    assert!(
        !script(
            folder,
            "qemu-img check warm.qcow2; qemu-img info warm.qcow2"
        )?
        .contains("backing")
    );
    let foreign = with_value(
        &fs::read(folder.join("warm.fps"))?,
        "/machine/qemuVersion",
        json!("99.0.0"),
    )?;
    // The refusal needs no more than the manifest.
    fs::write(folder.join("start.fps"), &foreign[..100_000])?;
    fs::write(folder.join("foreign.fps"), foreign)?;
    run(&receiver, folder, "snapshot import start.fps")?.refused(&["99.0", "--disk-only"])?;
    run(&receiver, folder, "snapshot import foreign.fps --disk-only")?.success()?;
    run(&receiver, folder, "vm create cold --image warm --wait")?.success()?;
    assert_eq!(
        shell(&receiver, 1, "cold", "cat /root/note")?.trim(),
        "disk"
    );
    Ok(())
}

#[test]
fn a_bad_archive_is_refused_and_leaves_nothing() -> anyhow::Result<()> {
    let (sender, receiver) = (with_export()?, Cluster::start(1)?);
    let folder = sender.folder();
    let whole = fs::read(folder.join("warm.fps"))?;
    let mut altered = whole.clone();
    altered[whole.len() - 60] ^= 0xff;
    for (bytes, words) in [
        (Vec::new(), "cut short"),
        (whole[..whole.len() / 2].to_vec(), "cut short"),
        (altered, "damaged"),
        (whole[..whole.len() - 1].to_vec(), "cut short"),
        (
            [b"\xef\xbb\xbf", &*whole].concat(),
            "not an exported snapshot",
        ),
        (
            with_value(&whole, "/memory", json!("../../key;1@0:0"))?,
            "manifest is invalid",
        ),
        (
            with_value(
                &whole,
                "/machine/cpuModel",
                json!("max -drive file=/etc/shadow"),
            )?,
            "cpuModel: may hold letters, digits and _.,=+- only",
        ),
        (
            with_value(&whole, "/name", json!("../warm"))?,
            r#"name: "../warm" is not a name"#,
        ),
    ] {
        fs::write(folder.join("bad.fps"), bytes)?;
        run(&receiver, folder, "snapshot import bad.fps")?.refused(&[words])?;
        is_empty(&receiver)?;
    }
    let there = |words| run(&receiver, folder, words);
    there("quota set admin --snapshots 1")?.success()?;
    there("snapshot import warm.fps")?.success()?;
    there("snapshot import warm.fps")?.refused(&["exists"])?;
    there("snapshot import warm.fps --name more")?.refused(&["quota"])
}

#[test]
fn a_full_disk_fails_only_the_transfer() -> anyhow::Result<()> {
    let (sender, disk) = (Cluster::with_guests(1)?, SmallDisk::in_memory(2048 * MIB)?);
    let (folder, receiver) = (sender.folder(), Cluster::start_in(1, disk.folder()?)?);
    boot(&sender, 1, &[("web", &[])])?;
    let digest = memory::write(&sender, "web", "a", 32)?;
    memory::snapshot(&sender, "web", "warm")?;
    run(&sender, folder, "snapshot export warm warm.fps")?.success()?;

    let small = SmallDisk::in_memory(MIB)?;
    fs::write(small.path().join("old"), "kept")?;
    run(&sender, &small.path(), "snapshot export warm old")?.refused(&["No space"])?;
    assert_eq!(script(&small.path(), "ls -A; cat old")?, "old\nkept");

    // The disk fills up after the import was admitted.
    let mut client = command(&receiver, folder, "snapshot import -")
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let (mut input, whole) = (
        client.stdin.take().context("no input")?,
        fs::read(folder.join("warm.fps"))?,
    );
    input.write_all(&whole[..4 << 20])?;
    wait_staged(&receiver, 1)?;
    script(
        &disk.path(),
        &format!("fallocate -l {} filler", disk.free()? - 16 * MIB),
    )?;
    let _may_have_ended = input.write_all(&whole[4 << 20..]);
    drop(input);
    harness::fpagent::Answer::from(client.wait_with_output()?).refused(&["disk"])?;
    run(&receiver, folder, "snapshot import warm.fps")?.refused(&["disk"])?;
    is_empty(&receiver)?;
    fs::remove_file(disk.path().join("filler"))?;
    run(&receiver, folder, "snapshot import warm.fps")?.success()?;
    memory::check(&receiver, 1, "warm", &digest)
}

/// Waits until unfinished imports have written this many bytes.
fn wait_staged(cluster: &Cluster, bytes: u64) -> anyhow::Result<()> {
    wait_for("the import to write", TIMEOUT, || {
        let folders = fs::read_dir(cluster.node(1).data.join("imports/admin"))
            .into_iter()
            .flatten()
            .flatten();
        let files = folders
            .flat_map(|folder| fs::read_dir(folder.path()))
            .flatten()
            .flatten();
        let written: u64 = files
            .flat_map(|file| file.metadata())
            .map(|about| about.blocks() * 512)
            .sum();
        Ok((written >= bytes).then_some(()))
    })
}

#[test]
fn only_missing_layers_pass_through_a_registry() -> anyhow::Result<()> {
    let (sender, receiver) = (Cluster::with_guests(1)?, Cluster::start(1)?);
    let (folder, registry) = (sender.folder(), Registry::start(sender.folder())?);
    let fp = |cluster, words: &str| {
        run(
            cluster,
            folder,
            &words.replace("REGISTRY", &registry.address),
        )
    };
    let moved = |cluster, words| {
        fp(cluster, &format!("{words} -o json"))?.json()?["movedBytes"]
            .as_u64()
            .context("no size")
    };
    boot(&sender, 1, &[("web", &[])])?;
    let first = memory::write(&sender, "web", "a", 32)?;
    memory::snapshot(&sender, "web", "one")?;
    assert_eq!(fp(&sender, "push one team/web")?.code, 2);
    let whole = moved(&sender, "push one REGISTRY/web:v1 --max-layers 2")?;

    let top = script(
        folder,
        &format!(
            "skopeo inspect --raw --tls-verify=false docker://{}/web:v1",
            registry.address
        ),
    )?;
    assert!(top.contains("image.index"), "{top}");

    let largest = script(folder, "ls -S $(find registry -name data) | head -1")?;
    let blob = folder.join(largest.trim());
    let mut bytes = fs::read(&blob)?;
    bytes[1000] ^= 1;
    fs::write(&blob, &bytes)?;
    fp(&receiver, "pull REGISTRY/web:v1")?.refused(&["altered the blob"])?;
    fs::remove_file(&blob)?;
    fp(&receiver, "pull REGISTRY/web:v1")?.refused(&["push"])?;
    is_empty(&receiver)?;
    assert_eq!(
        moved(&sender, "push one REGISTRY/web:v1 --max-layers 2")?,
        bytes.len() as u64
    );

    // A killed client has delivered nearly everything.
    fp(&sender, "snapshot export one one.fps")?.success()?;
    let mut client = command(&receiver, folder, "snapshot import -")
        .stdin(Stdio::piped())
        .spawn()?;
    client
        .stdin
        .as_mut()
        .context("no input")?
        .write_all(&fs::read(folder.join("one.fps"))?[..whole as usize - 100])?;
    wait_staged(&receiver, whole)?;
    client.kill().and_then(|()| client.wait())?;
    is_empty(&receiver)?;
    assert!(moved(&receiver, "pull REGISTRY/web:v1")? < whole);
    memory::check(&receiver, 1, "web-v1", &first)?;

    let second = memory::write(&sender, "web", "b", 16)?;
    memory::snapshot(&sender, "web", "two")?;
    let pushed = fp(&sender, "push two REGISTRY/web:v2 -o json")?.json()?;
    assert!(
        pushed["movedBytes"].as_u64() < pushed["totalBytes"].as_u64(),
        "{pushed}"
    );

    // No layer of v1 with pages that the guest has overwritten is part of v2.
    let alone = fp(&sender, "push two REGISTRY/alone:v2 -o json")?.json()?;
    assert_eq!(pushed["digest"], alone["digest"]);
    script(
        folder,
        &format!(
            "skopeo copy -q --src-tls-verify=false --dest-tls-verify=false docker://{0}/web:v2 docker://{0}/copy",
            registry.address
        ),
    )?;
    assert!(moved(&receiver, "pull REGISTRY/copy")? < 24 * MIB);
    memory::check(&receiver, 1, "copy", &second)
}

#[test]
fn a_push_continues_after_its_client_or_its_agent_was_killed() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    let (folder, registry) = (
        &cluster.folder().to_owned(),
        Registry::start(cluster.folder())?,
    );
    boot(&cluster, 1, &[("web", &[])])?;
    let digest = memory::write(&cluster, "web", "a", 64)?;
    memory::snapshot(&cluster, "web", "warm")?;
    for victim in ["client", "agent"] {
        let reference = format!("{}/{victim}", registry.address);
        let push = format!("push warm {reference} -o json");
        let mut client = command(&cluster, folder, &push).spawn()?;
        let layers = folder.join(format!(
            "registry/docker/registry/v2/repositories/{victim}/_layers/sha256"
        ));
        wait_for("two layers to arrive", TIMEOUT, || {
            Ok(fs::read_dir(&layers).into_iter().flatten().nth(1).map(drop))
        })?;
        if victim == "client" {
            client.kill()?;
        } else {
            cluster.node_mut(1).kill()?;
            cluster.node_mut(1).start()?;
            cluster.node_mut(1).wait_answers()?;
            cluster.wait_online(1)?;
        }
        client.wait()?;
        let pushed = run(&cluster, folder, &push)?.json()?;
        assert!(
            pushed["movedBytes"].as_u64() < pushed["totalBytes"].as_u64(),
            "{pushed}"
        );
        let receiver = Cluster::start(1)?;
        run(&receiver, folder, &format!("pull {reference}"))?.success()?;
        memory::check(&receiver, 1, victim, &digest)?;
    }

    let mut export = command(&cluster, folder, "snapshot export warm -")
        .stdout(Stdio::piped())
        .spawn()?;
    export
        .stdout
        .as_mut()
        .context("no output")?
        .read_exact(&mut [0])?;
    cluster.node_mut(1).kill()?;
    assert!(!export.wait_with_output()?.status.success());
    Ok(())
}
