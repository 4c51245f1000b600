"""What the guests' Compose makes of a project: in place, and in a guest's file system, for which no guest runs."""

import hashlib
import json
import os
import subprocess
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from docker.utils.build import exclude_paths

from support import REPOSITORY

SCRIPT = "/usr/local/bin/fpservice"
GUEST_PATH = "/usr/local/bin:/usr/sbin:/usr/bin"


class Refused(Exception):
    pass


@dataclass
class Sent:
    """What a client gives the guest."""

    archive: Path
    destination: str
    working_dir: str
    variables: dict[str, str]


def run(*command: object, **options: Any) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, **options)
    if done.returncode:
        raise Refused(done.stderr)
    return done.stdout


def unpack_system(root: Path) -> None:
    with tarfile.open(REPOSITORY / ".local/image/container/docker.tar") as image:
        image.extract("layer.tar", root, filter="data")
    run("tar", "xf", "layer.tar", cwd=root)
    (root / "layer.tar").unlink()
    run("install", REPOSITORY / "agent/tools/builder/src/compose/fpservice.sh", f"{root}{SCRIPT}")


def in_place(system: Path, options: Sequence[object], folder: Path, shell: Mapping[str, str]) -> set[str]:
    compose = system / "usr/libexec/docker/cli-plugins/docker-compose"
    return view(run(compose, *options, "config", "--format", "json", env=shell), folder, shell)


def in_guest(system: Path, sent: Sent, folder: Path) -> set[str]:
    with ProcessPoolExecutor(1, get_context("fork")) as child:
        lines = child.submit(enter_and_view, system, sent).result()
    return {line.replace(sent.working_dir, str(folder)) for line in lines}


def enter_and_view(system: Path, sent: Sent) -> set[str]:
    top = sent.archive.parent
    with sent.archive.open("rb") as archive:
        os.unshare(os.CLONE_NEWNS)
        run("mount", "--make-rprivate", "/")
        run("mount", "-t", "tmpfs", "tmpfs", top)
        os.chdir(top)
        run("mkdir", "upper", "work", "root")
        run("mount", "-t", "overlay", "-o", f"lowerdir={system},upperdir=upper,workdir=work", "overlay", "root")
        os.chroot("root")
        os.chdir("/")
        run(SCRIPT, "unpack", sent.destination, sent.working_dir, "/project/link", stdin=archive)

    variables = {"HOME": "/root", "USER": "root"} | sent.variables
    return view(run(SCRIPT, "config", cwd=sent.working_dir, env=variables), Path(sent.working_dir), variables)


def view(config: str, folder: Path, variables: Mapping[str, str]) -> set[str]:
    """Returns a line for each setting of the model, and for each file and variable that Docker would then read."""
    model = json.loads(config.replace("$$", "$"))
    lines = set(settings(model, ""))
    for secret in [*model.get("secrets", {}).values(), *model.get("configs", {}).values()]:
        if name := secret.get("environment"):
            lines.add(f"${name} {variables.get(name)}")
    for source, below in sources(model, folder):
        lines.add(f"{source} {describe(source.resolve())}")
        lines.update(f"{source / name} {describe(source / name)}" for name in below)
    return lines


def settings(value: Any, key: str) -> Iterator[str]:
    if value and isinstance(value, dict | list):
        for name, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from settings(child, f"{key}.{name}")
    else:
        yield f"{key} {value!r}"


def sources(model: Any, folder: Path) -> Iterator[tuple[Path, set[str]]]:
    paths = [one.get("file") for kind in ("secrets", "configs") for one in model.get(kind, {}).values()]
    paths += [volume.get("driver_opts", {}).get("device") for volume in model.get("volumes", {}).values()]
    for service in model["services"].values():
        paths += [mount["source"] for mount in service.get("volumes", []) if mount["type"] == "bind"]
        paths += [one.removeprefix("seccomp:") for one in service.get("security_opt", []) if "seccomp:" in one]
        build = service.get("build", {})
        paths += [path for path in build.get("additional_contexts", {}).values() if path.startswith("/")]
        if build.get("context", "").startswith("/"):
            yield from context(Path(build["context"]), build.get("dockerfile", "Dockerfile"))

    for path in filter(None, paths):
        source = Path(os.path.normpath(folder / path))
        yield source, exclude_paths(source, []) if source.is_dir() else set()


def context(folder: Path, dockerfile: str) -> Iterator[tuple[Path, set[str]]]:
    """Docker's own Python package applies the `.dockerignore`."""
    files = filter(Path.exists, [folder / f"{dockerfile}.dockerignore", folder / ".dockerignore"])
    rules = [line for line in next(map(Path.read_text, files), "").splitlines() if not line.startswith("#")]
    yield folder, exclude_paths(folder, rules) if folder.is_dir() else set()
    yield Path(os.path.normpath(folder / dockerfile)), set()


def describe(path: Path) -> str:
    if not os.path.lexists(path):
        return "is missing"
    status = path.lstat()
    content = ""
    if path.is_symlink():
        content = os.readlink(path)
    elif path.is_file():
        content = hashlib.sha256(path.read_bytes()).hexdigest()
    return f"{status.st_mode:o} {status.st_uid}:{status.st_gid} {content}"
