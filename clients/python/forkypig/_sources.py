"""Collects the files of this computer that a project needs, and packs them for the guest."""

import hashlib
import io
import json
import logging
import os
import tarfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

from ._dockerfiles import Ignore
from ._results import BuildError

_OF_GUEST = """/bin /boot /dev /etc/docker /etc/forkypig /etc/hostname /etc/hosts /etc/machine-id /etc/resolv.conf /lib
    /lib64 /proc /run /sbin /sys /tmp/.X11-unix /usr/bin /usr/lib/modules /usr/lib/x86_64-linux-gnu /usr/libexec
    /usr/sbin /var/lib/docker /var/log/journal /var/run"""
"""These paths, and all above and below them, describe the machine on which Docker runs. They are never copied."""
_CLUTTER = "\n**/.git\n**/.venv\n**/__pycache__"
_MAX_LINKS = 40

_log = logging.getLogger("forkypig")


def read_text(file: Path, errors: str = "strict") -> str:
    """Reads a text as editors save it."""
    content = file.read_bytes()
    is_utf16 = content.startswith((b"\xff\xfe", b"\xfe\xff"))
    try:
        return content.decode("utf-16" if is_utf16 else "utf-8-sig", errors).replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        raise BuildError(f"{file} is not UTF-8: {error}") from None


class Sources:
    """Takes paths that are absolute, or relative to `folder`."""

    def __init__(
        self, folder: Path, exclude: Sequence[str], added: Mapping[str, str], guest_paths: Sequence[str] = (),
    ) -> None:
        self.folder = folder
        self.needed: set[Path] = set()
        """The files, directories and links that the project names."""
        self.absent: list[str] = []
        self.images: set[str] = set()
        self.pulled_images: set[str] = set()
        """Images that come from their registries even if the user's Docker has them."""
        self.is_in_place = False
        """Whether a path would lead elsewhere if the directory moved. All files then keep their paths in the guest."""
        self._exclude = exclude
        self._added = {self.absolute(Path(name)): text for name, text in added.items()}
        self._guest_paths = guest_paths
        self._contexts: set[tuple[Path, str]] = set()

    def absolute(self, path: Path) -> Path:
        """Like Compose, removes `..` without looking at links."""
        return Path(os.path.normpath(self.folder / path).replace("//", "/"))

    def is_file(self, path: Path) -> bool:
        return self.absolute(path) in self._added or self.absolute(path).is_file()

    def read(self, file: Path) -> str:
        """Adds a file, and returns its text."""
        if self.absolute(file) in self._added:
            return self._added[self.absolute(file)]
        self.add_entry(file)
        return read_text(self.absolute(file), errors="replace")

    def read_optional(self, file: Path) -> str | None:
        return self.read(file) if self.is_file(file) else None

    def add(self, path: Path) -> None:
        """Adds a file or a whole tree."""
        if real := self.add_entry(path):
            self.needed.update(self._walk(real, real, Ignore("")))

    def add_context(self, path: Path, ignore: str, patterns: Sequence[str]) -> None:
        """Adds a directory of which only `patterns` are known to be needed. An image's ONBUILD may read the rest."""
        if not (root := self.add_entry(path)):
            return
        self._contexts.add((root, ignore))

        matches = [root] if "." in patterns else [match for pattern in patterns for match in root.glob(pattern)]
        if any(match.resolve() != root.resolve() / match.relative_to(root) for match in matches):
            matches = [root]
        rules = Ignore(ignore)
        for match in matches:
            self.needed.update(self._walk(root, match, rules))

    def add_entry(self, path: Path) -> Path | None:
        """Adds a file, or a directory without its content, and the links that lead to it. Returns their end."""
        if any(path.is_relative_to(own) for own in self._guest_paths):
            self.absent.append(path.as_posix())
        elif not (real := self._follow(path)):
            _log.warning("the project gets the VM's %s, not yours", path)
        elif not self.absolute(path).exists():
            self.absent.append(path.as_posix())
        elif not (real.is_dir() or real.is_file()):
            raise BuildError(f"{self.absolute(path)}: only files and directories can be copied")
        elif any(map(self._is_excluded, [real, *real.parents])):
            self.absent.append(path.as_posix())
        else:
            self.needed.add(real)
            return real
        return None

    def _follow(self, path: Path) -> Path | None:
        for _ in range(_MAX_LINKS):
            full = self.absolute(path)
            if self._is_of_guest(full):
                return None
            self.is_in_place |= path.is_absolute() or ".." in Path(os.path.normpath(path)).parts
            if path.is_absolute():
                # Compose leaves `..` in such a path, so the guest must be able to pass through these.
                passed = (self.absolute(part.parent) for part in [path, *path.parents] if part.name == "..")
                self.needed.update(folder for folder in passed if folder.is_dir() and not self._is_of_guest(folder))

            if not (link := next(filter(self._is_link, [*reversed(full.parents), full]), None)):
                return full
            self.needed.add(link)
            path = self._relative(link).parent / link.readlink() / full.relative_to(link)
        raise BuildError(f"{self.absolute(path)}: too many levels of symbolic links")

    def _relative(self, path: Path) -> Path:
        return path.relative_to(self.folder) if path.is_relative_to(self.folder) else path

    def _is_link(self, path: Path) -> bool:
        """Links that lead to the directory, and those such as /home, are directories in the guest."""
        return path.is_symlink() and not self.folder.is_relative_to(path) and len(path.parts) > 2

    def _is_of_guest(self, path: Path) -> bool:
        others = (Path(own) for own in _OF_GUEST.split() if not self.folder.is_relative_to(own))
        return path != self.folder and any(path.is_relative_to(own) or own.is_relative_to(path) for own in others)

    def _is_excluded(self, path: Path) -> bool:
        matches = ((path if os.path.isabs(one) else self._relative(path)).match(one) for one in self._exclude)
        return any(matches) and not self.folder.is_relative_to(path)

    def _walk(self, root: Path, path: Path, rules: Ignore) -> Iterator[Path]:
        if self._is_excluded(path) or not (path.is_symlink() or path.is_file() or path.is_dir()):
            return
        name = path.relative_to(root)
        is_kept = path == root or not rules.ignores(name)

        below = []
        if not self._is_link(path) and path.is_dir() and (is_kept or rules.may_keep_below(name)):
            below = [one for child in path.iterdir() for one in self._walk(root, child, rules)]
        if is_kept or below:
            yield path
            yield from below

    def all(self) -> set[Path]:
        """Returns the needed paths, and the rest of the contexts."""
        rest = (self._walk(root, root, Ignore(ignore + _CLUTTER)) for root, ignore in self._contexts)
        return self.needed.union(*rest)

    def _name(self, path: Path) -> str:
        return path.relative_to(path.anchor if self.is_in_place else self.folder).as_posix()

    def _entries(self, paths: Iterable[Path]) -> Iterator[tuple[Path, str]]:
        for path in sorted(set(paths) - set(self._added)):
            is_followed = path.is_symlink() and not self._is_link(path)
            yield path.resolve() if is_followed else path, self._name(path)

    def digest(self, paths: Iterable[Path]) -> str:
        added = {self._name(path): text for path, text in self._added.items()}
        whole = hashlib.sha256(json.dumps(added, sort_keys=True).encode())
        for path, name in self._entries(paths):
            content = ""
            if path.is_symlink():
                content = os.readlink(path)
            elif path.is_file():
                with path.open("rb") as file:
                    content = hashlib.file_digest(file, "sha256").hexdigest()
            status = path.lstat()
            whole.update(json.dumps([name, status.st_mode, status.st_uid, status.st_gid, content]).encode())
        return whole.hexdigest()

    def pack(self, file: IO[bytes]) -> None:
        with tarfile.open(fileobj=file, mode="w") as archive:
            for path, name in self._entries(self.all()):
                archive.add(path, name, recursive=False)
            for path, text in self._added.items():
                entry = tarfile.TarInfo(self._name(path))
                entry.size = len(text.encode())
                archive.addfile(entry, io.BytesIO(text.encode()))
