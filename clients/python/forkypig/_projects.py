"""Has a node build a Dockerfile or a Compose project into a warm snapshot."""

import asyncio
import hashlib
import json
import logging
import math
import os
import re
import subprocess
import tempfile
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import IO, Any

from . import _egress, _local_images, _program
from ._api import Api, call
from ._egress import Egress
from ._images import Progress
from ._local_images import LocalImage
from ._results import BuildError, Error
from .v1 import template_pb2

Logins = Mapping[str, tuple[str, str]]
"""A user and a password for each registry's HOST[:PORT]. Docker Hub is docker.io."""

_CHUNK = 256 << 10
_POLL_SECONDS = 0.3
_LAST_LINES = 40
_USAGE_ERROR = 2

_log = logging.getLogger("forkypig")
_find_image_once = cache(_local_images.find)


@dataclass(frozen=True)
class _Project:
    folder: str | Path | None
    """The files of the project, if it has any."""
    _: KW_ONLY
    variables: Mapping[str, str] = field(default_factory=dict)
    ready: str = ""
    """A shell command that is repeated until it succeeds, before the snapshot is taken."""
    ready_timeout: float = 600
    cpus: int = 2
    memory_mib: int = 2048
    disk_mib: int = 0
    """Free space on the disk, and at least 10 GiB."""
    exclude: Sequence[str] = ()
    """Patterns for files and directories that stay on this computer, as in `Path.match`."""
    start_egress: Egress | None = None
    """The policy with which the entry point or the services start, and which forks inherit. By default, the build's."""


@dataclass(frozen=True, kw_only=True)
class Dockerfile(_Project):
    """A Dockerfile that runs directly in a VM. `variables` are for its entry point and all commands."""

    text: str = ""
    """The Dockerfile, by default the content of `file` in the directory."""
    file: str = "Dockerfile"
    arguments: Mapping[str, str] = field(default_factory=dict)
    idle_command: Sequence[str] = ()
    """Arguments for the entry point in place of CMD. Without an entry point, nothing is started then."""


@dataclass(frozen=True, kw_only=True)
class Compose(_Project):
    """A Compose project that runs in a VM with Docker. `variables` are for its files."""

    files: Sequence[str] = ()
    """Paths in the directory. By default, Compose finds its files."""
    profiles: Sequence[str] = ()
    added_files: Mapping[str, str] = field(default_factory=dict)
    """Texts that the directory's copy gets as further files, by their paths."""
    environment: Mapping[str, str] | None = field(default=None, repr=False)
    """Variables of which the VM gets those that Compose reads. By default, those of this process."""
    whole_folder: bool = True
    """Whether the VM also gets the files in the directory that the project does not name."""
    guest_paths: Sequence[str] = ()
    """Absolute paths whose mounts mean directories of the VM, not of this computer."""


Project = Dockerfile | Compose


@dataclass(frozen=True)
class Inputs:
    """A project with all that it takes from this computer."""

    project: Project
    recipe: template_pb2.BuildProject
    services: Mapping[str, dict[str, Any]]
    """The enabled services. Their `networks` map names to definitions."""
    images: Sequence[str]
    pulled_images: Sequence[str]
    """Images that come from their registries even if the user's Docker has them."""
    outside: Sequence[str]
    """The paths outside the project's directory."""
    files_digest: str

    def digest(self) -> str:
        """Returns a hash of all that a build depends on, except the images in registries."""
        project = self.project
        recipe = self.recipe.SerializeToString(deterministic=True).hex()
        images = [image.id for image in map(_find_image_once, self.images) if image]
        settings = [project.ready, project.cpus, project.memory_mib, project.disk_mib, repr(project.start_egress)]
        return hashlib.sha256(json.dumps([recipe, images, settings, self.files_digest]).encode()).hexdigest()

    def starting_with(self, egress: Egress) -> "Inputs":
        return replace(self, project=replace(self.project, start_egress=egress))

    def tagged_images(self) -> list[str]:
        """Returns the images that a build gets from registries by their tags."""
        remote = {name for name in self.images if not _find_image_once(name)}
        built = {service.get("image") for service in self.services.values() if "build" in service}
        return sorted(name for name in {*remote, *self.pulled_images} if "@" not in name and name not in built)


def is_true(value: object) -> bool:
    """Reads a boolean of a service as Compose does."""
    return str(value).lower() in ("true", "y", "yes", "on")


def read(project: Project, archive: Path | None = None) -> Inputs:
    """Writes all files to `archive`. Without one, reads only the files that are known to be needed."""
    folder = str(Path(project.folder).resolve(strict=True)) if project.folder else None
    request = {"folder": folder, "exclude": project.exclude, "kind": _kind(project, folder), "archive": archive}
    found = _ask_program(request, {"TMPDIR": str(archive.parent)} if archive else {})

    recipe = template_pb2.BuildProject(variables={**found["variables"], **project.variables})
    if isinstance(project, Compose):
        recipe.compose.CopyFrom(template_pb2.ComposeProject(
            folder_name=found["folder_name"], files=project.files, profiles=project.profiles,
            sources=template_pb2.ComposeSources(folder=found["folder_in_place"], absent=found["absent"]),
        ))
    else:
        recipe.dockerfile.CopyFrom(template_pb2.DockerfileProject(
            text=found["text"], arguments=project.arguments, idle_command=project.idle_command,
        ))
    digest = found["digest"].removeprefix("sha256:")
    return Inputs(project, recipe, found["services"], found["images"], found["pulled_images"], found["outside"], digest)


def _kind(project: Project, folder: str | None) -> dict[str, Any]:
    if isinstance(project, Dockerfile):
        return {"dockerfile": {"text": project.text, "file": project.file, "arguments": dict(project.arguments)}}

    own = os.environ | {"PWD": folder or "/project/default"}
    given = {**(own if project.environment is None else project.environment), **project.variables}
    # JSON cannot carry the bytes that are not UTF-8.
    environment = {name: value for name, value in given.items() if not re.search("[\ud800-\udfff]", name + value)}
    return {"compose": {
        "files": project.files, "profiles": project.profiles, "environment": environment,
        "added_files": dict(project.added_files), "guest_paths": project.guest_paths,
        "whole_folder": project.whole_folder,
    }}


def _ask_program(request: dict[str, Any], variables: dict[str, str]) -> Any:
    """The project's variables are part of the request, because in the environment they could control the program."""
    program = _program.find()
    try:
        done = subprocess.run(
            [program, "read-project"], input=json.dumps(request, default=os.fspath), env=os.environ | variables,
            capture_output=True, encoding="utf-8",
        )
    except OSError as error:
        raise Error(f"cannot run {program}: {error.strerror}") from None

    warnings, _, problem = f"\n{done.stderr}".partition("\nfpagent: ")
    if done.returncode == _USAGE_ERROR:
        raise Error(f"{program} is older than this package: install a newer one")
    if done.returncode:
        raise BuildError(problem.strip()) if problem else Error(f"{program} has failed: {done.stderr.strip()}")
    for line in warnings.strip().splitlines():
        _log.warning("%s", line.removeprefix("warning: "))
    return json.loads(done.stdout)


async def build(
    api: Api, project: Project, template: str, *, tags: Sequence[str] = (), logins: Logins | None = None,
    lease: str = "", skip_cache: bool = False, progress: Progress | None = None,
) -> str:
    """Returns the id of the snapshot. The build ends with the call, and at the latest with `lease`."""
    create = template_pb2.CreateBuildRequest(
        template=template, tags=tags, cpus=project.cpus, memory_bytes=project.memory_mib << 20,
        free_bytes=project.disk_mib << 20,
    )
    start = template_pb2.StartBuildRequest(ready_command=project.ready, skip_cache=skip_cache)
    start.project.MergeFrom(template_pb2.BuildProject(
        lease=lease, ready_timeout_ms=math.ceil(project.ready_timeout * 1000),
        start_egress=_egress.message(project.start_egress),
        logins={host: template_pb2.RegistryLogin(user=one[0], password=one[1]) for host, one in (logins or {}).items()},
    ))

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        archive = Path(folder, "project.tar")
        inputs = await asyncio.to_thread(read, project, archive)
        _announce(inputs)
        start.project.MergeFrom(inputs.recipe)
        start.project.archive = inputs.files_digest

        local = {image for name in inputs.images if (image := await asyncio.to_thread(_local_images.find, name))}
        sent = {image for image in local if not image.is_pinned}
        while True:
            try:
                return await _attempt(api, create, start, archive, sent, progress)
            except BuildError as error:
                # Only the node can tell whether it gets an image from a registry.
                if not (missing := {image for image in local - sent if _is_about(error, image)}):
                    raise
                sent |= missing


def _announce(inputs: Inputs) -> None:
    """A project of others must not take the user's files and variables unnoticed."""
    variables = [f"${name}" for name, value in inputs.recipe.variables.items() if os.environ.get(name) == value]
    if taken := [*inputs.outside, *variables]:
        _log.warning("the snapshot gets from this computer: %s", ", ".join(sorted(taken)))


def _is_about(error: BuildError, image: LocalImage) -> bool:
    problem = str(error).rpartition("has failed:")[2]
    return bool(re.search(rf"[ /@]{re.escape(image.name.split('@')[-1])}(:latest)?: ", problem))


async def _attempt(
    api: Api, create: template_pb2.CreateBuildRequest, start: template_pb2.StartBuildRequest, archive: Path,
    images: set[LocalImage], progress: Progress | None,
) -> str:
    created = await call(api.templates.CreateBuild, create)
    try:
        if first := await _missing(api, created.id, start.project.archive):
            with archive.open("rb") as files:
                await call(partial(_send, api, files), first)
        for image in images:
            if first := await _missing(api, created.id, image.id):
                with tempfile.TemporaryFile() as file:
                    await asyncio.to_thread(image.save, file)
                    await call(partial(_send, api, file), first)
            start.project.images[image.name] = image.id

        start.build = created.id
        await call(api.templates.StartBuild, start)
        return await _follow(api, created.id, progress)
    except BaseException:
        # A build that has ended refuses this.
        with suppress(Error):
            await call(api.templates.CancelBuild, template_pb2.CancelBuildRequest(build=created.id))
        raise


async def _missing(api: Api, build_id: str, name: str) -> template_pb2.UploadArchiveRequest | None:
    """Returns the first message of an upload, unless the node has that archive."""
    first = template_pb2.UploadArchiveRequest(build=build_id, archive=name)
    return None if (await call(api.templates.UploadArchive, [first])).present else first


async def _send(api: Api, file: IO[bytes], first: template_pb2.UploadArchiveRequest) -> None:
    file.seek(0)
    async with api.templates.UploadArchive.open() as stream:
        await stream.send_message(first)
        while chunk := file.read(_CHUNK):
            await stream.send_message(template_pb2.UploadArchiveRequest(chunk=chunk))
        await stream.send_message(template_pb2.UploadArchiveRequest(complete=True), end=True)
        await stream.recv_message()


async def _follow(api: Api, build_id: str, progress: Progress | None) -> str:
    request = template_pb2.ReadBuildRequest(build=build_id)
    last_lines: deque[str] = deque(maxlen=_LAST_LINES)
    while True:
        answer = await call(api.templates.ReadBuild, request)
        request.offset += len(answer.lines)
        for line in answer.lines:
            # A guest must not control the terminal.
            last_lines.append("".join(filter(str.isprintable, line.text)))
            if progress:
                progress(last_lines[-1])

        if not answer.lines:
            if answer.build.state != template_pb2.BUILD_STATE_RUNNING:
                return _result(answer.build, last_lines)
            await asyncio.sleep(_POLL_SECONDS)


def _result(build: template_pb2.Build, last_lines: Sequence[str]) -> str:
    if build.state == template_pb2.BUILD_STATE_READY:
        return build.snapshot

    problem = f"the build of {build.template} has failed: {build.error or 'it was cancelled'}"
    if build.failed_step == "project":
        raise BuildError("\n".join([f"the end of `fpagent template logs {build.id}`:", *last_lines, problem]))
    if build.failed_step == "room":
        raise Error(problem, "NO_CAPACITY", may_pass=True)
    raise Error(problem)
