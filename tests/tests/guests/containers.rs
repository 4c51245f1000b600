//! Container images are imported, booted and forked.

use std::io::{Read as _, Write as _};

use harness::{
    cluster::Cluster,
    containers::{Registry, image, save, script},
    guests::{connect, published, shell},
};
use serde_json::json;

/// Serves what it was started with. Notes SIGUSR1, and ends with 3 when the server ends.
const SERVE: &str = r#"echo "$0 $WORD $(id -u):$(id -g) $PWD $(ls /gone 2>&-)." | tee index.html >/dev/stdout
    trap 'touch stopped; exit' USR1; httpd -f & echo $! >pid; wait; exit 3"#;

#[test]
fn an_image_from_a_registry_runs_its_entry_point_in_ten_forks() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let (folder, node) = (cluster.folder(), cluster.node(1));
    let fp = |words: &str| node.fp(&words.split(' ').collect::<Vec<_>>())?.success();
    let config = json!({
        "Entrypoint": ["sh", "-c", SERVE], "Cmd": ["argument"], "Env": ["WORD=hello"],
        "User": "web", "WorkingDir": "/srv", "StopSignal": "SIGUSR1", "OnBuild": null,
    });
    save(folder, "web.tar", "amd64", &config)?;
    let registry = Registry::start(folder)?;
    let location = registry.push(folder, "web.tar", "team/web:1")?;
    image(&cluster, &format!("import web {location}"))?.success()?;

    fp("vm create web --image web --publish 80 --wait")?;
    fp("vm wait web --for port:80")?;
    fp("fork web -n 10")?;
    let expected = "argument hello 70:71 /srv .";
    for number in 1..=10 {
        let mut connection = connect(published(&cluster, 1, &format!("web-{number}"), 80)?)?;
        connection.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer)?;
        assert!(answer.contains(expected), "{answer}");
    }
    assert!(node.fp(&["logs", "web"])?.out.contains(expected));
    assert_eq!(
        shell(&cluster, 1, "web-1", "echo $WORD $PWD $(hostname)")?.trim(),
        "hello /srv web-1"
    );

    shell(
        &cluster,
        1,
        "web-1",
        "(sleep 2; kill $(cat pid)) >&- 2>&- &",
    )?;
    assert_eq!(node.fp(&["vm", "wait", "web-1", "--for", "exit"])?.code, 3);

    fp("vm stop web-2")?;
    fp("vm start web-2")?;
    shell(&cluster, 1, "web-2", "test -e stopped").map(drop)
}

#[test]
fn files_of_all_kinds_are_imported_and_mistakes_leave_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let folder = cluster.folder();
    save(folder, "a.tar", "amd64", &json!({"Cmd": ["missing"]}))?;
    save(folder, "arm.tar", "arm64", &json!(null))?;
    script(
        folder,
        "skopeo copy -q --dest-compress-format zstd docker-archive:a.tar oci:layout:a
         skopeo copy -q docker-archive:arm.tar oci:layout:arm
         gzip -k a.tar; head -c 100000 a.tar >short.tar",
    )?;
    let registry = Registry::start(folder)?;
    let arm = registry.push(folder, "arm.tar", "small:arm")?;

    let refused = |location: &str, words: &[&str]| {
        image(&cluster, &format!("import x {location}"))?.refused(words)
    };
    refused(&arm, &["linux/arm64", "--platform linux/amd64"])?;
    refused(&format!("{arm}2"), &["small:arm2", "no such image or tag"])?;
    refused("oci:layout", &["\"a\", \"arm\""])?;
    refused("oci:parts", &["index.json"])?;
    refused("docker-archive:short.tar", &["truncated"])?;
    script(folder, "rm config.json")?;
    refused(&arm, &["denies access", "docker login"])?;
    drop(registry);
    refused(&arm, &["cannot be reached"])?;
    assert_eq!(cluster.node(1).json(&["image", "ls"])?["items"], json!([]));

    image(&cluster, "import layout oci:layout:a")?.success()?;
    image(&cluster, "import saved docker-archive:a.tar.gz:small")?.success()?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "v", "--image", "layout"])?
        .success()?;
    assert_eq!(node.fp(&["vm", "wait", "v", "--for", "exit"])?.code, 127);
    assert!(
        node.fp(&["logs", "v"])?
            .out
            .contains("cannot start the entry point: missing")
    );
    Ok(())
}
