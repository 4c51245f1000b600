"""The sandbox provider `forkypig` for Inspect, which finds it by its entry point. Needs the extra `inspect`."""

import asyncio
import errno
import glob
import json
import os
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, overload

from inspect_ai.log._samples import sample_active
from inspect_ai.scorer import value_to_float
from inspect_ai.solver._task_state import sample_state
from inspect_ai.util import (
    ComposeConfig, ExecResult, OutputLimitExceededError, SandboxConnection, SandboxEnvironment,
    SandboxEnvironmentConfigType, SandboxEnvironmentLimits, SandboxTimeoutError, SandboxUnavailableError,
    is_dockerfile, sandboxenv,
)
from inspect_ai.util._sandbox.docker.mounts import validate_generated_host_paths
from inspect_ai.util._sandbox.docker.service import service_healthcheck_time
from inspect_ai.util._sandbox.paths import resolve_config_paths

from ._egress import Egress
from ._files import REPLACE_FILE, read_text
from ._projects import Compose, Dockerfile, Inputs, Project, is_true, read
from ._results import BuildError, Result
from ._sandbox import NO_STEP, Sandbox, SandboxEnded
from ._trials import Trial

_COMPOSE_FILES = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"]
_DEFAULT_IMAGE = "python:3.12-bookworm"
_IDLE_COMMAND = ["tail", "-f", "/dev/null"]
_FILE_SECONDS = 600
_FILE_ERRORS = [errno.EACCES, errno.EISDIR, errno.ENOENT, errno.ENOTDIR, errno.EPERM]
_LOG_FILES = ["*.eval", "????-??-??T*_*.json", ".buffer", ".eval-set-id", "eval-set.json", "logs.json"]

_open_trials: set[Trial] = set()


@sandboxenv(name="forkypig")
class Provider(SandboxEnvironment):
    """Builds and warms each configuration once. Each sample gets a fork of it, with a sandbox for each service."""

    def __init__(self, trial: Trial, sandbox: Sandbox) -> None:
        super().__init__()
        self._trial = trial
        self._sandbox = sandbox

    @classmethod
    def config_files(cls) -> list[str]:
        return [*_COMPOSE_FILES, "Dockerfile"]

    @classmethod
    def config_deserialize(cls, config: dict[str, Any]) -> ComposeConfig:
        return ComposeConfig.model_validate(config)

    @classmethod
    async def sample_init(
        cls, task_name: str, config: SandboxEnvironmentConfigType | None, metadata: dict[str, str],
    ) -> dict[str, SandboxEnvironment]:
        inputs = await asyncio.to_thread(_inputs, config, metadata)
        default = _default_service(inputs)
        active = sample_active()
        name = f"{task_name:.24}-{active.sample.id}-{active.epoch}" if active else task_name
        trial = Trial(name, run=active.eval_id if active else "")
        # As with Docker, only a Compose file can give a sandbox a network.
        egress = None if isinstance(inputs.project, Compose) else Egress("none")
        await trial.start(task_name, inputs.starting_with(egress) if egress else inputs, egress=egress)
        if default not in trial.sandboxes:
            await trial.end()
            raise BuildError("the project must have a service named `default`, or one with `x-default: true`")

        _open_trials.add(trial)
        names = [default, *(name for name in trial.sandboxes if name != default)]
        return {name or "default": cls(trial, trial.sandboxes[name]) for name in names}

    @classmethod
    async def sample_cleanup(
        cls, task_name: str, config: SandboxEnvironmentConfigType | None, environments: dict[str, SandboxEnvironment],
        interrupted: bool,
    ) -> None:
        for trial in {environment.as_type(cls)._trial for environment in environments.values()}:
            await trial.keep_steps(_has_passed)
            await trial.end(keep=os.environ.get("FORKYPIG_KEEP") == "1")
            _open_trials.discard(trial)

    @classmethod
    async def task_cleanup(cls, task_name: str, config: SandboxEnvironmentConfigType | None, cleanup: bool) -> None:
        """Inspect calls this when all tasks have ended. With --no-sandbox-cleanup, all samples are still open."""
        while _open_trials:
            await _open_trials.pop().end(keep=not cleanup)

    def default_polling_interval(self) -> float:
        return 0.2

    async def connection(self, *, user: str | None = None) -> SandboxConnection:
        sandbox = self._sandbox
        options = {"--service": sandbox.service, "--user": user or sandbox.user}
        words = [word for option in options.items() if option[1] for word in option]
        command = ["fpagent", "exec", sandbox.vm_id, "-it", *words, "--", "bash", "-l"]
        return SandboxConnection(type="forkypig", command=shlex.join(command))

    async def exec(
        self, cmd: list[str], input: str | bytes | None = None, cwd: str | None = None,
        env: dict[str, str] | None = None, user: str | None = None, timeout: int | None = None,
        timeout_retry: bool = True, concurrency: bool = True,
    ) -> ExecResult[str]:
        limit = SandboxEnvironmentLimits.MAX_EXEC_OUTPUT_SIZE
        code, result = await self._run(cmd, input or b"", user, timeout, limit, cwd=cwd or "", env=env)

        # A shell that cannot start another program also ends with 126, and that is an ordinary result.
        output = result.error or result.stdout.text + result.stderr.text
        if code == 126 and "permission denied" in output.lower() and (result.error or "OCI runtime exec" in output):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), cmd[0])
        return ExecResult(success=code == 0, returncode=code, stdout=result.stdout.text, stderr=result.stderr.text)

    async def write_file(self, file: str, contents: str | bytes, *, user: str | None = None) -> None:
        script = f'mkdir -p "$(dirname "$1")" || exit\n{REPLACE_FILE}'
        await self._access(script, file, contents, user, SandboxEnvironmentLimits.MAX_EXEC_OUTPUT_SIZE)

    @overload
    async def read_file(self, file: str, text: Literal[True] = True, *, user: str | None = None) -> str: ...

    @overload
    async def read_file(self, file: str, text: Literal[False], *, user: str | None = None) -> bytes: ...

    async def read_file(self, file: str, text: bool = True, *, user: str | None = None) -> str | bytes:
        limit = SandboxEnvironmentLimits.MAX_READ_FILE_SIZE
        script = f'[ ! -d "$1" ] || {{ echo "Is a directory" >&2; exit 1; }}; head -c {limit + 1} "$1"'
        content = await self._access(script, file, b"", user, limit + 1, NO_STEP)
        if len(content) > limit:
            raise OutputLimitExceededError(SandboxEnvironmentLimits.MAX_READ_FILE_SIZE_STR, None)
        return content.decode() if text else content

    async def _access(
        self, script: str, file: str, stdin: str | bytes, user: str | None, limit: int,
        env: dict[str, str] | None = None,
    ) -> bytes:
        """Runs a script for a file with a user's rights. Raises the error that Python's `open` would."""
        command = self._sandbox.own_script(script, self._sandbox.path(file))
        code, result = await self._run(command, stdin, user, _FILE_SECONDS, limit, cwd="/", env=env)
        if code == 0:
            return bytes(result.stdout)

        problem = result.stderr.text.strip() or result.stdout.text.strip()
        for number in _FILE_ERRORS:
            if problem.endswith(os.strerror(number)):
                raise OSError(number, os.strerror(number), file)
        raise RuntimeError(f"cannot access {file}: {problem:.2000}")

    async def _run(
        self, command: list[str], stdin: str | bytes, user: str | None, timeout: int | None, limit: int, *, cwd: str,
        env: dict[str, str] | None = None,
    ) -> tuple[int, Result]:
        stdin = stdin.encode() if isinstance(stdin, str) else stdin
        try:
            result = await self._sandbox.run(
                command, stdin=stdin, cwd=cwd, env=env, user=user or "", timeout=timeout, max_output=limit,
            )
        except SandboxEnded as error:
            raise SandboxUnavailableError(str(error)) from error

        if result.exit_code is None:
            output = result.stdout.text + result.stderr.text
            raise SandboxTimeoutError(f"Command timed out after {timeout} seconds", output or None, reason="command")
        return result.exit_code, result


def _has_passed() -> bool:
    """True if all scorers have given the current sample a full score."""
    state = sample_state()
    scores = (state.scores or {}) if state else {}
    return min((value_to_float()(score.value) for score in scores.values()), default=0) >= 1


def _inputs(config: SandboxEnvironmentConfigType | None, metadata: dict[str, str]) -> Inputs:
    inputs = read(_project(config, metadata))
    # As with Docker, long health checks extend the time for the start.
    checks = [_check_seconds(service.get("healthcheck")) for service in inputs.services.values()]
    seconds = float(os.environ.get("FORKYPIG_READY_SECONDS") or Compose.ready_timeout + max(checks, default=0))
    return replace(inputs, project=replace(inputs.project, ready_timeout=seconds))


def _check_seconds(check: Any) -> int:
    return service_healthcheck_time({"healthcheck": check | {"retries": int(check.get("retries", 3))}}) if check else 0


def _project(config: SandboxEnvironmentConfigType | None, metadata: dict[str, str]) -> Project:
    common: dict[str, Any] = {
        "cpus": int(os.environ.get("FORKYPIG_CPUS") or Compose.cpus),
        "memory_mib": int(os.environ.get("FORKYPIG_MEMORY_MIB") or Compose.memory_mib),
        "disk_mib": int(os.environ.get("FORKYPIG_DISK_MIB") or Compose.disk_mib),
        "exclude": _log_files(),
    }

    config = config or next(filter(os.path.isfile, Provider.config_files()), None)
    if config is None:
        return Dockerfile(None, text=f"FROM {_DEFAULT_IMAGE}", idle_command=_IDLE_COMMAND, **common)
    if isinstance(config := resolve_config_paths(config, os.getcwd()), ComposeConfig):
        text = config.model_dump_json(by_alias=True, exclude_none=True)
        validate_generated_host_paths(json.loads(text))
        added = {"compose.yaml": text}
        return Compose(None, files=list(added), added_files=added, environment=os.environ, **common)
    if not isinstance(config, str):
        raise ValueError(f"forkypig takes a Dockerfile, a Compose file or a ComposeConfig, not {type(config).__name__}")

    file = Path(config).resolve()
    if is_dockerfile(file.name):
        return Dockerfile(file.parent, file=file.name, idle_command=_IDLE_COMMAND, **common)

    text = read_text(file)
    of_sample = {f"SAMPLE_METADATA_{key.replace(' ', '_').upper()}": str(value) for key, value in metadata.items()}
    environment = os.environ | {name: value for name, value in of_sample.items() if name in text}
    return Compose(file.parent, files=[file.name], environment=environment, whole_folder=False, **common)


def _log_files() -> list[str]:
    """Inspect's logs are often in the task's directory, and change with each sample."""
    if not (active := sample_active()):
        return []
    folder = Path(active.log_location.removeprefix("file://")).resolve().parent
    return [os.path.join(glob.escape(str(folder)), pattern) for pattern in _LOG_FILES]


def _default_service(inputs: Inputs) -> str:
    if not isinstance(inputs.project, Compose):
        return ""
    marked = (name for name, service in inputs.services.items() if is_true(service.get("x-default")))
    return max(marked, default="default")
