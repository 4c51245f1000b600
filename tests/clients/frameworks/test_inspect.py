"""Inspect, unchanged, with our provider."""

import asyncio
import os
import subprocess
import sys

import pytest
from inspect_ai import Task, eval
from inspect_ai.dataset import Sample
from inspect_ai.model import ModelOutput, ModelUsage, get_model
from inspect_ai.scorer import match
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import bash
from inspect_ai.util._sandbox import self_check
from inspect_ai.util._sandbox.registry import registry_find_sandboxenv

from frameworks.projects import AT_ONCE, SECONDS, write, write_plain, write_stack
from support import REPOSITORY, data

STACKS = int(os.environ.get("FP_STACKS", 1))
"""Samples with a database and a web server. There are twice as many with a Dockerfile."""


@pytest.fixture(autouse=True)
def small_guests(monkeypatch):
    monkeypatch.setenv("FORKYPIG_CPUS", "1")
    monkeypatch.setenv("FORKYPIG_MEMORY_MIB", "1280")


def reply(messages, *_):
    """The model runs the sample's input as a command, and answers with its output."""
    if messages[-1].role == "tool":
        output = ModelOutput.from_content("mockllm/model", messages[-1].text)
    else:
        output = ModelOutput.for_tool_call("mockllm/model", "bash", {"command": messages[-1].text})
    # Otherwise Inspect would download a tokenizer.
    output.usage = ModelUsage()
    return output


def test_each_sample_is_built_once_and_each_epoch_has_its_own_data(tmp_path):
    samples = []
    for number in range(1, 3 * STACKS + 1):
        folder = tmp_path / f"sample-{number}"
        if number <= STACKS:
            main = "  shell: {image: small, command: sleep infinity, x-default: true}"
            file, host = write_stack(folder, number, "compose.yaml", main) / "compose.yaml", "web"
        else:
            file, host = write_plain(folder, number) / "Dockerfile", "127.0.0.1"
        command = f"wget -qO- http://{host}:8080/cgi-bin/visit"
        samples.append(Sample(command, target=str(number), sandbox=("forkypig", str(file))))

    task = Task(samples, solver=[use_tools(bash()), generate()], scorer=match("exact"), epochs=4, name="visits")
    model = get_model("mockllm/model", custom_outputs=reply)
    [log] = eval(task, model, log_dir=str(tmp_path / "logs"), max_samples=AT_ONCE, display="none")

    assert log.status == "success", log.error
    assert [sample.scores["match"].value for sample in log.samples] == ["C"] * 4 * len(samples)
    assert [build["template"] for build in data("template", "builds")["items"]].count("visits") == len(samples)


# Root may read and write all files, so the checks of permissions need another user. Debian's busybox has no adduser.
CHECKED = {
    "Dockerfile": "FROM small\nCOPY adduser /bin/\nUSER user\nWORKDIR /home/user\n",
    "compose.yaml": """services:
      other: {image: small, command: sleep infinity}
      default: {build: ., command: sleep infinity, init: true}""",
    "adduser": '#!/bin/bash\n[ "$1" = --help ] || echo "${!#}:x:$((2000 + $(wc -l </etc/passwd))):0::/:" >>/etc/passwd',
}


@pytest.fixture
def provider(monkeypatch):
    """Our provider, with longer time limits.

    The checks give a quick program 10 or 30 s, and an emulated Docker may need that long to start it. Shorter limits
    stay, because the checks expect them to expire.
    """
    provider = registry_find_sandboxenv("forkypig")
    execute = provider.exec

    async def execute_patiently(*arguments, timeout=None, **options):
        if timeout is not None and timeout >= 10:
            timeout = SECONDS
        return await execute(*arguments, timeout=timeout, **options)

    monkeypatch.setattr(provider, "exec", execute_patiently)
    return provider


@pytest.mark.parametrize("file", ["Dockerfile", "compose.yaml"])
def test_self_check(tmp_path, provider, file):
    config = str(write(tmp_path / "checked", CHECKED) / file)

    async def check():
        sandboxes = await provider.sample_init("self-check", config, {})
        assert list(sandboxes) == (["default", "other"] if file == "compose.yaml" else ["default"])
        failures = {}
        for name in self_check.__all__:
            try:
                await getattr(self_check, name)(sandboxes["default"])
            except Exception as error:
                failures[name] = repr(error)[:300]
        await provider.sample_cleanup("self-check", config, sandboxes, False)
        return failures

    assert asyncio.run(check()) == {}
    print(len(self_check.__all__), "checks have passed")


def test_the_types_of_both_adapters(tmp_path):
    files = ["forkypig/harbor.py", "forkypig/inspect.py"]
    command = [sys.executable, "-m", "mypy", "--cache-dir", tmp_path, "--follow-untyped-imports", *files]
    subprocess.run(command, cwd=REPOSITORY / "clients/python", check=True)
