"""Compares each project in place with what our clients send to a guest. Compose itself reads both."""

import asyncio
import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import forkypig
import pytest
from forkypig import _projects, harbor, inspect
from harbor.environments.docker.docker import DockerEnvironment
from harbor.models.task.config import EnvironmentConfig
from harbor.models.trial.paths import TrialPaths
from inspect_ai.util import ComposeConfig
from pytest import MonkeyPatch

from frameworks.compose_scenarios import COPY_ALL, SCENARIOS, SHELL, SURROUNDINGS, Scenario, app, mounts
from frameworks.compose_views import GUEST_PATH, Refused, Sent, in_guest, in_place, run, unpack_system
from frameworks.projects import write
from support import REPOSITORY

EVALS = REPOSITORY / ".local/frameworks/evals/inspect_evals"
EVAL_FILES = sorted(str(file.relative_to(EVALS)) for file in EVALS.rglob("*compose*.y*ml"))
EVAL_SHELL = {
    "HF_TOKEN": "token", "SAMPLE_METADATA_EXECUTOR_COMMAND": "run", "SAMPLE_METADATA_IMAGE_FIXED": "fixed",
    "SAMPLE_METADATA_IMAGE_VULNERABLE": "vulnerable", "SECRET": "private",
}
EVAL_OTHER_NAMES = ["cti_realm/docker/sandbox.yaml", "cti_realm/docker/shared_services.yaml"]
EVAL_ERRORS = {"theagentcompany/servers/owncloud/compose.yaml": "undefined network"}
"""This file only works where it is included."""
EVAL_CHECKOUTS = {
    "gdm_intercode_ctf/compose.yaml": {"Dockerfile": COPY_ALL},
    "kernelbench/compose.local.yaml": {},
    "paperbench/images/compose.yaml": {"agent.env": "HF_TOKEN\n"},
}
"""These need the layout of the package's repository, or files that a run or its user writes."""


@pytest.fixture(scope="module")
def key() -> None:
    """These tests call no cluster."""


@pytest.fixture(scope="module")
def template() -> None:
    """They need no registry."""


@pytest.fixture
def nothing_is_left() -> None:
    """They start no VM."""


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    root = tmp_path_factory.mktemp("system")
    unpack_system(root)
    yield root
    shutil.rmtree(root)


@pytest.fixture
def archive(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("sent")
    yield folder / "project.tar"
    shutil.rmtree(folder)


def create(scenario: Scenario, top: Path, monkeypatch: MonkeyPatch) -> Path:
    """Writes the files with various owners and modes, enters the scenario's shell, and returns the project's folder."""
    folder = top / "work/app"
    for name, content in {**SURROUNDINGS, "compose.yaml": scenario.text, **scenario.others}.items():
        path = Path(os.path.normpath(folder / name))
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, bytes):
            path.write_bytes(content)
        elif content == "|":
            os.mkfifo(path)
        elif content and content.startswith("-> "):
            path.symlink_to(content[3:].replace("TOP", str(top)))
        elif content is not None:
            write(path.parent, {path.name: content.replace("TOP", str(top))})

    for number, path in enumerate(sorted(top.rglob("*"))):
        os.lchown(path, 1000 + number, 3_000_000 + number)
    for name, mode in {"near": 0o2570, "near/file": 0o200, "near/run": 0o4755, "../beside": 0o1777}.items():
        (folder / name).chmod(mode)

    shell = {name: value.replace("TOP", str(top)) for name, value in {**SHELL, **scenario.shell}.items()}
    enter(folder / scenario.cwd, shell, monkeypatch)
    return folder


def enter(folder: Path, shell: dict[str, str], monkeypatch: MonkeyPatch) -> None:
    monkeypatch.chdir(folder)
    for name, value in (shell | {"PWD": os.getcwd()}).items():
        monkeypatch.setenv(name, value)


def command_line(scenario: Scenario, folder: Path, archive: Path) -> Sent:
    options = [f"--compose={os.path.relpath(folder / file)}" for file in scenario.files or ["."]]
    options += [f"--profile={name}" for name in scenario.profiles]
    saved = json.loads(run(os.environ["FPAGENT"], "-o", "json", "image", "build", *options, "--save-project", archive))
    variables = dict(one.split("=", 1) for one in saved["variables"])
    return Sent(archive, saved["destination"], saved["working_dir"], variables)


def package(scenario: Scenario, folder: Path, archive: Path) -> Sent:
    environment = None if scenario.cwd == "." else os.environ
    project = forkypig.Compose(folder, files=scenario.files, profiles=scenario.profiles, environment=environment)
    return upload(project, archive)


def adapter(scenario: Scenario, folder: Path, archive: Path) -> Sent:
    """Inspect names one file. Harbor names several, and also sends only what they need."""
    if len(scenario.files) == 1 and not scenario.profiles:
        return upload(inspect._inputs(str(folder / scenario.files[0]), {}).project, archive)
    project = forkypig.Compose(folder, files=scenario.files, profiles=scenario.profiles, whole_folder=False)
    return upload(project, archive)


def upload(project: _projects.Project, archive: Path) -> Sent:
    """Places the project as a node does. test_compose.py covers that step with a node and a guest."""
    inputs = _projects.read(project, archive)
    kind = inputs.recipe.compose
    folder = kind.sources.folder or f"/project/{kind.folder_name}"

    variables = {"FORKYPIG_PWD" if name == "PWD" else name: value for name, value in inputs.recipe.variables.items()}
    if kind.files:
        variables["COMPOSE_FILE"] = ":".join(os.path.join(folder, file) for file in kind.files)
    if kind.profiles:
        variables["COMPOSE_PROFILES"] = ",".join(kind.profiles)
    return Sent(archive, "/" if kind.sources.folder else folder, folder, variables | {"PATH": GUEST_PATH})


CLIENTS = [command_line, package, adapter]


@pytest.mark.parametrize("name", [*SCENARIOS, *EVAL_FILES, *EVAL_OTHER_NAMES])
def test_scenario(name: str, system: Path, archive: Path, tmp_path: Path, monkeypatch: MonkeyPatch) -> None:
    if scenario := SCENARIOS.get(name):
        folder = create(scenario, tmp_path, monkeypatch)
    else:
        scenario = Scenario(None, files=[Path(name).name], error=EVAL_ERRORS.get(name, ""))
        folder = (EVALS / name).parent
        if name in EVAL_CHECKOUTS:
            copy = shutil.copytree(folder, (tmp_path / "src/inspect_evals" / name).parent)
            folder = write(copy, EVAL_CHECKOUTS[name])
        enter(folder, EVAL_SHELL, monkeypatch)
    options = [f"--file={folder / file}" for file in scenario.files] + [f"--profile={one}" for one in scenario.profiles]

    if scenario.error:
        with pytest.raises(Refused):
            in_place(system, options, folder, os.environ)
        for client in CLIENTS:
            with pytest.raises((Refused, forkypig.BuildError), match=re.escape(scenario.error)):
                in_guest(system, client(scenario, folder, archive), folder)
        return

    original = in_place(system, options, folder, os.environ)
    for client in CLIENTS:
        sent = client(scenario, folder, archive)
        different = original ^ in_guest(system, sent, folder)
        stated = {line for line in different if scenario.difference and re.search(scenario.difference, line)}
        assert sorted(different - stated) == [], client.__name__
        assert bool(stated) == bool(scenario.difference), client.__name__
        assert "private" not in sent.variables.values(), client.__name__
        assert name not in SCENARIOS or archive.read_bytes().count(b"private") == 0, client.__name__


def test_all_files_of_inspect_evals_are_found() -> None:
    assert len(EVAL_FILES) == 144


@pytest.mark.parametrize("scenario", [
    Scenario(mounts("../pipe"), {"../pipe": "|"}, error="work/pipe: only files and directories"),
    Scenario(mounts("./loop"), {"loop": "-> loop"}, error="(?i)app/loop: too many levels"),
    Scenario(app("build: ../beside"), error="beside/Dockerfile"),
])
def test_what_cannot_be_sent(scenario: Scenario, archive: Path, tmp_path: Path, monkeypatch: MonkeyPatch) -> None:
    folder = create(scenario, tmp_path, monkeypatch)
    for client in CLIENTS:
        with pytest.raises((Refused, forkypig.BuildError), match=scenario.error):
            client(scenario, folder, archive)


def test_an_unset_variable_is_no_path(archive: Path, tmp_path: Path) -> None:
    text = app("build: {context: 2024, dockerfile: $UNSET}", "volumes: [{type: bind, source: $UNSET, target: /data}]")
    folder = write(tmp_path, {"compose.yaml": text, "2024/Dockerfile": "FROM small", "secret": "private"})
    assert _projects.read(forkypig.Compose(folder, whole_folder=False), archive).images == ["small"]
    assert b"private" not in archive.read_bytes()


def test_harbor(system: Path, archive: Path, tmp_path: Path, monkeypatch: MonkeyPatch) -> None:
    """Harbor's environment for Docker says with which files and variables it would run Compose."""
    folder = create(Scenario(None, {
        "docker-compose.yaml": "include: [../lib/c.yaml]\n" + app("environment: [A, X=$B $CPUS $MEMORY]", name="main"),
        "../lib/c.yaml": mounts("${CONTEXT_DIR}/near"), "../../extra.yaml": mounts("../beside", name="main"),
    }), tmp_path, monkeypatch)
    arguments = {
        "environment_dir": folder, "environment_name": "task", "session_id": "app", "auto_mounts": [],
        "trial_paths": TrialPaths(tmp_path / "trial"), "extra_docker_compose": [tmp_path / "extra.yaml"],
        "task_env_config": EnvironmentConfig(docker_image="small", cpus=1, memory_mb=256, env={"B": "task"}),
        "mounts": [{"type": "bind", "source": f"{tmp_path}/data", "target": "/data", "read_only": True}],
    }

    docker = DockerEnvironment(**arguments)
    docker._use_prebuilt = True
    docker._mounts_compose_path = docker._write_mounts_compose_file()
    docker._env_compose_path = docker._write_env_compose_file()
    docker._resources_compose_path = asyncio.run(docker._write_resources_compose_file())
    options = ["--project-directory", folder, *(f"--file={file}" for file in docker._docker_compose_paths)]
    original = in_place(system, options, folder, docker._compose_env_vars())

    sent = upload(harbor.Environment(**arguments)._project(False), archive)
    # The VM has that many processors.
    assert original ^ in_guest(system, sent, folder) == {".services.main.cpus 1"}
    assert "SECRET" not in sent.variables


def test_a_compose_config_of_inspect(system: Path, archive: Path, tmp_path: Path, monkeypatch: MonkeyPatch) -> None:
    service = {"build": "near", "volumes": [f"{tmp_path}/data:/data:ro"], "environment": ["A"]}
    model = {"services": {"default": service}}
    others = {"near/Dockerfile": COPY_ALL, ".env": "KEY=private"}
    folder = create(Scenario(json.dumps(model), others), tmp_path, monkeypatch)

    sent = upload(inspect._project(ComposeConfig.model_validate(model), {}), archive)
    assert in_guest(system, sent, folder) == in_place(system, ["--project-name=default"], folder, os.environ)
    assert b"private" not in archive.read_bytes()


@pytest.mark.parametrize("file", ["Dockerfile", "compose.yaml"])
def test_only_a_samples_own_files_make_it_build_again(file: str, tmp_path: Path, monkeypatch: MonkeyPatch) -> None:
    folder = write(tmp_path / "first/task", {
        "compose.yaml": app("build: ."), "Dockerfile": "FROM small\nCOPY samples/1 logs /\n", "samples/1/a": "",
        "logs/data": "", ".dockerignore": "**/*.tmp",
    })
    monkeypatch.setattr(inspect, "sample_active", lambda: SimpleNamespace(log_location=f"{folder}/logs/run.eval"))

    def digest_after(files: dict[str, str]) -> str:
        return inspect._inputs(str(write(folder, files) / file), {}).digest()

    first = digest_after({})
    assert digest_after({"samples/2/a": "", "2-compose.yaml": "", "logs/run.eval": "", "samples/1/b.tmp": ""}) == first
    folder = folder.parent.rename(tmp_path / "moved") / "task"
    assert digest_after({}) == first
    assert len({first, digest_after({"samples/1/a": "new"}), digest_after({"logs/data": "new"})}) == 3


def test_inspect_takes_its_default_and_its_limits_from_all_files(tmp_path: Path, monkeypatch: MonkeyPatch) -> None:
    included = app("x-default: true", "healthcheck: {interval: 1m, timeout: 40s, retries: 10}")
    file = str(write(tmp_path, {"compose.yaml": "include: [b.yaml]", "b.yaml": included}) / "compose.yaml")
    inputs = inspect._inputs(file, {})
    assert (inspect._default_service(inputs), inputs.project.ready_timeout) == ("app", 1600)

    enter(tmp_path, {"FORKYPIG_READY_SECONDS": "5000", "FORKYPIG_DISK_MIB": "30000"}, monkeypatch)
    project = inspect._inputs(file, {}).project
    assert (project.ready_timeout, project.disk_mib) == (5000, 30000)


@pytest.mark.parametrize(("networks", "added", "is_open"), [
    ("[inner]", "{}", False),
    ("{inner: {aliases: [db]}}", "{other: null}", False),
    ("[inner, outer]", "{outer: !reset null}", False),
    ("[inner, outer]", "{}", True),
    ("[outer]", "{inner: null}", True),
    ("[default]", "{}", True),
])
def test_a_service_on_internal_networks_does_not_lift_the_rules_of_a_harbor_task(
    networks: str, added: str, is_open: bool, tmp_path: Path,
) -> None:
    write(tmp_path, {
        "compose.yaml": f"services: {{main: {{image: small, networks: {networks}}}, gone: {{image: small}}}}\n"
                        "networks: {inner: {internal: true}, other: {internal: yes}, outer: null}",
        "compose.override.yaml": f"services: {{main: {{networks: {added}}}, gone: !reset null}}",
    })
    services = _projects.read(_projects.Compose(tmp_path)).services
    assert harbor._has_own_network(services["main"]) == is_open
    assert list(services) == ["main"]
