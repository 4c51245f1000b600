"""The measurements of `deploy/bench.sh archives`, with two clusters and a guest that runs PostgreSQL.

Arguments: the program, the image's folder, and a folder for logs, with Debian's packages hello and tree. Runs in a
network namespace of its own.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .node import MIB, Node, kibibytes, running, timed

REGISTRY = "127.0.0.1:5000"


def shell(script: str) -> str:
    return subprocess.run(["sh", "-ec", script], check=True, stdout=subprocess.PIPE, text=True).stdout


def query(node: Node, vm: str, sql: str) -> str:
    return node.call("exec", vm, "--user", "postgres", "--", "psql", "-Atc", sql).strip()


def transfer(node: Node, *arguments: str) -> None:
    begun, moved = time.monotonic(), node.json(*arguments)["movedBytes"]
    print(f"{' '.join(arguments)}: {moved / MIB:.0f} MiB in {time.monotonic() - begun:.1f} s")


def through_registry(sender: Node, receiver: Node) -> None:
    table = "create table {} as select id, repeat(md5(id::text), 15) from generate_series(1, 100000) id; checkpoint"
    for name in "orders", "more", "random":
        if name == "random":
            sender.shell("db", "head -c 50M /dev/urandom >/dev/shm/random")
        else:
            query(sender, "db", table.format(name))
        sender.snapshot("db", name)
        print(f"{name} adds {sender.json('log', f'@{name}')['items'][0]['addedBytes'] / MIB:.0f} MiB")
        transfer(sender, "push", name, f"{REGISTRY}/db:{name}")
        transfer(receiver, "pull", f"{REGISTRY}/db:{name}")
    shell(f"skopeo copy -q --src-tls-verify=false docker://{REGISTRY}/db:more oci:copy:more")
    receiver.call("fork", "@db-more", "-n", "10", "--name", "copy")
    print("ten forks answer", *(query(receiver, f"copy-{n}", "select count(*) from more") for n in range(1, 11)))
    receiver.remove_vms()


def watched(node: Node, *arguments: str) -> float:
    """Returns the seconds that a command takes, and prints the agent's largest memory meanwhile."""
    os.sync()
    with ThreadPoolExecutor() as pool:
        seconds, most = pool.submit(timed, node.call, *arguments), 0
        while not seconds.done():
            most = max(most, kibibytes(Path(f"/proc/{node.pid}/status"), "RssAnon"))
            time.sleep(0.1)
    print(f"  {arguments[1]}: {seconds.result():.1f} s, the agent has at most {most // 1024} MiB")
    return seconds.result()


def beside_zstd(sender: Node, snapshot: str, logs: Path) -> None:
    rounds = []
    for _ in range(3):
        export = watched(sender, "snapshot", "export", snapshot, "a.fps")
        with running(sender.program, logs, 7882) as receiver:
            import_ = watched(receiver, "snapshot", "import", "a.fps")
        shell("rm -f plain a.zst; sync")
        unpack = timed(shell, "zstd -qd a.fps -o plain")
        os.sync()
        rounds.append((timed(shell, "zstd -q -1 plain -o a.zst") / export, unpack / import_))
    export, import_ = (statistics.median(one[column] for one in rounds) for column in (0, 1))
    print(f"{Path('plain').stat().st_size // MIB} MiB, speed beside zstd -1: export {export:.2f}, import {import_:.2f}")


def compare(node: Node, packages: Path) -> None:
    node.shell("db", "for n in $(seq 100); do mkdir /srv/$n; cd /srv/$n; seq 1000 | split -l 1 -a 3; done")
    expected = set()
    for name in "hello", "tree":
        package = next(packages.glob(f"{name}_*.deb"))
        node.call("fork", "db", "--name", name)
        node.call("cp", str(package), f"{name}:/run/a.deb")
        node.shell(name, "dpkg -i /run/a.deb")
        expected |= set(node.shell(name, f"for f in $(dpkg -L {name}); do [ ! -f $f ] || echo $f; done").split())
    begun, lines = time.monotonic(), node.call("diff", "hello", "tree", "-o", "json").splitlines()
    print(f"diff: {time.monotonic() - begun:.1f} s for {node.shell('db', 'find / -xdev | wc -l').strip()} files")
    found = {one["name"] for one in map(json.loads, lines) if one["kind"] != "folder"}
    print(f"{len(found & expected)} of the packages' {len(expected)} files; others:", *sorted(found - expected))


def main(program: Path, image: Path, logs: Path) -> None:
    settings = {"version": "0.1", "http": {"addr": REGISTRY}, "storage": {"filesystem": {"rootdirectory": "registry"}}}
    Path("registry.yml").write_text(json.dumps(settings))
    serve, quiet = ["docker-registry", "serve", "registry.yml"], subprocess.DEVNULL
    with running(program, logs) as sender:
        sender.boot("db", image, "4G")
        sender.shell("db", "for n in $(seq 300); do pg_isready && break; sleep 1; done")
        with running(program, logs, 7882) as receiver, subprocess.Popen(serve, stdout=quiet, stderr=quiet) as registry:
            try:
                through_registry(sender, receiver)
            finally:
                registry.terminate()
        beside_zstd(sender, "orders", logs)
        sender.shell("db", "cd /dev/shm; tar c /usr | head -c 300M >1; for n in 2 3 4 5 6; do cp 1 $n; done")
        sender.snapshot("db", "large")
        beside_zstd(sender, "large", logs)
        compare(sender, logs)


if __name__ == "__main__":
    paths = [Path(word).resolve() for word in sys.argv[1:]]
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        os.chdir(work)
        main(*paths)
