//! The HTTP gateway. Most of its tests are in `tests/clients`, because real clients make the requests.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Context as _;
use harness::{
    cluster::TIMEOUT, containers::Registry, fixtures::Fixture, gateway::Gateways, guests::amount,
    wait_for,
};

fn with_debian() -> anyhow::Result<Gateways> {
    let gateways = Gateways::start(2, &[])?;
    gateways.cluster.import("tiny", "")?;
    gateways.cluster.import_fixture(Fixture::Debian)?;
    Ok(gateways)
}

#[test]
fn the_python_client_of_e2b_uses_a_sandbox() -> anyhow::Result<()> {
    Gateways::with_small_image(1, "web")?.pytest(&["test_one_sandbox.py"])
}

#[test]
fn sandboxes_stay_reachable_while_the_authority_is_replaced() -> anyhow::Result<()> {
    Gateways::with_small_image(2, "web")?.pytest(&["test_new_authority.py"])
}

#[test]
fn the_clients_of_e2b_work_unchanged() -> anyhow::Result<()> {
    // deploy/test.sh sets this, and reports the skipped client. The table needs the results of all clients.
    let selection = match std::env::var_os("FP_TEST_WITHOUT_NODE") {
        Some(_) => "--ignore=e2b_clients/test_typescript.py",
        None => "--table",
    };
    with_debian()?.pytest(&["e2b_clients", selection])
}

#[test]
fn json_ports_sleep_the_python_package_and_mcp_work() -> anyhow::Result<()> {
    let gateways = with_debian()?;
    let registry = Registry::start(gateways.cluster.folder())?;
    assert!(
        gateways
            .python(&["-m", "pytest", "gateway"])
            .env("FP_REGISTRY", &registry.address)
            .status()?
            .success()
    );
    Ok(())
}

#[test]
fn the_client_only_program_works_with_keys() -> anyhow::Result<()> {
    let gateways = Gateways::start(2, &[])?;
    gateways.cluster.import("tiny", "")?;
    gateways.pytest(&["test_login.py"])
}

#[test]
fn a_laptop_works_through_proxies() -> anyhow::Result<()> {
    with_debian()?.pytest(&["laptop"])
}

#[test]
fn both_packages_and_mcp_over_http_work() -> anyhow::Result<()> {
    let gateways = Gateways::start(2, &[])?;
    gateways.cluster.import("tiny", "")?;
    gateways.pytest(&["packages"])
}

#[test]
fn sandboxes_wait_for_room_and_prometheus_sees_it() -> anyhow::Result<()> {
    let gateways = Gateways::start(2, &[])?;
    gateways.cluster.import("tiny", "")?;
    gateways.pytest(&["load"])
}

#[test]
fn no_call_for_sandboxes_fails_when_the_leader_is_killed() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(3, &[])?;
    gateways.cluster.import("tiny", "")?;
    let count = amount("FP_SANDBOXES", 12).to_string();
    let mut crowd = gateways
        .python(&["crowd.py", &count])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(crowd.stdout.take().context("no output")?).lines();
    let leader = lines
        .next()
        .context("the clients have ended early")??
        .parse()?;
    let agent = gateways.cluster.node_mut(leader);
    agent.kill()?;
    agent.start()?;
    assert!(crowd.wait()?.success());
    Ok(())
}

#[test]
fn streams_outlive_restarts_of_agents_and_a_move() -> anyhow::Result<()> {
    let mut gateways = Gateways::with_small_image(3, "root")?;

    let mut client = gateways
        .python(&["interrupted.py"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut done = client.stdin.take().context("no input")?;
    for line in BufReader::new(client.stdout.take().context("no output")?).lines() {
        let line = line?;
        let (order, node) = line.split_once(' ').context("no node")?;
        let agent = gateways.cluster.node_mut(node.parse()?);
        match order {
            "kill" => agent.kill()?,
            "terminate" => agent.terminate()?,
            _ => {
                agent.start()?;
                agent.wait_answers()?;
                gateways.cluster.wait_online(3)?;
            }
        }
        writeln!(done)?;
    }

    assert!(client.wait()?.success());
    Ok(())
}

/// Writes a new certificate and its key. Windows programs save text like this.
pub(super) fn write_certificate(folder: &Path) -> anyhow::Result<()> {
    let made =
        rcgen::generate_simple_self_signed(["localhost", "api.localhost"].map(str::to_owned))?;
    fs::write(folder.join("trusted.pem"), made.cert.pem())?;
    fs::write(
        folder.join("cert.pem"),
        format!("\u{feff}{}", made.cert.pem().replace('\n', "\r\n")),
    )?;
    Ok(fs::write(
        folder.join("key.pem"),
        made.signing_key.serialize_pem(),
    )?)
}

/// Writes and reads a file as E2B's clients do without `E2B_VOLUME_API_URL`.
fn use_a_volume_at_its_domain(address: &str, trusted: &str, key: &str) -> anyhow::Result<()> {
    let curl = |token: &str, arguments: &[&str]| -> anyhow::Result<Vec<u8>> {
        let output = Command::new("curl")
            .args(["-sSf", "--cacert", trusted, "--oauth2-bearer", token])
            .args(["--noproxy", "*", "--connect-to", "::127.0.0.1:"])
            .args(arguments)
            .output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(output.stdout)
    };

    let url = format!(
        "https://{}/volumes",
        address.replace("127.0.0.1", "localhost")
    );
    let json = "content-type: application/json";
    let created = curl(key, &["-H", json, "-d", r#"{"name":"work"}"#, &url])?;
    let volume: serde_json::Value = serde_json::from_slice(&created)?;
    let [domain, id, token] =
        ["domain", "volumeID", "token"].map(|field| volume[field].as_str().unwrap_or_default());

    let url = format!("https://api.{domain}/volumecontent/{id}/file?path=/note");
    curl(token, &["--http1.1", "-X", "PUT", "-d", "kept", &url])?;
    assert_eq!(curl(token, &["--http2", &url])?, b"kept");
    Ok(())
}

#[test]
fn tls_is_required_outside_loopback_and_its_certificate_is_reloaded() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let [certificate, key, trusted] =
        ["cert", "key", "trusted"].map(|name| format!("{}/{name}.pem", folder.path().display()));
    write_certificate(folder.path())?;
    let Gateways {
        mut cluster,
        addresses,
    } = Gateways::start(1, &["--http-cert", &certificate, "--http-key", &key])?;
    let url = format!(
        "https://{}/openapi.json",
        addresses[0].replace("127.0.0.1", "localhost")
    );
    let get = |version: &str| -> anyhow::Result<String> {
        let options = [
            "-s",
            "-o",
            "/dev/null",
            "-w",
            "%{http_version} %{http_code}",
            "--cacert",
            &trusted,
        ];
        Ok(String::from_utf8(
            Command::new("curl")
                .args(options)
                .args([version, &url])
                .output()?
                .stdout,
        )?)
    };
    assert_eq!([get("--http1.1")?, get("--http2")?], ["1.1 200", "2 200"]);

    let created = cluster
        .node(1)
        .fp(&["key", "create", "ann", "--role", "operator"])?;
    use_a_volume_at_its_domain(&addresses[0], &trusted, created.out.trim())?;

    fs::write(&key, "half written")?;
    wait_for("a warning", TIMEOUT, || {
        Ok(cluster
            .node(1)
            .log_text()
            .find("keeps its previous certificate"))
    })?;
    assert_eq!(get("--http2")?, "2 200");
    write_certificate(folder.path())?;
    wait_for("the new certificate", TIMEOUT, || {
        Ok((get("--http2")? == "2 200").then_some(()))
    })?;

    let agent = cluster.node_mut(1);
    agent.terminate()?;
    agent.set_options(&["--http", "0.0.0.0:1"]);
    agent.start()?;
    assert!(
        agent
            .wait_end()?
            .contains("plain HTTP is allowed on loopback only")
    );
    Ok(())
}

#[test]
fn requests_above_a_keys_rate_are_refused() -> anyhow::Result<()> {
    let Gateways { cluster, addresses } = Gateways::start(1, &["--http-rate", "2"])?;
    for name in ["ann", "bob"] {
        let key = cluster
            .node(1)
            .fp(&["key", "create", name, "--role", "viewer"])?
            .out;
        let options = [
            "-s",
            "-w",
            "%{stderr}%{http_code} ",
            "--oauth2-bearer",
            key.trim(),
        ];
        let url = format!("http://{}/v2/sandboxes?round=[1-50]", addresses[0]);
        let codes =
            String::from_utf8(Command::new("curl").args(options).arg(url).output()?.stderr)?;
        assert!(
            codes.starts_with("200 200 ") && codes.contains("429"),
            "{codes}"
        );
    }
    Ok(())
}
