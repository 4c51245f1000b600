"""Harbor and Inspect keep the checkpoints of failed trials."""

from inspect_ai import Task, eval
from inspect_ai.dataset import Sample
from inspect_ai.model import get_model
from inspect_ai.scorer import match
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import bash

from frameworks import harbor_runs
from frameworks.projects import write_harbor_task, write_plain
from frameworks.test_inspect import reply
from support import data, fp


def bisect_the_only_vm():
    [vm] = data("vm", "ls")["items"]
    assert vm["state"] == "suspended" and vm["expiresAt"]
    found = data("bisect", vm["name"], "--", "sh", "-c", "! test -e /tmp/mistake")
    fp("vm", "rm", vm["name"])
    return vm["name"], found["firstBad"]["command"]


def test_harbor(tmp_path):
    task = write_harbor_task(tmp_path / "task", 7, "image")
    assert harbor_runs.outcomes(harbor_runs.run(task, tmp_path / "good", FORKYPIG_CHECKPOINTS="failed")) == [1]
    (task / "solution/solve.sh").write_text("#!/bin/sh\ntouch /tmp/mistake\necho 0 >/tmp/answer\n")
    assert harbor_runs.outcomes(harbor_runs.run(task, tmp_path / "bad", FORKYPIG_CHECKPOINTS="failed")) == [0]

    name, command = bisect_the_only_vm()
    assert [file.read_text() for file in tmp_path.glob("*/*/*/vm.txt")] == [f"{name}\n"]
    assert "solve.sh" in command


def test_inspect(tmp_path, monkeypatch):
    monkeypatch.setenv("FORKYPIG_CHECKPOINTS", "failed")
    monkeypatch.setenv("FORKYPIG_CPUS", "1")
    sandbox = ("forkypig", str(write_plain(tmp_path / "sample", 1) / "Dockerfile"))
    samples = [Sample(command, target="1") for command in ("echo 1", "touch /tmp/mistake; echo 2")]
    task = Task(samples, solver=[use_tools(bash()), generate()], scorer=match("exact"), sandbox=sandbox)
    eval(task, get_model("mockllm/model", custom_outputs=reply), log_dir=str(tmp_path / "logs"), display="none")

    assert "touch /tmp/mistake" in bisect_the_only_vm()[1]
