"""An environment for Harbor: `harbor run -e forkypig.harbor:Environment`. Needs the extra `harbor`."""

import asyncio
import json
import math
import os
import posixpath
import shlex
import shutil
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import IO, Any

from harbor.constants import MAIN_SERVICE_NAME
from harbor.environments.base import BaseEnvironment, ExecResult, SandboxBuildFailedError
from harbor.environments.capabilities import EnvironmentCapabilities, EnvironmentResourceCapabilities
from harbor.environments.definition import (
    COMPOSE_FILE_NAME, require_agent_environment_definition, should_use_prebuilt_docker_image,
)
from harbor.environments.docker.compose_env import ComposeInfraEnvVars, legacy_log_mount_env_vars
from harbor.environments.tar_transfer import extract_dir
from harbor.models.task.config import NetworkMode, NetworkPolicy

from ._egress import Egress
from ._files import read_text, replacing
from ._projects import Compose, Dockerfile, Project, is_true, read
from ._results import BuildError
from ._sandbox import NO_STEP, SERVICES, Sandbox
from ._trials import Trial

_IDLE_COMMAND = ["sh", "-c", "sleep infinity"]
_DEFAULT_CPUS = 2
_HOST_VARIABLES_WIN = tuple(map(int, version("harbor").split(".")[:2])) >= (0, 31)
"""Whether Harbor's own Docker environment prefers the host's variables to the task's in Compose files."""
_DEFAULT_MEMORY_MIB = 2048
_SIDECARS_MIB = 1024
"""Memory for Docker and the other services, beside that of the task's main service."""
_READY_SECONDS = 24 * 3600
"""Harbor itself ends a start that takes too long, and only it knows the user's multiplier for that limit."""


class Environment(BaseEnvironment):
    """Builds and warms each task once, and gives each trial a fork of it."""

    _trial: Trial | None = None

    @staticmethod
    def type() -> str:
        return "forkypig"

    @property
    def capabilities(self) -> EnvironmentCapabilities:
        return EnvironmentCapabilities(
            disable_internet=True, network_allowlist=True, network_allowlist_hostnames=True,
            network_allowlist_wildcard_hostnames=True, network_allowlist_ipv4_addresses=True,
            network_allowlist_ipv4_cidrs=True, dynamic_network_policy=True, docker_compose=True,
        )

    @classmethod
    def resource_capabilities(cls) -> EnvironmentResourceCapabilities:
        return EnvironmentResourceCapabilities(cpu_limit=True, memory_limit=True, fractional_cpus=True)

    @property
    def _uses_compose(self) -> bool:
        has_file = (self.environment_dir / COMPOSE_FILE_NAME).exists()
        return has_file or bool(self.extra_docker_compose_paths or self._host_mounts)

    def _validate_definition(self) -> None:
        require_agent_environment_definition(
            self.environment_dir, docker_image=self.task_env_config.docker_image,
            extra_docker_compose_paths=self.extra_docker_compose_paths,
        )

    async def start(self, force_build: bool) -> None:
        self._trial = Trial(self.session_id, run=str(self.trial_paths.trial_dir.parent))
        try:
            inputs = await asyncio.to_thread(read, self._project(force_build))
            egress = _egress(self.network_policy)
            if egress.scope == "none" and not any(map(_has_own_network, inputs.services.values())):
                inputs = inputs.starting_with(egress)
            await self._trial.start(self.environment_name, inputs, egress=egress, rebuild=force_build)
        except BuildError as error:
            raise SandboxBuildFailedError(str(error)) from None

        await self._upload_environment_dir_after_start()
        if not self._uses_compose:
            await self.ensure_dirs(self._mount_targets(writable_only=True))

    async def stop(self, delete: bool) -> None:
        """Without `delete`, keeps a snapshot in place of the running VM."""
        if self._trial and (vm := await self._trial.keep_steps(self._has_passed)):
            (self.trial_paths.trial_dir / "vm.txt").write_text(vm + "\n")
        if self._trial and (snapshot := await self._trial.end(keep=not delete)):
            (self.trial_paths.trial_dir / "snapshot.txt").write_text(snapshot + "\n")

    def _has_passed(self) -> bool:
        """True if the verifier has given full rewards. One with an environment of its own has not run yet."""
        paths = self.trial_paths
        try:
            if paths.reward_json_path.exists():
                return min(map(float, dict(json.loads(read_text(paths.reward_json_path))).values())) >= 1
            return float(read_text(paths.reward_text_path)) >= 1
        except (OSError, TypeError, ValueError):
            return False

    async def _apply_network_policy(self, network_policy: NetworkPolicy) -> None:
        await self._started().set_egress(_egress(network_policy))

    def _project(self, force_build: bool) -> Project:
        config = self.task_env_config
        is_prebuilt = should_use_prebuilt_docker_image(
            self.environment_dir, docker_image=config.docker_image, force_build=force_build,
        )
        image = config.docker_image if is_prebuilt else None
        common: dict[str, Any] = {
            "cpus": math.ceil(self._effective_cpus or _DEFAULT_CPUS), "disk_mib": self._effective_storage_mb or 0,
            "memory_mib": self._effective_memory_mb or _DEFAULT_MEMORY_MIB, "ready_timeout": _READY_SECONDS,
        }
        if self._uses_compose:
            common["memory_mib"] += _SIDECARS_MIB
            return self._compose(image, common)

        return Dockerfile(
            None if image else self.environment_dir, text=f"FROM {image}" if image else "",
            variables=self._startup_env(), idle_command=_IDLE_COMMAND, **common,
        )

    def _compose(self, image: str | None, common: dict[str, Any]) -> Compose:
        """Puts Harbor's defaults for the main service before the task's files, and its settings after them."""
        defaults: dict[str, Any] = {"command": _IDLE_COMMAND}
        if image:
            defaults["image"] = image
        elif (self.environment_dir / "Dockerfile").exists():
            defaults["build"] = {"context": "."}
        if self._effective_memory_mb:
            defaults["mem_limit"] = f"{self._effective_memory_mb}m"
        log_mounts = [mount for mount in self._mounts if mount not in self._host_mounts]
        log_folders = [mount["target"] for mount in log_mounts]
        settings = {
            "environment": {name: value.replace("$", "$$") for name, value in self._startup_env().items()},
            "volumes": [*(f"{folder}:{folder}" for folder in log_folders), *self._host_mounts],
        }
        # Docker creates the folders for root. Opening them in the snapshot saves each trial a `docker exec`.
        open_folders = shlex.join(["chmod", "777", *log_folders]) if log_folders else ""

        first = {".harbor-defaults.json": json.dumps({"services": {MAIN_SERVICE_NAME: defaults}})}
        own = [COMPOSE_FILE_NAME] if (self.environment_dir / COMPOSE_FILE_NAME).exists() else []
        extra = enumerate(self.extra_docker_compose_paths)
        last = {f".harbor-extra-{number}.yaml": read_text(path) for number, path in extra}
        last[".harbor-settings.json"] = json.dumps({"services": {MAIN_SERVICE_NAME: settings}})

        of_harbor = ComposeInfraEnvVars(
            main_image_name="harbor-main", context_dir=str(self.environment_dir.resolve()), prebuilt_image_name=image,
            cpus=common["cpus"], memory=f"{self._effective_memory_mb or _DEFAULT_MEMORY_MIB}M",
        )
        environment = self._startup_env() | os.environ if _HOST_VARIABLES_WIN else os.environ | self._startup_env()
        environment |= of_harbor.to_env_dict()
        environment |= legacy_log_mount_env_vars(log_mounts, host_value="target")
        environment |= legacy_log_mount_env_vars(self._host_mounts, host_value="source")
        return Compose(
            self.environment_dir if self.environment_dir.exists() else None, files=[*first, *own, *last],
            added_files=first | last, environment=environment, whole_folder=False, guest_paths=log_folders,
            ready=open_folders, **common,
        )

    def _started(self) -> Trial:
        if not self._trial:
            raise RuntimeError("the environment was not started")
        return self._trial

    def _sandbox(self, service: str | None = None) -> Sandbox:
        sandboxes = self._started().sandboxes
        if self.is_main_service(service):
            service = MAIN_SERVICE_NAME if self._uses_compose else ""
        if service not in sandboxes:
            raise RuntimeError(f"the environment has no running service {service!r}")
        return sandboxes[service]

    async def exec(
        self, command: str, cwd: str | None = None, env: dict[str, str] | None = None, timeout_sec: int | None = None,
        user: str | int | None = None,
    ) -> ExecResult:
        cwd = cwd or self.task_env_config.workdir
        argv = ["bash", "-c", command]
        return await _run(self._sandbox(), argv, cwd, self._merge_env(env), timeout_sec, self._resolve_user(user))

    async def service_exec(
        self, command: str, *, service: str | None = None, cwd: str | None = None, env: dict[str, str] | None = None,
        timeout_sec: int | None = None, user: str | int | None = None,
    ) -> ExecResult:
        if self.is_main_service(service):
            return await self.exec(command, cwd, env, timeout_sec, user)
        return await _run(self._sandbox(service), ["sh", "-c", command], cwd, env, timeout_sec, user)

    async def stop_service(self, service: str) -> None:
        await self._sandbox(service).tool([SERVICES, "stop", service])

    async def upload_file(self, source_path: Path | str, target_path: str) -> None:
        sandbox = self._sandbox()
        is_folder = sandbox.own_script('[ -d "$1" ]', _from_root(target_path))
        if target_path.endswith("/") or (await sandbox.run(is_folder, env=NO_STEP, cwd="/", user="0")).exit_code == 0:
            target_path = posixpath.join(target_path, Path(source_path).name)
        await self._upload({target_path: Path(source_path).resolve()})

    async def upload_dir(self, source_dir: Path | str, target_dir: str) -> None:
        # A folder that exists keeps its owner and its mode.
        if entries := {posixpath.join(target_dir, path.name): path for path in Path(source_dir).iterdir()}:
            await self._upload(entries)
        else:
            await self.exec(shlex.join(["mkdir", "-p", target_dir]), cwd="/", user="root")

    async def _upload(self, sources: dict[str, Path]) -> None:
        with tempfile.TemporaryFile() as archive:
            await asyncio.to_thread(_pack, sources, archive)
            await self._sandbox().unpack(archive)

    async def download_file(self, source_path: str, target_path: Path | str) -> None:
        await self.service_download_file(source_path, target_path)

    async def download_dir(self, source_dir: str, target_dir: Path | str) -> None:
        await self.service_download_dir(source_dir, target_dir)

    async def service_download_file(
        self, source_path: str, target_path: Path | str, *, service: str | None = None,
    ) -> None:
        if Path(target_path).is_dir():
            target_path = Path(target_path, posixpath.basename(source_path))
        with tempfile.TemporaryFile() as archive:
            await self._sandbox(service).pack(_from_root(source_path), archive)
            await asyncio.to_thread(_extract_file, archive, Path(target_path))

    async def service_download_dir(
        self, source_dir: str, target_dir: Path | str, *, service: str | None = None,
    ) -> None:
        with tempfile.TemporaryFile() as archive:
            await self._sandbox(service).pack(posixpath.join(_from_root(source_dir), "."), archive)
            for refusal in await asyncio.to_thread(extract_dir, archive, target_dir):
                self.logger.warning("not downloaded from %s: %s", source_dir, refusal)


def _from_root(path: str) -> str:
    """`docker cp` does not look at a container's working directory."""
    return posixpath.join("/", path)


def _has_own_network(service: dict[str, Any]) -> bool:
    """With Docker, a task's rules do not apply to such a service, so it may rely on a download at its start."""
    is_internal = all(is_true((network or {}).get("internal")) for network in service["networks"].values())
    return not is_internal or service.get("network_mode") in ("bridge", "host")


def _egress(policy: NetworkPolicy) -> Egress:
    if policy.network_mode == NetworkMode.PUBLIC:
        return Egress("public")
    return Egress("none", allow=policy.allowed_hosts)


async def _run(
    sandbox: Sandbox, argv: list[str], cwd: str | None, env: dict[str, str] | None, timeout: int | None,
    user: str | int | None,
) -> ExecResult:
    result = await sandbox.run(argv, cwd=cwd or "", env=env, timeout=timeout, user="" if user is None else str(user))
    if result.exit_code is None:
        # As with Docker. Harbor would take a TimeoutError for that of the agent.
        raise RuntimeError(f"Command timed out after {timeout} seconds")
    return ExecResult(stdout=result.stdout.text, stderr=result.stderr.text, return_code=result.exit_code)


def _pack(sources: dict[str, Path], file: IO[bytes]) -> None:
    with tarfile.open(fileobj=file, mode="w") as archive:
        for target, source in sources.items():
            archive.add(source, posixpath.normpath(_from_root(target)), filter=_for_root)
    file.seek(0)


def _for_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def _extract_file(file: IO[bytes], target: Path) -> None:
    with tarfile.open(fileobj=file) as archive:
        entry = archive.next()
        content = archive.extractfile(entry) if entry and entry.isreg() else None
        if not content:
            raise OSError(f"the source of {target} is not a regular file")

        target.parent.mkdir(parents=True, exist_ok=True)
        with replacing(target) as copy:
            shutil.copyfileobj(content, copy)
