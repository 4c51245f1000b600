"""The alert rules and the dashboard in deploy/monitoring, with a real Prometheus that scrapes the cluster."""

import json
import os
import shutil
import socket
import subprocess

import httpx
import pytest
from e2b import Sandbox

from support import REPOSITORY, data, until

MONITORING = REPOSITORY / "deploy/monitoring"


def program(name):
    unpacked = [f"{REPOSITORY}/.local/{package}/usr/bin" for package in ("prometheus", "promtool")]
    return shutil.which(name, path=os.pathsep.join([*unpacked, os.environ["PATH"]]))


@pytest.fixture
def prometheus(tmp_path):
    certs = f"{os.environ['FP_DATA_DIR']}/certs/admin"
    files = {f"{name}_file": f"{certs}/{name}.pem" for name in ("ca", "cert", "key")}
    job = {
        "job_name": "fpagent",
        "scheme": "https",
        "static_configs": [{"targets": [node["address"] for node in data("node", "ls")["items"]]}],
        "tls_config": {**files, "server_name": "agent.forkypig"},
    }
    settings = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(MONITORING / "alerts.yml")],
        "scrape_configs": [job],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps(settings))

    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with subprocess.Popen([program("prometheus"), *options], cwd=tmp_path) as server:
        try:
            client = httpx.Client(base_url=f"http://{address}", transport=httpx.HTTPTransport(retries=6))
            until(lambda: client.get("/-/ready").is_success)
            yield lambda path, **query: client.get(f"/api/v1/{path}", params=query).raise_for_status().json()["data"]
        finally:
            server.terminate()


def test_alerts_fire_when_they_should():
    subprocess.run([program("promtool"), "test", "rules", MONITORING / "alerts.test.yml"], check=True)


def test_every_query_has_data(prometheus):
    with Sandbox.create() as sandbox:
        sandbox.pause()

    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    # Without its threshold, a rule has a value also in a healthy cluster.
    (group,) = prometheus("rules")["groups"]
    queries += [rule["query"].rsplit(" ", 2)[0] for rule in group["rules"]]

    for query in queries:
        query = query.replace("$__rate_interval", "1m").replace("$instance", ".*")
        print(query)
        until(lambda: prometheus("query", query=query)["result"])
    until(lambda: all(rule["health"] == "ok" for rule in prometheus("rules")["groups"][0]["rules"]))
