"""The logins that `fpagent login` has saved."""

import json
import os
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Login:
    url: str = ""
    key: str = ""
    authorities: str = ""
    """Private certificate authorities, as PEM."""


def saved(url: str = "") -> Login:
    """Returns the current login, or the one for `url`. It is empty if there is none, or if several could be meant."""
    folders = [os.environ.get("XDG_CONFIG_HOME", ""), os.environ.get("HOME", ".") + "/.config"]
    folder = next(filter(os.path.isabs, folders), None)
    if not folder or not (path := Path(folder, "forkypig/logins.json")).exists():
        return Login()

    content = json.loads(path.read_bytes())
    found = {
        name: Login(login["url"], login["key"], login.get("authorities", ""))
        for name, login in content.get("logins", {}).items()
        if not url or login["url"].rstrip("/") == url.rstrip("/")
    }
    if content.get("current") in found:
        return found[content["current"]]
    return found.popitem()[1] if url and len(found) == 1 else Login()
