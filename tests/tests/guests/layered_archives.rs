//! Snapshots of images with a common layer travel between clusters, which send and store that layer once.

use std::fs;

use anyhow::Context as _;
use archive::{
    manifest::Manifest,
    record::{Decoder, Record},
};
use harness::{
    archives::{is_empty, run},
    cluster::Cluster,
    containers::{Registry, image, script},
    guests::shell,
    soundness::items,
    task_images::{BASE_BYTES, base_files, check, fp, import},
    users::Users,
};

/// A cluster with an image and a snapshot for each name. The snapshot has `-changed` appended to `/task`.
fn sender(names: &[&str]) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(1)?;
    for name in names {
        import(&cluster, "base", name)?;
        fp(
            &cluster,
            &format!("vm create {name} --image {name} --memory 128M --wait"),
        )?;
        shell(&cluster, 1, name, "echo -changed >>/task")?;
        fp(&cluster, &format!("snapshot create {name} {name}"))?;
        fp(&cluster, &format!("vm rm --force {name}"))?;
    }
    Ok(cluster)
}

#[test]
fn files_carry_a_shared_layer_once() -> anyhow::Result<()> {
    let sender = sender(&["one", "two"])?;
    let receiver = Cluster::start(2)?;
    let folder = sender.folder();
    let there = |words| run(&receiver, folder, words);

    fp(&sender, "snapshot export one one.fps")?;
    fp(&sender, "snapshot export two two.fps --since one")?;
    let whole = fs::metadata(folder.join("one.fps"))?.len();
    let changes = fs::metadata(folder.join("two.fps"))?.len();
    println!("whole: {whole}, since: {changes}");
    assert!(changes + BASE_BYTES < whole);

    there("snapshot import two.fps")?.refused(&["--since"])?;
    is_empty(&receiver)?;
    there("snapshot import one.fps")?.success()?;
    there("snapshot import two.fps")?.success()?;
    there("snapshot import two.fps --disk-only --name cold")?.success()?;
    assert_eq!(base_files(&receiver, 1)?.len(), 1);

    fp(&receiver, "snapshot rm one")?;
    fp(&receiver, "fork @two --name warm --node node2")?;
    check(&receiver, "warm", "two-changed")?;
    fp(
        &receiver,
        "vm create cold --image cold --memory 128M --wait",
    )?;
    check(&receiver, "cold", "two-changed")?;

    // The sender recognizes its own image, although the archive has no origins.
    fp(&sender, "snapshot import one.fps --name back")?;
    assert_eq!(items(&sender, "image")?.len(), 2);

    fp(&sender, "snapshot export two two.qcow2 --disk-only")?;
    script(
        folder,
        "qemu-img convert two.qcow2 raw; /sbin/debugfs -R 'cat data' raw | cmp - base/parts/data",
    )?;
    Ok(())
}

#[test]
fn a_registry_stores_a_shared_layer_once() -> anyhow::Result<()> {
    let sender = sender(&["one", "two"])?;
    let receiver = Cluster::start(1)?;
    let folder = sender.folder();
    let registry = Registry::start(folder)?;
    image(
        &receiver,
        &format!("import one docker-archive:{}/one.tar", folder.display()),
    )?
    .success()?;

    for (cluster, command, tag, has_base) in [
        (&sender, "push one", "one", false),
        (&sender, "push two", "two", true),
        (&receiver, "pull", "two", true),
    ] {
        let words = format!("{command} {}/tasks:{tag} -o json", registry.address);
        let transfer = run(cluster, folder, &words)?.json()?;
        let total = transfer["totalBytes"].as_u64().context("no size")?;
        let moved = transfer["movedBytes"].as_u64().context("no size")?;
        println!("{command}: {moved} of {total}");
        assert_eq!(total - moved > BASE_BYTES, has_base);
    }

    assert_eq!(base_files(&receiver, 1)?.len(), 1);
    fp(&receiver, "fork @tasks-two --name copy")?;
    check(&receiver, "copy", "two-changed")
}

/// Returns an archive without the first part of its image's lowest layer. `change` gets the manifest and that layer's key.
fn without_header(archive: &[u8], change: impl Fn(&mut Manifest, u64)) -> anyhow::Result<Vec<u8>> {
    let mut decoder = Decoder::default();
    decoder.push(archive);
    let Some(Record::Manifest(json)) = decoder.take()? else {
        anyhow::bail!("no manifest");
    };

    let mut manifest = Manifest::parse(&json)?;
    let lowest = manifest.image.disk_layers[0];
    change(&mut manifest, lowest);

    let mut changed = Record::Manifest(serde_json::to_vec(&manifest)?)
        .encode()?
        .to_vec();
    while let Some(record) = decoder.take()? {
        if !matches!(record, Record::Part { file, index: 0, .. } if file == lowest) {
            changed.extend_from_slice(&record.encode()?);
        }
    }
    Ok(changed)
}

#[test]
fn an_owner_gets_no_layer_by_naming_it() -> anyhow::Result<()> {
    let cluster = sender(&["one"])?;
    let users = Users::of(&cluster, &[("bob", "operator", "bob")])?;
    let file = cluster.folder().join("one.fps").display().to_string();
    let import = || users.run(cluster.node(1), "bob", &["snapshot", "import", &file]);
    fp(&cluster, "snapshot export one one.fps")?;
    let whole = fs::read(&file)?;

    fs::write(&file, without_header(&whole, |_, _| {})?)?;
    import()?.refused(&["lacks 1 segments"])?;

    // This archive is complete, and gives zeros the hash of the layer.
    let zeroed = without_header(&whole, |manifest, key| {
        manifest.files.entry(key).and_modify(|layer| {
            layer.parts.clear();
            layer.data_bytes = 0;
        });
    })?;
    fs::write(&file, zeroed)?;
    import()?.refused(&["header"])?;
    assert_eq!(items(&cluster, "image")?.len(), 1);

    fs::write(&file, whole)?;
    import()?.success()?;
    assert_eq!(base_files(&cluster, 1)?.len(), 1);
    Ok(())
}
