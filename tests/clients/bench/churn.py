"""Runs episodes with E2B's client while ephemeral nodes come, go and restart. Then lets a host vanish."""

import argparse
import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from e2b import Sandbox

from bench import cluster
from bench.episodes import SHELL, Stage, numbers_for
from support import data, fp, until

EPHEMERAL_NODES = 3
FIRST_PORT = 7850


class Host:
    """An ephemeral node. Its agent runs as a child of this program."""

    numbers = itertools.count(1)

    def __init__(self, token: str) -> None:
        number = next(self.numbers)
        self.name = f"spot{number}"
        self.home = cluster.HOME / self.name
        self.socket = self.home / "agent.sock"

        address = f"127.0.0.1:{FIRST_PORT + number}"
        fp("join", "--data-dir", self.home, "--name", self.name, "--listen", address, "--token", token)
        self.start()

    def start(self) -> None:
        command = [os.environ["FPAGENT"], "run", "--data-dir", str(self.home), "--socket", str(self.socket)]
        with (cluster.HOME / f"{self.name}.log").open("a") as log:
            self.agent = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        until(lambda: data("node", "show", self.name)["state"] == "online")

    def kill_and_restart(self) -> None:
        self.agent.kill()
        self.agent.wait()
        time.sleep(2)
        self.start()

    def leave(self) -> None:
        print(fp("--addr", f"unix://{self.socket}", "node", "leave", "--within", "2m"), end="")
        self.agent.wait(60)
        until(lambda: not self.processes())
        self.vanish()

    def processes(self) -> list[int]:
        return [int(process.name) for process in cluster.processes_in(self.home)]

    def vanish(self) -> None:
        self.agent.kill()
        self.agent.wait()
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        subprocess.run(["umount", "--lazy", "--quiet", self.home / "arriving"], capture_output=True)
        shutil.rmtree(self.home, ignore_errors=True)


def vms_on(host: Host) -> int:
    return sum(vm["node"] == host.name for vm in data("vm", "ls")["items"])


def churn(hosts: list[Host], token: str, minutes: int) -> None:
    """Strikes the busiest host once a minute."""
    begun = time.monotonic()
    for minute in range(minutes):
        time.sleep(max(0, begun + 60 * minute + 30 - time.monotonic()))
        host = max(hosts, key=vms_on)
        print(time.strftime("%T"), f"{host.name} with {vms_on(host)} VMs", "is killed" if minute % 2 else "leaves")
        if minute % 2:
            host.kill_and_restart()
        else:
            host.leave()
            hosts[hosts.index(host)] = Host(token)


def sandbox_on(host: Host) -> Sandbox:
    sandbox = Sandbox.create(timeout=3600)
    sandbox.files.write("/note", sandbox.sandbox_id)
    if record(sandbox)["node"] != host.name:
        fp("vm", "move", record(sandbox)["id"], "--node", host.name)
    return sandbox


def record(sandbox: Sandbox) -> dict:
    return data("vm", "show", sandbox.sandbox_id[:26])


def lose_host(lost: Host, other: Host) -> None:
    """Only the sandbox that runs on the lost host is affected."""
    running, paused, elsewhere = sandbox_on(lost), sandbox_on(lost), sandbox_on(other)
    name = record(running)["name"]
    paused.pause()
    until(lambda: not record(paused)["copies"]["singleCopy"])

    lost.vanish()
    with Sandbox.create() as new:
        new.commands.run("true", shell=SHELL)
    for sandbox in paused.connect(), elsewhere:
        assert sandbox.files.read("/note") == sandbox.sandbox_id
        sandbox.kill()

    removed = data("node", "rm", "--force", lost.name)
    assert removed["vms"] + removed["rolledBackVms"] == [name], removed
    running.kill()
    print(f"{lost.name} has vanished: only the sandbox that ran on it was affected")


def leftovers() -> list[str]:
    files = [file for folder in ("vms", "bases", "layers", "streams") for file in cluster.HOME.glob(f"*/{folder}/*")]
    objects = [item["id"] for kind in ("vm", "snapshot") for item in data(kind, "ls")["items"]]
    return objects + [str(file) for file in files]


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--at-once", type=int, default=6)
    parser.add_argument("--interval", type=float, default=0)
    options = parser.parse_args()
    minutes = 4 if options.quick else 20

    cluster.make_template("tiny", "128M")
    token = data("token", "create", "--ephemeral")["token"]
    stage = Stage("churn")
    hosts: list[Host] = []
    try:
        hosts.extend(Host(token) for _ in range(EPHEMERAL_NODES))
        # Otherwise the voters, which have the template's files, would get the sandboxes.
        for voter in cluster.NODES:
            fp("node", "cordon", voter.name)

        with ThreadPoolExecutor() as pool:
            churning = pool.submit(churn, hosts, token, minutes)
            stage.run(numbers_for(60 * minutes), options.at_once, options.interval)
            stage.report()
            churning.result()
        lose_host(hosts[0], hosts[1])

        fp("snapshot", "rm", "base")
        deadline = time.monotonic() + cluster.REST
        while (left := leftovers()) and time.monotonic() < deadline:
            time.sleep(2)
        print(f"left over: {left or 'nothing'}")
        for host in hosts[1:]:
            host.leave()
    finally:
        for host in hosts:
            host.vanish()
    return not (left or stage.failed)


sys.exit(0 if main() else 1)
