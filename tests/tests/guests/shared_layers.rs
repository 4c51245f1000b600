//! Container images share the layers that they have in common.

use std::{collections::BTreeSet, fs, os::unix::fs::FileExt as _, thread};

use anyhow::Context as _;
use client::{ask, failure::Failure, reach::Reach};
use harness::{
    cluster::{Cluster, TIMEOUT},
    containers::{Registry, image, image_with, layer, save, save_on_top, script},
    fpagent::Answer,
    guests::shell,
    small_disk::SmallDisk,
    users::Users,
    wait_for,
};
use proto::v1::{self, ImportImageHeader, Reason, import_image_request::Part};
use serde_json::{Value, json};

/// Size of the layer that all tasks have.
const SHARED_BYTES: u64 = 4 << 20;

/// Starts a cluster whose folder has the images `task1.tar` and so on. They differ in the last of four layers.
fn with_tasks(nodes: usize, tasks: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(nodes)?.with_single_copies()?;
    let folder = cluster.folder();
    save(folder, "base.tar", "amd64", &json!({}))?;
    layer(
        folder,
        "shared",
        &format!("head -c {SHARED_BYTES} /dev/urandom >data; md5sum data >sum"),
    )?;
    for name in (1..=tasks).map(|number| format!("task{number}")) {
        layer(folder, &name, &format!("echo {name} >task"))?;
        save_on_top(folder, &name, &["shared", &name])?;
    }
    Ok(cluster)
}

fn import(cluster: &Cluster, name: &str, options: &str) -> anyhow::Result<Answer> {
    image(
        cluster,
        format!("import {name} docker-archive:{name}.tar -o json {options}").trim(),
    )
}

fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<Value> {
    cluster
        .node(1)
        .json(&words.split_whitespace().collect::<Vec<_>>())
}

/// The hashes of an image's disk layers. The lowest has the kernel's modules.
fn hashes(image: &Value) -> Vec<String> {
    let layers = image["diskLayers"].as_array().into_iter().flatten();
    layers
        .filter_map(|layer| Some(layer["sha256"].as_str()?.to_owned()))
        .collect()
}

fn check_in_guest(cluster: &Cluster, name: &str, options: &str) -> anyhow::Result<()> {
    fp(
        cluster,
        &format!("vm create {name} --image {name} --wait --timeout 10m {options}"),
    )?;
    assert_eq!(
        shell(cluster, 1, name, "cd /; md5sum -sc sum && cat task")?.trim(),
        name
    );
    Ok(())
}

/// Checks a failure that may follow lines of progress.
fn assert_fails(answer: &Answer, words: &str) {
    assert!(answer.code == 1 && answer.err.contains(words), "{answer:?}");
}

#[test]
fn an_image_builds_on_the_layers_of_another_node_and_outlives_their_image() -> anyhow::Result<()> {
    let cluster = with_tasks(2, 2)?;
    let first = import(&cluster, "task1", "--request-id once")?.json()?;
    assert_eq!(
        import(&cluster, "task1", "--request-id once")?.json()?["id"],
        first["id"]
    );

    let words = "import task2 docker-archive:task2.tar -o json";
    let second = image_with(
        &cluster,
        words,
        &[("FPAGENT_ADDR", &cluster.node(2).address())],
    )?;
    assert!(
        second.err.contains("reusing layers 1 to 3 of 4"),
        "{second:?}"
    );
    assert_eq!(second.json()?["nodes"], json!(["node2"]));
    assert_eq!(hashes(&second.json()?)[..4], hashes(&first)[..4]);

    fp(&cluster, "image rm task1")?;
    let own = cluster.node(1).data.join("images").join(&hashes(&first)[4]);
    wait_for("the unused layer to go", TIMEOUT, || {
        Ok((!own.exists()).then_some(()))
    })?;
    check_in_guest(&cluster, "task2", "--node node1")
}

#[test]
fn twenty_imports_at_once_download_and_convert_their_base_once() -> anyhow::Result<()> {
    let cluster = &with_tasks(1, 20)?;
    let folder = cluster.folder();
    let registry = Registry::start(folder)?;
    let mut commands = Vec::new();
    for name in (1..=20).map(|number| format!("task{number}")) {
        let location = registry.push(folder, &format!("{name}.tar"), &format!("tasks:{name}"))?;
        commands.push((
            format!("import {name} {location} -o json"),
            format!("{}/caches/{name}", folder.display()),
        ));
    }

    let answers = thread::scope(|scope| {
        let imports = commands.iter().map(|(words, cache)| {
            scope.spawn(move || image_with(cluster, words, &[("XDG_CACHE_HOME", cache)]))
        });
        let imports: Vec<_> = imports.collect();
        imports
            .into_iter()
            .map(|import| import.join().unwrap())
            .collect::<anyhow::Result<Vec<_>>>()
    })?;

    let mut layers = BTreeSet::new();
    for answer in &answers {
        layers.extend(hashes(&answer.json()?));
    }
    assert_eq!(layers.len(), 4 + 20);
    assert_eq!(
        answers
            .iter()
            .filter(|answer| answer.err.contains("converting layer 3"))
            .count(),
        1
    );

    // Each import has a cache of its own, which keeps all that it has downloaded.
    let bytes = |files: &str| {
        script(
            folder,
            &format!("find {files} -type f -size +8k | xargs cat | wc -c"),
        )
    };
    assert_eq!(bytes("caches")?, bytes("registry")?);
    Ok(())
}

#[test]
fn another_owner_gets_no_layer_by_naming_it() -> anyhow::Result<()> {
    let cluster = with_tasks(1, 2)?;
    let of_ann = import(&cluster, "task1", "--owner ann")?.json()?;

    // This archive states the digests of ann's layers, but lacks the content of one.
    script(
        cluster.folder(),
        "cd parts; cp 2.tar shared.tar; tar -cf ../claim.tar *.json *.tar",
    )?;
    assert_fails(
        &import(&cluster, "claim", "--owner bob")?,
        "layer 3 cannot be unpacked",
    );

    let users = Users::of(
        &cluster,
        &[("ann", "operator", "ann"), ("bob", "operator", "bob")],
    )?;
    let address = [format!("https://{}", cluster.node(1).listen).parse()?];
    let reach = |user| Reach::for_user(&address, Some(&users.certs(user)), TIMEOUT);
    tokio::runtime::Runtime::new()?
        .block_on(async { name_foreign_files(&reach("ann")?, &reach("bob")?).await })
        .unwrap();

    // Equal content is still stored once.
    let of_bob = import(&cluster, "task2", "--owner bob")?;
    assert!(!of_bob.err.contains("reusing"), "{of_bob:?}");
    assert_eq!(hashes(&of_bob.json()?)[..4], hashes(&of_ann)[..4]);
    assert!(
        import(&cluster, "task2", "--owner ann")?
            .err
            .contains("reusing")
    );
    Ok(())
}

fn reason<T>(answer: Result<T, Failure>) -> Option<Reason> {
    answer.err().map(|failure| failure.reason)
}

async fn name_foreign_files(ann: &Reach, bob: &Reach) -> Result<(), Failure> {
    let image = ask!(
        ann,
        images.get_image,
        v1::GetImageRequest {
            image: "task1".into(),
            layer: false
        }
    )?;
    let lowest = &image.disk_layers[0];
    let files: Vec<_> = image.files.iter().map(|file| file.sha256.clone()).collect();

    let mut find = v1::FindImageFilesRequest {
        keys: vec![lowest.key.clone()],
        files: files.clone(),
        owner: String::new(),
    };
    assert_eq!(
        ask!(ann, images.find_image_files, find.clone())?
            .disk_layers
            .len(),
        1
    );
    assert_eq!(
        ask!(bob, images.find_image_files, find.clone())?,
        Default::default()
    );
    find.owner = "ann".into();
    assert_eq!(
        reason(ask!(bob, images.find_image_files, find.clone())),
        Some(Reason::NotAllowed)
    );

    for (owner, expected) in [("", Reason::NotFound), ("ann", Reason::NotAllowed)] {
        let read = v1::ReadOutlineRequest {
            sha256: lowest.outline_sha256.clone(),
            owner: owner.into(),
        };
        assert_eq!(
            reason(ask!(bob, images.read_outline, read.clone())),
            Some(expected)
        );

        let mut headers = vec![
            ImportImageHeader {
                name: "claim".into(),
                owner: owner.into(),
                ..Default::default()
            };
            3
        ];
        headers[0].known_kernel.clone_from(&files[0]);
        headers[1].known_initrd.clone_from(&files[1]);
        headers[2].known_disk_layers.push(lowest.sha256.clone());
        for header in headers {
            let request = v1::ImportImageRequest {
                part: Some(Part::Header(header)),
            };
            assert_eq!(
                reason(ask!(
                    bob,
                    images.import_image,
                    tokio_stream::once(request.clone())
                )),
                Some(expected)
            );
        }
    }
    Ok(())
}

#[test]
fn a_full_temporary_folder_harms_nothing_and_an_import_replaces_damaged_files() -> anyhow::Result<()>
{
    let cluster = with_tasks(1, 2)?;
    // An import leaves 64 MiB to other programs.
    let small = SmallDisk::in_memory(70 << 20)?;
    let temporary = small.path();
    let variables = [("TMPDIR", temporary.to_str().context("not UTF-8")?)];
    assert_fails(
        &image_with(
            &cluster,
            "import task1 docker-archive:task1.tar",
            &variables,
        )?,
        "set TMPDIR",
    );
    assert_eq!(fs::read_dir(&temporary)?.count(), 0);

    let first = import(&cluster, "task1", "")?.json()?;
    let images = cluster.node(1).data.join("images");
    // Outlines are the only files that are this small.
    let outlines = script(&images, "find . -type f -size -4k")?;
    for name in outlines.lines().chain([&*hashes(&first)[3]]) {
        fs::File::options()
            .write(true)
            .open(images.join(name))?
            .write_all_at(b"damage", 20)?;
    }

    import(&cluster, "task2", "")?.success()?;
    check_in_guest(&cluster, "task2", "")?;
    check_in_guest(&cluster, "task1", "")
}

#[test]
fn an_image_with_120_layers_is_one_ordinary_file_system() -> anyhow::Result<()> {
    let cluster = with_tasks(1, 2)?;
    let folder = cluster.folder();
    let steps: Vec<_> = (1..=116).map(|number| format!("step{number}")).collect();
    for (previous, step) in steps.iter().enumerate() {
        layer(
            folder,
            step,
            &format!("mkdir many; touch {step} .wh.step{previous} $(seq -f many/{step}-%g 5)"),
        )?;
    }
    let mut chains = Vec::new();
    for name in ["task1", "task2"] {
        let layers: Vec<_> = steps
            .iter()
            .map(String::as_str)
            .chain(["shared", name])
            .collect();
        save_on_top(folder, name, &layers)?;
        chains.push(hashes(&import(&cluster, name, "")?.json()?));
    }
    assert_eq!(chains[1].len(), 11);
    assert_eq!(chains[0][..10], chains[1][..10]);

    check_in_guest(&cluster, "task2", "--disk 20G")?;
    fp(&cluster, "fork task2 --name copy")?;
    // ext4 finds some errors only when it writes.
    let commands = "set -e; cd /; mv many moved; cat moved/*; touch $(seq 420 | sed s,^,moved/,); rm moved/step7-*
        sync; echo step* $(ls moved | wc -l) $(cat /sys/fs/ext4/vda/errors_count)";
    assert_eq!(
        shell(&cluster, 1, "copy", commands)?.trim(),
        "step116 995 0"
    );
    wait_for("the file system to grow", TIMEOUT, || {
        let blocks: u64 = shell(&cluster, 1, "copy", "stat -fc %a /")?
            .trim()
            .parse()?;
        Ok((blocks * 4096 > 19 << 30).then_some(()))
    })
}

#[test]
fn the_result_of_a_build_shares_the_layers_of_its_base() -> anyhow::Result<()> {
    let cluster = with_tasks(1, 1)?;
    let folder = cluster.folder();
    let imported = hashes(&import(&cluster, "task1", "")?.json()?);
    let registry = Registry::start(folder)?;
    registry.push(folder, "task1.tar", "task1")?;

    fs::create_dir(folder.join("app"))?;
    fs::write(
        folder.join("app/Dockerfile"),
        format!("FROM {}/task1\nRUN echo app >/task\n", registry.address),
    )?;
    let built = image(&cluster, "build app --memory 128M --disk 64M -o json")?;
    assert!(
        hashes(&built.json()?["image"]).starts_with(&imported)
            && !built.err.contains("downloading"),
        "{built:?}"
    );
    check_in_guest(&cluster, "app", "")
}
