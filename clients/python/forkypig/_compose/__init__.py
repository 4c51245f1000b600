"""Finds the files and the variables that Compose would take from this computer.

The guest's Compose then reads the unchanged files. `agent/tools/cli/src/commands/build/compose.rs` has the same rules, and
`tests/clients/frameworks/test_like_compose.py` compares both with Compose.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from .. import _dockerfiles
from .._results import BuildError
from .._sources import Sources
from .document import field, is_true, items, section, texts, without_marks
from .loader import Loader
from .variables import Scope, Shell

Service = dict[str, Any]

_LOCAL_FIRST = ("missing", "if_not_present", "never", "build")
"""The pull policies with which an image comes from the user's Docker, if that has it."""


def add_project(sources: Sources, shell: Shell, names: Sequence[str], profiles: Sequence[str]) -> dict[str, Service]:
    """Returns the enabled services. A service's `networks` becomes a mapping from names to definitions."""
    loader = Loader(shell, sources)
    scope: Scope = {}
    files = [Path(name) for name in names] or loader.find_files(scope)
    base = files[0].parent
    try:
        scope = loader.main_scope(base, scope)
        loader.name_project(files, base, scope)
        model = without_marks(loader.load(files, base, scope))
    except RecursionError:
        raise BuildError("`include` or `extends` has a cycle") from None

    enabled = {name.strip() for name in profiles or (shell.get("COMPOSE_PROFILES", scope) or "").split(",")}
    services = {
        name: service for name, service in model["services"].items()
        if not service.get("profiles") or enabled & {"*", *texts(service["profiles"])}
    }
    for service in services.values():
        service["networks"] = {name: section(model, "networks", name) for name in service["networks"]}
        _add_variables(loader, model, service, scope)
        _add_files(sources, model, service, base)
        if "build" in service:
            _add_contexts(sources, service["build"])
        elif (service.get("pull_policy") or "missing") in _LOCAL_FIRST:
            sources.images.update(texts(service.get("image")))
        else:
            sources.pulled_images.update(texts(service.get("image")))
    return services


def _add_variables(loader: Loader, model: Any, service: Service, scope: Scope) -> None:
    """Adds the variables that a service reads other than by `$NAME` in its Compose files."""
    for settings in service["environment"], section(service, "build").get("args", {}):
        settings |= {name: loader.shell.get(name, scope) for name, value in settings.items() if value is None}
    for secret in _secrets(model, service):
        loader.shell.get(field(secret, "environment"), scope)

    own_scope = dict(scope)
    for file in texts(service["env_file"]):
        loader.shell.read_env(loader.sources.read_optional(Path(file)) or "", own_scope, scope)


def _secrets(model: Any, service: Service) -> Iterator[dict[str, Any]]:
    """Yields the definitions of a service's secrets and configs."""
    for kind, user in ("configs", service), ("secrets", service), ("secrets", section(service, "build")):
        for one in items(user.get(kind)):
            yield section(model, kind, field(one, "source"))


def _add_files(sources: Sources, model: Any, service: Service, base: Path) -> None:
    paths = service["label_file"] + [secret.get("file") for secret in _secrets(model, service)]
    for mount in service["volumes"].values():
        paths.append(mount["path"])
        volume = section(model, "volumes", mount["volume"])
        if "bind" in field(volume.get("driver_opts"), "o"):
            paths.append(volume.get("device"))
    for path in texts(paths):
        sources.add(Path(path))

    for option in texts(service.get("security_opt")):
        if option.startswith(("seccomp:", "seccomp=")):
            sources.read_optional(base / option[len("seccomp:"):])


def _add_contexts(sources: Sources, build: dict[str, Any]) -> None:
    for context in map(Path, texts(list(build["additional_contexts"].values()))):
        sources.add_context(context, sources.read_optional(context / ".dockerignore") or "", ["."])
    if not isinstance(build["context"], str):
        return

    context = Path(build["context"])
    file = context / (field(build, "dockerfile") or "Dockerfile")
    text = field(build, "dockerfile_inline") or sources.read(file)
    ignores = texts([sources.read_optional(one) for one in (Path(f"{file}.dockerignore"), context / ".dockerignore")])
    sources.add_context(context, ignores[0] if ignores else "", _dockerfiles.sources(text))
    images = sources.pulled_images if is_true(build.get("pull")) else sources.images
    images.update(_dockerfiles.images(text, build["args"]))
