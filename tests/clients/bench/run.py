"""The measurements of `deploy/bench.sh http`. The image `debian` has nginx and PostgreSQL.

Guests run on node1, and all clients call node2. The competitors of a measurement take turns.
"""

import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import httpx
from e2b import Sandbox

import forkypig
from bench.database import DATA
from support import REPOSITORY, URL, data, fp, shell, until, use_new_key

ROUNDS, MIB = (3, 64) if "--quick" in sys.argv else (11, 1024)
NODES = [Path(os.environ["FP_DATA_DIR"]).with_name(name) for name in ("node1", "node2")]
samples = {}


def note(name, value):
    samples.setdefault(name, []).append(value)


@contextmanager
def timed(name):
    time.sleep(0.5)
    begun = time.monotonic()
    yield
    note(f"{name}, ms", 1000 * (time.monotonic() - begun))


def prepare():
    fp("vm", "create", "db", "--image", "debian", "--memory", "512M", "--node", "node1", "--publish", 80, "--wait",
       "--timeout", "10m")
    fp("vm", "wait", "db", "--for", "port:5432", "--timeout", "5m")
    shell("db", "sed -i s/scram-sha-256/trust/ /etc/postgresql/*/main/pg_hba.conf; systemctl reload postgresql")
    shell("db", "ln -sf /dev/null /var/log/nginx/access.log; systemctl restart nginx")
    for database in "postgres", "template1":
        fp("exec", "db", "--user", "postgres", "--", "psql", database, "-c", DATA, "-c", "checkpoint")
    shell("db", "bash -lc sync")
    fp("snapshot", "create", "db", "db")


def first_output():
    fp("snapshot", "warm", "@db", "-n", 1)
    for _ in range(ROUNDS):
        with timed("Sandbox.create and a command"):
            (parent := Sandbox.create("db")).commands.run("echo")
        with timed("Sandbox.fork and a command"):
            (child := parent.fork()[0]).commands.run("echo")
        assert child.kill() and parent.kill()
        for source, name in ("@db", "parent"), ("parent", "child"):
            with timed(f"fpagent fork {source} and exec"):
                fp("fork", source, "--name", name)
                fp("exec", name, "--", "bash", "-lc", "echo")
        fp("vm", "rm", "--force", "parent", "child")


def memory(node, field):
    status = Path("/proc", (node / "agent.pid").read_text().strip(), "status").read_text()
    return int(re.search(rf"{field}:\s*(\d+)", status)[1]) / 1024


def transfer():
    with Sandbox.create("db", timeout=3600) as sandbox:
        for node in NODES:
            Path("/proc", (node / "agent.pid").read_text().strip(), "clear_refs").write_text("5")
        before, piece = [memory(node, "VmRSS") for node in NODES], os.urandom(1 << 20)
        with timed(f"upload of {MIB} MiB"):
            sandbox.files.write("large", (piece for _ in range(MIB)))
        with timed(f"download of {MIB} MiB"):
            assert sum(map(len, sandbox.files.read("large", format="stream"))) == MIB << 20
        for node, rest in zip(NODES, before):
            note(f"peak growth of the agent of {node.name} meanwhile, MiB", memory(node, "VmHWM") - rest)


def requests():
    fp("vm", "expose", "db", 80)
    direct = "http://{address}:{port}".format(**data("vm", "show", "db")["ports"][0])
    for _ in range(3):
        for name, url in ("web address", URL), ("published port", direct):
            report = subprocess.check_output(["wrk", "-t1", "-c16", "-d5", "-HHost: 80-db.localhost", url], text=True)
            assert "Non-2xx" not in report, report
            note(f"{name}, requests a second", float(re.search(r"Requests/sec:\s*(\S+)", report)[1]))


def wake():
    with forkypig.Cluster() as cluster, cluster.create("nap", "tiny", sleep_after=3600) as vm, httpx.Client() as http:
        vm.run("cd /tmp; echo >index.html; httpd")
        vm.expose(80)
        for _ in range(ROUNDS):
            for name, steps in ("resume", "r"), ("resume and a request", "rg"), ("a request that wakes", "g"):
                vm.suspend()
                with timed(name):
                    if "r" in steps:
                        vm.resume()
                    if "g" in steps:
                        http.get(URL, headers={"host": "80-nap.localhost"}).raise_for_status()


def databases():
    fp("snapshot", "warm", "@db", "-n", 2)
    until(lambda: data("snapshot", "show", "@db")["ready"] >= 2)
    fixture = re.findall(r"```python\n(.*?)```", (REPOSITORY / "clients/python/README.md").read_text(), re.DOTALL)[-1]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "conftest.py").write_text(fixture)
        Path(folder, "test_it.py").write_text(Path(__file__).with_name("database.py").read_text())
        for way in "fork", "copied_database", "loaded_database":
            with timed(f"50 tests with a {way.replace('_', ' ')} each"):
                subprocess.run([sys.executable, "-m", "pytest", "-q", "-n2", "-k", way], cwd=folder, check=True)


use_new_key()
os.environ.update(E2B_API_URL=URL, FPAGENT_ADDR=f"unix://{NODES[1]}/agent.sock")
for step in prepare, first_output, requests, wake, databases, transfer:
    step()
    for name, values in samples.items():
        print(f"{name}: {statistics.median(values):.0f} ({min(values):.0f} to {max(values):.0f})", flush=True)
    samples.clear()
