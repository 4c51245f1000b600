"""Harbor, unchanged, with our environment."""

import asyncio
import json
import os
import time

import pytest
from forkypig.harbor import Environment
from harbor.models.task.config import EnvironmentConfig
from harbor.models.trial.paths import TrialPaths

from frameworks import harbor_runs
from frameworks.harbor_runs import outcomes
from frameworks.projects import AT_ONCE, write, write_harbor_task
from support import data, fp, shell, unique, until

STACKS = int(os.environ.get("FP_STACKS", 1))
"""Tasks with a database and a web server. There are as many with a Dockerfile, and with only an image."""


def builds_of(name):
    return [build for build in data("template", "builds")["items"] if build["template"].startswith(name)]


def trials():
    return [vm for vm in data("vm", "ls")["items"] if "trial" in vm["labels"] and vm["state"] == "running"]


@pytest.fixture
def task(tmp_path):
    return write_harbor_task(tmp_path / unique(), 7, "image")


def test_each_task_is_built_once_and_each_trial_has_its_own_data(tmp_path):
    kinds = ["compose", "dockerfile", "image"] * STACKS
    prefix = unique()
    for number, kind in enumerate(kinds, 1):
        write_harbor_task(tmp_path / f"tasks/{prefix}-{number}", number, kind)

    harbor = harbor_runs.start(tmp_path / "tasks", tmp_path / "jobs", "-k", 4, "-n", AT_ONCE)
    nodes = set()
    while harbor.poll() is None:
        nodes |= {vm["node"] for vm in trials()}
        time.sleep(2)

    assert outcomes(harbor_runs.results(harbor, tmp_path / "jobs")) == [1] * 4 * len(kinds)
    assert len(builds_of(prefix)) == len(kinds)
    assert len(nodes) > 1


def test_fifty_trials_of_two_runs_share_one_build_and_wait_for_a_quota(task, tmp_path):
    fp("quota", "set", "admin", "--vms", 6)
    try:
        runs = {jobs: harbor_runs.start(task, jobs, "-k", 25, "-n", 25) for jobs in (tmp_path / "a", tmp_path / "b")}
        for jobs, harbor in runs.items():
            assert outcomes(harbor_runs.results(harbor, jobs)) == [1] * 25
    finally:
        fp("quota", "rm", "admin")
    assert len(builds_of(task.name)) == 1


def test_trials_wait_for_nodes_and_keep_their_end(task, tmp_path):
    assert outcomes(harbor_runs.run(task, tmp_path / "first")) == [1]
    nodes = [node["name"] for node in data("node", "ls")["items"]]
    for node in nodes:
        fp("node", "cordon", node)
    try:
        harbor = harbor_runs.start(task, tmp_path / "jobs", "--no-delete")
        until(lambda: data("lease", "ls")["items"])
        time.sleep(3)
        assert harbor.poll() is None
    finally:
        for node in nodes:
            fp("node", "uncordon", node)
    assert outcomes(harbor_runs.results(harbor, tmp_path / "jobs")) == [1]

    [note] = tmp_path.glob("jobs/*/*/snapshot.txt")
    fp("fork", f"@{note.read_text().strip()}", "--name", "end")
    assert shell("end", "cat /tmp/answer") == "7"
    fp("vm", "rm", "--force", "end")


def test_a_killed_run_leaves_nothing_and_a_lost_vm_is_a_fault_of_the_cluster(task, tmp_path):
    write(task, {"solution/solve.sh": "#!/bin/bash\nsleep 600\n"})
    harbor = harbor_runs.start(task, tmp_path / "killed", FORKYPIG_LEASE_SECONDS="20")
    until(trials)
    harbor.kill()
    harbor.wait()
    until(lambda: not trials())

    harbor = harbor_runs.start(task, tmp_path / "jobs")
    [vm] = until(trials)
    until(lambda: "sleep 600" in shell(vm["id"], "ps"))
    fp("vm", "rm", "--force", vm["id"])
    [outcome] = outcomes(harbor_runs.results(harbor, tmp_path / "jobs"))
    assert outcome.startswith("ClusterError: Forky Pig has failed, not the task")


def test_a_task_that_cannot_be_built_fails_once_for_all_trials(tmp_path):
    task = write_harbor_task(tmp_path / unique(), 1, "dockerfile")
    write(task, {"environment/Dockerfile": "FROM small\nRUN echo no luck; false\n"})
    failures = outcomes(harbor_runs.run(task, tmp_path / "jobs", "-k", 3))
    assert [failure.split(":")[0] for failure in failures] == ["SandboxBuildFailedError"] * 3
    assert all("no luck" in failure for failure in failures)
    assert len(builds_of(task.name)) == 1


def test_the_health_check_runs_once_and_after_the_upload(task, tmp_path):
    check = '[environment.healthcheck]\ncommand = "test -d /logs/agent && cat number >>answer"\n'
    write(task, {"task.toml": (task / "task.toml").read_text() + check, "solution/solve.sh": "#!/bin/bash\n"})
    assert outcomes(harbor_runs.run(task, tmp_path / "jobs")) == [1]


def test_files_are_copied_by_the_rules_of_docker_cp(tmp_path):
    write(tmp_path, {"task/Dockerfile": "FROM small\nWORKDIR /home/user\n", "note": "oink", "back/other": ""})
    config = EnvironmentConfig(cpus=1, memory_mb=256)
    environment = Environment(tmp_path / "task", unique(), unique(), TrialPaths(tmp_path / "trial"), config)

    async def copy():
        await environment.start(False)
        try:
            for target in "/tmp", "/new/", "renamed":
                await environment.upload_file(tmp_path / "note", target)
            await environment.download_file("renamed", tmp_path / "back")
            return (await environment.exec("cat /tmp/note /new/note /renamed")).stdout
        finally:
            await environment.stop(True)

    assert asyncio.run(copy()) == "oink" * 3
    assert (tmp_path / "back/renamed").read_text() == "oink"


def test_the_network_rules_of_a_task_hold(task, tmp_path):
    settings = (task / "task.toml").read_text() + 'network_mode = "allowlist"\nallowed_hosts = ["10.0.2.2"]\n'
    settings = settings.replace("[verifier]\n", '[verifier]\nnetwork_mode = "no-network"\n')
    reaches_registry = "timeout 20 wget -qO- http://10.0.2.2:5000/v2/"
    write(task, {
        "task.toml": settings,
        "solution/solve.sh": f"#!/bin/bash\n{reaches_registry} >/tmp/answer\n",
        "tests/test.sh": f"#!/bin/bash\n[ -s /tmp/answer ] && ! {reaches_registry}\n"
                         "echo $((!$?)) >/logs/verifier/reward.txt\n",
    })
    assert outcomes(harbor_runs.run(task, tmp_path / "jobs")) == [1]


@pytest.mark.parametrize("kind", ["dockerfile", "compose"])
def test_services_start_with_the_network_rules_of_their_task(kind, tmp_path):
    task = write_harbor_task(tmp_path / unique(), 1, "dockerfile")
    start = "timeout 20 wget -qO- http://10.0.2.2:5000/v2/; echo $? >/tmp/status; sleep 100000"
    files = {"environment/Dockerfile": f"FROM small\nCMD {start}\nREADY test -s /tmp/status\n"}
    if kind == "compose":
        check = {"test": "test -s /tmp/status", "interval": "2s", "retries": 60}
        services = {"main": {"command": ["sh", "-c", start.replace("$", "$$")], "healthcheck": check}}
        files["environment/Dockerfile"] = "FROM small\n"
        files["environment/docker-compose.yaml"] = json.dumps({"services": services})
    settings = (task / "task.toml").read_text().partition("[environment.healthcheck]")[0]
    write(task, files | {
        "task.toml": settings + 'network_mode = "no-network"\n',
        "solution/solve.sh": "#!/bin/bash\n",
        "tests/test.sh": "#!/bin/bash\necho $(($(</tmp/status) != 0)) >/logs/verifier/reward.txt\n",
    })
    assert outcomes(harbor_runs.run(task, tmp_path / "jobs")) == [1]
