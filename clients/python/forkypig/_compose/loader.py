"""Follows `include` and `extends`, and merges the files of a project, as far as paths and variables depend on it.

All paths are absolute, or relative to the project's directory. `base` is the directory to which a file's paths refer.
"""

import re
from dataclasses import dataclass
from functools import partial, reduce
from pathlib import Path
from typing import Any

import yaml

from .._results import BuildError
from .._sources import Sources
from .document import Parser, field, items, merge, section, texts, to_mapping
from .variables import Scope, Shell

_MAIN_FILES = "compose.yaml compose.yml docker-compose.yml docker-compose.yaml"
_OVERRIDES = "compose.override.yml compose.override.yaml docker-compose.override.yml docker-compose.override.yaml"


@dataclass
class Loader:
    shell: Shell
    sources: Sources

    def find_files(self, scope: Scope) -> list[Path]:
        """Returns the files that Compose takes without `-f`."""
        if "COMPOSE_FILE" not in self.shell.all:
            scope |= self.main_scope(Path(), scope)
        if names := self.shell.get("COMPOSE_FILE", scope):
            return [Path(name) for name in names.split(self.shell.get("COMPOSE_PATH_SEPARATOR", scope) or ":")]

        if not (main := self._first_file(_MAIN_FILES)):
            raise BuildError(f"{self.sources.folder} has no compose.yaml")
        return main + self._first_file(_OVERRIDES)

    def _first_file(self, names: str) -> list[Path]:
        return [file for file in map(Path, names.split()) if self.sources.is_file(file)][:1]

    def main_scope(self, base: Path, outer: Scope) -> Scope:
        names = self.shell.get("COMPOSE_ENV_FILES", {})
        return self._scope([Path(name) for name in names.split(",")] if names else [], base, outer)

    def _scope(self, files: list[Path], base: Path, outer: Scope) -> Scope:
        """Returns `outer` with the variables of `files`, by default those of `.env`."""
        scope = dict(outer)
        for file in files or filter(self.sources.is_file, [base / ".env"]):
            self.shell.read_env(self.sources.read(file), scope, outer)
        return scope

    def name_project(self, files: list[Path], base: Path, scope: Scope) -> None:
        """Adds COMPOSE_PROJECT_NAME to `scope`, because paths may contain it."""
        if self.shell.get("COMPOSE_PROJECT_NAME", scope) is not None:
            return
        scope["COMPOSE_PROJECT_NAME"] = _project_name(self.sources.absolute(base).name)
        for document in self._documents(files, scope):
            if name := field(document, "name"):
                scope["COMPOSE_PROJECT_NAME"] = _project_name(name)

    def load(self, files: list[Path], base: Path, scope: Scope) -> dict[str, Any]:
        model: dict[str, Any] = {"services": {}}
        for document in self._documents(files, scope):
            for include in items(document.get("include")):
                model = merge(model, self._include(include, base, scope))

            own = {"services": {
                name: self._service(document, name, base, scope) for name in section(document, "services")
            }}
            for kind in "configs", "networks", "secrets", "volumes":
                own[kind] = {name: self._resource(section(one), base) for name, one in section(document, kind).items()}
            model = merge(model, own)

        for service in model["services"].values():
            if "build" in service:
                service["build"].setdefault("context", str(base))
        return model

    def _documents(self, files: list[Path], scope: Scope) -> list[dict[str, Any]]:
        documents = []
        for file in files:
            try:
                documents += Parser(self.sources.read(file), partial(self.shell.expand, scope=scope)).documents()
            except yaml.YAMLError as error:
                raise BuildError(f"{file}: {error}") from None
        return [section(document) for document in documents]

    def _include(self, include: Any, base: Path, outer: Scope) -> dict[str, Any]:
        settings = section(include) or {"path": include}
        files = [base / path for path in texts(settings.get("path"))]
        own_base = files[0].parent if files else base
        if folder := field(settings, "project_directory"):
            own_base = base / folder
            # Compose takes a missing folder for a file.
            self.sources.add_entry(own_base)

        scope = self._scope([base / path for path in texts(settings.get("env_file"))], own_base, outer)
        return self.load(files, own_base, scope)

    def _service(self, document: Any, name: str, base: Path, scope: Scope) -> dict[str, Any]:
        """Returns a service with all that it extends."""
        service = self._normalized(section(document, "services", name), base)
        if not (parent := field(service.get("extends"), "service")):
            return service

        if file := field(section(service, "extends"), "file"):
            document = reduce(merge, self._documents([base / file], scope), None)
            base = (base / file).parent
        return section(merge(self._service(document, parent, base, scope), service))

    def _normalized(self, service: dict[str, Any], base: Path) -> dict[str, Any]:
        """Gives each setting one form, and resolves its paths. `volumes` becomes a mapping from each target."""
        for key in "environment", "networks":
            service[key] = to_mapping(service.get(key))
        service["volumes"] = dict(self._mount(mount, base) for mount in items(service.get("volumes")))
        for key in "env_file", "label_file":
            service[key] = [self._path(field(file, "path"), base) for file in items(service.get(key))]

        if (original := service.pop("build", None)) is not None:
            build = service["build"] = section(original)
            if context := field(original, "context"):
                build["context"] = self._path(context, base)
            build["args"] = to_mapping(build.get("args"))
            others = to_mapping(build.get("additional_contexts"))
            build["additional_contexts"] = {name: self._path(field(others, name), base) for name in others}
        return service

    def _mount(self, mount: Any, base: Path) -> tuple[str, dict[str, str | None]]:
        if isinstance(mount, str):
            source, target = mount.split(":")[:2] if ":" in mount else ["", mount]
        else:
            source, target = field(mount, "source"), field(mount, "target")
        is_bind = field(mount, "type") == "bind" or source.startswith((".", "/", "~"))
        return target.rstrip("/"), {"path": self._path(source, base) if is_bind else None, "volume": source}

    def _resource(self, resource: dict[str, Any], base: Path) -> dict[str, Any]:
        if file := field(resource, "file"):
            resource["file"] = self._path(file, base)
        if device := field(resource.get("driver_opts"), "device"):
            resource["device"] = self._path(device, base)
        return resource

    def _path(self, text: str, base: Path) -> str | None:
        """Returns None for the address of a remote context."""
        if not text or "://" in text or text.startswith(("git@", "github.com/", "service:")):
            return None
        if text.startswith("~") and (home := self.shell.get("HOME", {})):
            return f"{home}/{text[1:]}"
        return str(base / text)


def _project_name(text: str) -> str:
    return re.sub(r"[^a-z0-9_-]", "", text.lower()).lstrip("_-")
