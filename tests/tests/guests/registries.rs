//! Pulls from and pushes to registries that fail, limit requests, or need a proxy or an authority of their own.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    containers::{image, image_with, save, script},
    repository,
};
use serde_json::json;

/// tests/tests/guests/unreliable_registry.py, with the image `small` in a cluster's folder.
struct Unreliable {
    process: Child,
    port: String,
}

impl Unreliable {
    fn start(cluster: &Cluster, options: &[&str]) -> anyhow::Result<Self> {
        if !cluster.folder().join("layout").exists() {
            save(cluster.folder(), "a.tar", "amd64", &json!({"Cmd": ["sh"]}))?;
            script(
                cluster.folder(),
                "skopeo copy -q docker-archive:a.tar oci:layout",
            )?;
        }

        let mut process = Command::new("python3")
            .arg(repository().join("tests/tests/guests/unreliable_registry.py"))
            .args(options)
            .current_dir(cluster.folder())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(process.stdout.take().context("no output")?);
        let port = output.lines().next().context("no port")??;
        Ok(Self { process, port })
    }
}

impl Drop for Unreliable {
    fn drop(&mut self) {
        let _has_ended = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[test]
fn a_pull_is_repeated_resumed_and_kept() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let (folder, registry) = (cluster.folder(), Unreliable::start(&cluster, &[])?);
    let (mirror, requests) = (
        format!("http://127.0.0.1:{}", registry.port),
        folder.join("requests"),
    );
    let name = format!("127.0.0.1:{}/small", registry.port);

    fs::write(folder.join("token-server-fails"), "")?;
    image(&cluster, &format!("import x docker://{name}"))?.refused(&["token server failed"])?;
    fs::remove_file(folder.join("token-server-fails"))?;
    image(&cluster, &format!("import a docker://{name}"))?.success()?;
    let seen = fs::read_to_string(&requests)?;
    for answer in ["429 manifests", "cut blobs", "206 blobs"] {
        assert!(seen.contains(answer), "{answer}: {seen}");
    }
    fs::remove_file(&requests)?;
    // The proxy keeps the pull on this machine if the mirror fails.
    let closed = [("HTTPS_PROXY", "http://127.0.0.1:1")];
    let words = format!("import b docker://small --registry-mirror {mirror}");
    image_with(&cluster, &words, &closed)?.success()?;
    assert!(!fs::read_to_string(&requests)?.contains("blobs"));

    drop(registry);
    script(
        folder,
        &format!("mkdir app; echo FROM {name} >app/Dockerfile"),
    )?;
    let build = "build app --memory 128M --disk 64M";
    image(&cluster, build)?.success()?;
    let pulled = image(&cluster, &format!("{build} --pull"))?;
    assert!(
        pulled.code == 1 && pulled.err.contains("cannot be reached"),
        "{pulled:?}"
    );
    Ok(())
}

#[test]
fn a_registry_is_reached_through_a_proxy_with_a_private_authority() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let folder = cluster.folder();
    let made = rcgen::generate_simple_self_signed(["registry.test".to_owned()])?;
    fs::write(folder.join("ca.crt"), made.cert.pem())?;
    fs::write(folder.join("key"), made.signing_key.serialize_pem())?;
    let registry = Unreliable::start(&cluster, &["--proxy"])?;
    let proxy = format!("http://127.0.0.1:{}", registry.port);
    let import = |name: &str, more: &[(&str, &str)]| {
        let variables = [&[("HTTPS_PROXY", &*proxy), ("https_proxy", &*proxy)], more].concat();
        let words = format!("import {name} docker://registry.test/small");
        image_with(&cluster, &words, &variables)
    };
    import("a", &[])?.refused(&["certificate"])?;
    import("a", &[("SSL_CERT_FILE", "ca.crt")])?.success()?;
    script(
        folder,
        "mkdir -p certs.d/registry.test; mv ca.crt certs.d/registry.test/",
    )?;
    import("b", &[])?.success().map(drop)
}

#[test]
fn a_push_outlasts_denials_rate_limits_and_an_expired_token() -> anyhow::Result<()> {
    let cluster = harness::archives::with_export()?;
    let registry = Unreliable::start(&cluster, &[])?;

    let push = format!("push warm 127.0.0.1:{}/new", registry.port);
    let pushed = harness::archives::run(&cluster, cluster.folder(), &push)?;
    pushed.success()?;

    assert!(
        pushed.err.contains("waiting 2 s") && !pushed.err.contains("waiting 1 s"),
        "{pushed:?}"
    );
    let seen = fs::read_to_string(cluster.folder().join("requests"))?;
    for answer in [
        "403 blobs",
        "429 uploads",
        "401 blobs",
        "503 token",
        "201 manifests",
    ] {
        assert!(seen.contains(answer), "{answer}: {seen}");
    }
    Ok(())
}

#[test]
fn a_mirror_that_lacks_a_layer_is_followed_by_the_next() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let partial = Unreliable::start(&cluster, &["--no-blobs"])?;
    let whole = Unreliable::start(&cluster, &[])?;

    let words = format!("import a docker://127.0.0.1:{}/small", partial.port);
    let pulled = image(&cluster, &words)?;
    assert!(
        pulled.code == 1 && pulled.err.contains("lacks a part of the image"),
        "{pulled:?}"
    );

    let mirrors = [&partial, &whole]
        .map(|mirror| format!("--registry-mirror http://127.0.0.1:{}", mirror.port));
    let words = format!("import a docker://small {}", mirrors.join(" "));
    let pulled = image_with(&cluster, &words, &[("HTTPS_PROXY", "http://127.0.0.1:1")])?;
    assert!(
        pulled.code == 0 && pulled.err.contains("is skipped"),
        "{pulled:?}"
    );
    Ok(())
}

#[test]
fn an_identity_token_is_exchanged_behind_a_gateway() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let registry = Unreliable::start(&cluster, &["--identity-token"])?;
    let gateway = Unreliable::start(&cluster, &["--gateway", &registry.port])?;
    let [registry_at, gateway_at] =
        [&registry, &gateway].map(|one| format!("127.0.0.1:{}", one.port));

    let import = |name: &str| {
        image(
            &cluster,
            &format!("import {name} docker://{gateway_at}/outer"),
        )
    };
    import("a")?.refused(&[&format!("redirects to {registry_at}, which denies")])?;

    for (name, server) in [("a", &registry_at), ("b", &gateway_at)] {
        let logins = json!({"auths": {server: {"identitytoken": "secret"}}});
        fs::write(cluster.folder().join("config.json"), logins.to_string())?;
        import(name)?.success()?;
    }
    Ok(())
}
