"""Both packages use the saved login, and give forks a lease, labels and the queue."""

import subprocess

import forkypig
import pytest

from support import CLIENT, URL, data, new_key, until


@pytest.fixture(autouse=True)
def only_a_login(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("FORKYPIG_URL", raising=False)
    monkeypatch.delenv("FORKYPIG_KEY", raising=False)
    subprocess.run([CLIENT, "login", URL], input=new_key().encode(), check=True)


def machines():
    return data("vm", "ls")["items"]


def test_python_deletes_the_forks_of_a_lease_with_its_block():
    with forkypig.Cluster() as cluster, cluster.lease() as lease:
        cluster.snapshot("base").fork(lease=lease, labels={"suite": "unit"}, queue=30)
        assert [vm["labels"] for vm in machines()] == [{"suite": "unit"}]
    until(lambda: not machines())


def test_the_forks_of_a_typescript_program_end_after_it(node):
    node("""
        import { Cluster } from "forkypig";
        const cluster = new Cluster();
        const lease = await cluster.lease({ ttlMs: 10_000 });
        await (await cluster.snapshot("base")).fork({ lease, labels: { suite: "unit" }, queueMs: 30_000 });
        process.exit(0);
    """)
    assert [vm["labels"] for vm in machines()] == [{"suite": "unit"}]
    until(lambda: not machines())
