"""Measures how soon a further trial of Harbor is ready, beside a start of its stack and beside the adapter for E2B."""

import asyncio
import time
from collections import defaultdict
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from forkypig.harbor import Environment
from harbor.environments.e2b import E2BEnvironment
from harbor.models.task.task import Task
from harbor.models.trial.paths import TrialPaths
from page.figures import report

from frameworks import projects
from support import data, fp, unique, use_new_key

ROUNDS = 5
STACK_ROUNDS = 2
VISIT = "wget -qO- http://web:8080/cgi-bin/visit"
LOG_FOLDERS = [{"type": "bind", "source": "/", "target": f"/logs/{name}"} for name in ("agent", "verifier")]

samples: dict[str, list[float]] = defaultdict(list)


def environment(kind, folder):
    task = Task(folder)
    return kind(
        environment_dir=task.paths.environment_dir, environment_name=task.name, session_id=unique(),
        trial_paths=TrialPaths(folder), task_env_config=task.config.environment, auto_mounts=LOG_FOLDERS,
    )


async def trial(name, kind, folder, command):
    """Notes the time until Harbor has its environment, and until a first command has succeeded."""
    started = environment(kind, folder)
    begun = time.monotonic()
    await started.start(force_build=False)
    samples[f"{name} started"].append(time.monotonic() - begun)

    result = await started.exec(command)
    assert result.return_code == 0, result
    samples[f"{name} answered"].append(time.monotonic() - begun)
    await started.stop(delete=True)


async def start_stack(folder):
    """Starts the services again in a VM that has a running Docker and their images."""
    started = environment(Environment, folder)
    await started.start(force_build=False)
    [vm] = data("vm", "ls")["items"]
    compose = ("exec", vm["id"], "--", "docker", "compose")
    await asyncio.to_thread(fp, *compose, "down", "--timeout", 0)

    begun = time.monotonic()
    await asyncio.to_thread(fp, *compose, "up", "--detach", "--wait")
    samples["compose started"].append(time.monotonic() - begun)

    result = await started.exec(VISIT)
    assert result.return_code == 0, result
    samples["compose answered"].append(time.monotonic() - begun)
    await started.stop(delete=True)


async def measure(folder):
    stack = projects.write_harbor_task(folder / "stack", 1, "compose")
    plain = projects.write_harbor_task(folder / "plain", 1, "image")
    trials = [
        ("stack", Environment, stack, VISIT),
        ("plain", Environment, plain, "true"),
        ("e2b", E2BEnvironment, plain, "true"),
    ]
    for _, *arguments in trials:
        await trial("build", *arguments)

    for number in range(ROUNDS):
        for arguments in trials:
            await trial(*arguments)
        if number < STACK_ROUNDS:
            await start_stack(stack)


def main():
    use_new_key()
    with TemporaryDirectory() as folder, projects.registries(Path(folder)):
        asyncio.run(measure(Path(folder)))

    for what, name, baseline, beside in [
        ("PostgreSQL and a web server: a trial has started", "stack started", "compose started", "`docker compose up`"),
        ("Its first command has added a row", "stack answered", "compose answered", "`up` and that command"),
        ("Only an image: the first command has succeeded", "plain answered", "e2b answered", "E2B's adapter"),
    ]:
        report(what, median(samples[name]), "s", median(samples[baseline]), beside)


if __name__ == "__main__":
    main()
