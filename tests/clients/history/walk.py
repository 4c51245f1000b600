"""Draws random operations on one sandbox with checkpoints, and compares the results with the model.

Usage: python -m history.walk SEED OPERATIONS. The cluster has three nodes and the image `tiny`. The line `kill N` on
standard output asks tests/tests/guests/history_model.rs to kill and restart an agent, which it confirms with a line.

Each command leaves a mark as a file in /marks, and in the memory of a shell that runs all the time.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random
from typing import Any

import forkypig
import httpx
from e2b import Sandbox

from history.model import Model
from support import data, fp, shell, until, use_new_key

# Each question to that shell has its own pipe for the answer, because a checkpoint may contain half an inspection.
SETUP = r"""
    printf '#!/bin/sh\nshift; exec sh "$@"' >/bin/bash
    printf '#!/bin/sh\nmkfifo /run/$$; exec 3<>/run/$$; echo $$ $1 >/run/tell; head -n 1 <&3; rm /run/$$' >/bin/ask
    printf '#!/bin/sh\necho >/marks/$1; ask $1 >/dev/null' >/bin/mark
    printf '#!/bin/sh\nmkfifo /run/$1.go; mark $1; echo held; read word </run/$1.go; mark $1z' >/bin/hold
    chmod +x /bin/bash /bin/ask /bin/mark /bin/hold; mkdir /marks; mkfifo /run/tell
    setsid sh -c 'while read to word; do all="$all $word"; echo $all 1<>/run/$to; done <>/run/tell' >/dev/null 2>&1 &"""
INSPECT = "echo $(ls /marks); ask; echo $(pidof hold); cat /sys/block/vda/size"
RUNNING = "it is still running"
Log = list[dict[str, Any]]


def attempt(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([os.environ["FPAGENT"], *map(str, words)], capture_output=True, text=True)


class Walk:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.model = Model()
        self.marks = 0
        self.disk_mib = 1024
        self.seen: Counter[str] = Counter()

        fp("vm", "create", "seed", "--image", "tiny", "--wait", "--timeout", "5m")
        shell("seed", SETUP)
        fp("snapshot", "create", "seed", "dev")
        fp("vm", "rm", "--force", "seed")
        fp("checkpoints", "on", "@dev", "--keep", 16)
        self.sandbox = Sandbox.create("dev", timeout=24 * 3600)
        self.vm = forkypig.Cluster().vm(self.sandbox.sandbox_id)
        self.id = self.vm.id

    def new_mark(self) -> str:
        self.marks += 1
        return f"m{self.marks}"

    def peek(self, script: str, vm: str = "") -> str:
        output: str = fp("exec", vm or self.id, "-e", "FORKYPIG_STEP=", "--", "sh", "-c", script)
        return output

    def log(self) -> Log:
        steps: Log = data("log", self.id)["items"]
        return steps

    def checkpoints(self) -> list[int]:
        return [step["back"] for step in self.log() if not step["gap"] and step["reference"]]

    def settle(self) -> None:
        """Waits for a step whose client could not wait for it."""
        until(lambda: all(step["gap"] != RUNNING for step in self.log()))

    def check_guest(self, marks: frozenset[str], vm: str = "") -> int:
        """Returns the size of the disk in MiB."""
        files, memory, holding, sectors = self.peek(INSPECT, vm).splitlines()
        assert sorted(files.split()) == sorted(memory.split()) == sorted(marks), (files, memory, marks)
        assert not holding, "a command that has ended or was undone is running"
        return int(sectors) // 2048

    def check(self) -> None:
        assert self.check_guest(self.model.marks) == self.disk_mib
        numbered = [step for step in self.log() if step["reference"]]
        assert numbered[-1]["back"] == len(self.model.lines) - 1, numbered
        for step in numbered:
            line = self.model.lines[step["back"]]
            is_unlisted = " more, failed or " in step["gap"]
            assert is_unlisted or step["command"] == line.command, (step, line)
            assert step["gap"] or bool(step["overlapping"]) == line.is_overlapped, (step, line)

    # Steps

    def step(self) -> None:
        mark = self.new_mark()
        command = f"mark {mark}"
        clients: list[Callable[[], object]] = [
            lambda: shell(self.id, command),
            lambda: self.vm.run(command),
            lambda: self.sandbox.commands.run(command),
        ]
        self.random.choice(clients)()
        self.model.step(command, mark)

    def hold(self, *options: str) -> tuple[str, subprocess.Popen[str]]:
        """Starts a command that leaves one mark, and another one when it is released."""
        mark = self.new_mark()
        words = [os.environ["FPAGENT"], "exec", self.id, *options, "--", "hold", mark]
        client = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        assert client.stdout and client.stdout.readline() == "held\n"
        self.model.begin(mark)
        return mark, client

    def release(self, mark: str) -> None:
        self.peek(f"echo >/run/{mark}.go")
        self.model.end(f"hold {mark}", f"{mark}z")

    def signal_client(self) -> None:
        mark, client = self.hold()
        client.send_signal(self.random.choice([signal.SIGINT, signal.SIGTERM, signal.SIGHUP]))
        client.communicate()
        self.model.end(f"hold {mark}")

    def kill_client(self) -> None:
        mark, client = self.hold()
        client.kill()
        client.communicate()
        self.release(mark)
        self.settle()

    def close_pipe(self) -> None:
        mark = self.new_mark()
        command = f"mark {mark}; yes"
        subprocess.run(["sh", "-c", '"$FPAGENT" exec "$0" -- sh -c "$1" | head -n 1', self.id, command],
                       capture_output=True, check=True)
        self.model.step(command, mark)

    def cancel_python(self) -> None:
        mark = self.new_mark()

        async def cancel() -> None:
            async with forkypig.aio.Cluster() as cluster:
                task = asyncio.create_task((await cluster.vm(self.id)).run(["hold", mark]))
                await asyncio.to_thread(until, lambda: mark in self.peek("ls /marks").split())
                # The mark in memory follows the file.
                await asyncio.to_thread(until, lambda: not self.peek("pidof mark; true"))
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task

        asyncio.run(cancel())
        self.model.step(f"hold {mark}", mark)
        self.settle()

    def kill_in_sandbox(self) -> None:
        mark = self.new_mark()
        server = self.sandbox.commands.run(f"hold {mark}", background=True, timeout=0)
        next(iter(server))
        server.disconnect()
        self.model.detach(f"hold {mark}", mark)
        self.settle()

        self.sandbox.commands.kill(server.pid)
        self.model.step(f"(kill) SIGKILL process {server.pid}")

    def feed_in_sandbox(self) -> None:
        """Input is a part of its own command's step, and of no other."""
        command = "echo ready; read one; read two"
        reader = self.sandbox.commands.run(command, background=True, stdin=True, timeout=0)
        next(iter(reader))
        self.sandbox.commands.send_stdin(reader.pid, "one\n")
        reader.disconnect()
        self.model.step(command)
        self.settle()

        mark, client = self.hold()
        self.sandbox.commands.send_stdin(reader.pid, "two\n")
        self.model.step(f"(input) process {reader.pid}")
        self.release(mark)
        assert client.wait() == 0

    def overlap(self) -> None:
        mark, client = self.hold()
        self.step()
        refusal = attempt("undo", self.id)
        assert refusal.returncode != 0 and f"hold {mark}" in refusal.stderr, refusal
        self.release(mark)
        assert client.wait() == 0

    def disturb_command(self) -> None:
        mark, client = self.hold()
        self.random.choice([self.move, self.suspend, self.kill_agent])()
        self.release(mark)
        client.communicate()
        self.settle()

    def undo_running(self) -> None:
        if 0 not in self.checkpoints() or not self.model.lines[0].is_quiet:
            return
        _, client = self.hold()
        fp("undo", self.id, "--discard")
        client.communicate()
        self.model.restore(self.model.lines)
        self.model.undone.clear()

    def undo_upload(self) -> None:
        """The undo comes between two files of one request."""
        if 0 not in self.checkpoints() or not self.model.lines[0].is_quiet:
            return
        first, second = self.new_mark(), self.new_mark()

        def part(mark: str) -> bytes:
            header = f'Content-Disposition: form-data; name="file"; filename="/marks/{mark}"'
            return f"\r\n{header}\r\n\r\n\r\n--cut".encode()

        def form() -> Iterator[bytes]:
            yield b"--cut" + part(first) + b"\r\n"
            until(lambda: first in self.peek("ls /marks").split())
            fp("undo", self.id, "--discard")
            yield part(second)[2:] + b"--\r\n"

        url = f"{self.sandbox.envd_api_url}/files?username=root"
        headers = {"Content-Type": "multipart/form-data; boundary=cut"} | self.sandbox.connection_config.sandbox_headers
        with suppress(httpx.TransportError):
            answer = httpx.post(url, content=form(), headers=headers, timeout=120)
            assert answer.status_code >= 409, answer.text
        self.model.restore(self.model.lines)
        self.model.undone.clear()

    # What happens around them

    def move(self) -> None:
        others = {"node1", "node2", "node3"} - {data("vm", "show", self.id)["node"]}
        fp("vm", "move", self.id, "--node", self.random.choice(sorted(others)), "--timeout", "2m")

    def suspend(self) -> None:
        fp("vm", "suspend", self.id, "--timeout", "2m")
        fp("vm", "resume", self.id, "--timeout", "2m")

    def kill_agent(self) -> None:
        print("kill", self.random.randint(1, 3), flush=True)
        assert sys.stdin.readline(), "the test has ended"

    def resize(self) -> None:
        self.disk_mib += 16
        fp("vm", "resize", self.id, "--disk", f"{self.disk_mib}M")

    def fill_quota(self) -> None:
        """Checkpoints must make room for a snapshot, and must go on afterwards."""
        if len(self.checkpoints()) < 8:
            return
        fp("quota", "set", "admin", "--snapshots", len(data("snapshot", "ls", "--checkpoints")["items"]))
        fp("snapshot", "create", self.id, "mine")
        self.step()
        self.step()
        assert self.checkpoints()[:2] == [0, 1]
        fp("quota", "rm", "admin")
        fp("snapshot", "rm", "mine")

    # Going back

    def undo(self) -> None:
        back = self.random.randint(1, 4)
        if back >= len(self.model.lines) or self.model.lines[back].has_server:
            return
        is_exact = back in self.checkpoints() and not self.model.lines[back].is_overlapped
        answer = attempt("undo", self.id, back, "--timeout", "2m")
        assert (answer.returncode == 0) == is_exact, answer
        if is_exact:
            self.model.undo(back)
        else:
            assert "cannot be undone separately" in answer.stderr, answer
        self.seen["exact undos" if is_exact else "refused undos"] += 1

    def redo(self) -> None:
        is_kept = bool(data("log", self.id)["undone"])
        answer = attempt("undo", self.id, "--redo", "--timeout", "2m")
        assert (answer.returncode == 0) == is_kept and (self.model.undone or not is_kept), answer
        if is_kept:
            self.model.redo()
            self.seen["redos"] += 1

    def fork(self) -> None:
        back = self.random.choice([back for back in self.checkpoints() if self.model.lines[back].is_quiet])
        fp("fork", f"{self.id}~{back}", "--name", "child", "--timeout", "2m")
        self.check_guest(self.model.lines[back].marks, "child")
        fp("vm", "rm", "--force", "child")

    def diff(self) -> None:
        kept = self.checkpoints()
        if len(kept) < 2:
            return
        index = self.random.randrange(min(len(kept) - 1, 6))
        back, earlier = kept[index:index + 2]
        differences = self.vm.step(back).diff()

        files = {one.name.removeprefix("/marks/") for one in differences if one.kind == "file"}
        assert files == self.model.changes(back, earlier), differences
        is_exact = earlier == back + 1 and not any(self.model.lines[one].is_overlapped for one in (back, earlier))
        assert any(one.kind == "step" for one in differences) != is_exact, differences

    def bisect(self) -> None:
        kept = self.checkpoints()
        marks = sorted(self.model.lines[kept[0]].marks)
        if not marks:
            return
        mark = self.random.choice(marks)
        found = self.vm.bisect(f"! test -e /marks/{mark}", jobs=2)

        first = self.model.first_with(mark)
        assert found.first_bad.back == max(back for back in kept if back <= first), found
        assert found.last_good.back == min(back for back in kept if back > first), found
        suspects = [step.command for step in (found.first_bad, *found.untested)]
        assert "" in suspects or any(mark.removesuffix("z") in one.replace(";", "").split() for one in suspects), found


WEIGHTS = {
    Walk.step: 30, Walk.undo: 12, Walk.redo: 4, Walk.overlap: 4, Walk.undo_running: 2, Walk.signal_client: 3,
    Walk.kill_client: 2, Walk.close_pipe: 2, Walk.cancel_python: 2, Walk.kill_in_sandbox: 2, Walk.disturb_command: 3,
    Walk.move: 1, Walk.suspend: 1, Walk.kill_agent: 1, Walk.resize: 1, Walk.fill_quota: 1, Walk.fork: 1, Walk.diff: 2,
    Walk.bisect: 1, Walk.feed_in_sandbox: 1, Walk.undo_upload: 1,
}


def main() -> None:
    seed, count = map(int, sys.argv[1:])
    # In the background or under nohup, the clients would inherit that these signals are ignored.
    for ignored in signal.SIGINT, signal.SIGHUP:
        signal.signal(ignored, signal.SIG_DFL)
    use_new_key()
    walk = Walk(seed)

    # Even a short walk has each operation.
    operations = [*WEIGHTS, *walk.random.choices([*WEIGHTS], [*WEIGHTS.values()], k=count - len(WEIGHTS))]
    walk.random.shuffle(operations)
    for number, operation in enumerate(operations):
        print(f"seed {seed}, operation {number}: {operation.__name__}", file=sys.stderr)
        operation(walk)
        walk.check()
    print(dict(walk.seen), file=sys.stderr)


main()
