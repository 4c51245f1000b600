"""The logins that `fpagent login` has saved, and keys that stay out of pickles."""

import hashlib
import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from typing import Any, Self


@dataclass(frozen=True)
class Login:
    url: str = ""
    key: str = ""
    authorities: str = ""
    """Private certificate authorities, as PEM."""


class FoundKey(str):
    """A key from FORKYPIG_KEY or a login. A pickle has only its digest, by which the reader finds the same key."""

    def digest(self) -> str:
        return hashlib.sha256(f"pickle {self}".encode()).hexdigest()

    def __reduce__(self) -> tuple[Callable[[str], "FoundKey"], tuple[str]]:
        return _find_key, (self.digest(),)

    def __deepcopy__(self, _: object) -> Self:
        return self


class MissingKey(FoundKey):
    """The digest of a key that the reader of a pickle lacks. Only calls fail, so the rest of the pickle is not lost."""

    def digest(self) -> str:
        return str(self)


# These pickles only pass between processes, and a worker may have started before the variable was set.
ForkingPickler.register(FoundKey, lambda key: (FoundKey, (str(key),)))


def _find_key(digest: str) -> FoundKey:
    """Any other key could belong to another owner, or to another cluster."""
    keys = [os.environ.get("FORKYPIG_KEY", "").strip(), *(one["key"] for one in _read().get("logins", {}).values())]
    return next((key for key in map(FoundKey, keys) if key.digest() == digest), MissingKey(digest))


def _read() -> Any:
    folders = [os.environ.get("XDG_CONFIG_HOME", ""), os.environ.get("HOME", ".") + "/.config"]
    folder = next(filter(os.path.isabs, folders), None)
    if not folder or not (path := Path(folder, "forkypig/logins.json")).exists():
        return {}
    return json.loads(path.read_bytes())


def saved(url: str = "") -> Login:
    """Returns the current login, or the one for `url`. It is empty if there is none, or if several could be meant."""
    content = _read()
    found = {
        name: Login(login["url"], FoundKey(login["key"]), login.get("authorities", ""))
        for name, login in content.get("logins", {}).items()
        if not url or login["url"].rstrip("/") == url.rstrip("/")
    }
    if content.get("current") in found:
        return found[content["current"]]
    return found.popitem()[1] if url and len(found) == 1 else Login()
