"""Images in the user's own Docker."""

import logging
import shutil
import subprocess
from dataclasses import dataclass
from typing import IO

from ._results import BuildError

_QUERY_SECONDS = 120
_PLATFORM = "linux/amd64"


@dataclass(frozen=True)
class LocalImage:
    name: str
    id: str

    @property
    def is_pinned(self) -> bool:
        """True if the name has a digest, so that a registry can only have the same content.

        Docker cannot tell whether it has built an image or pulled it: its containerd store gives a digest to both.
        """
        return "@" in self.name

    def save(self, file: IO[bytes]) -> None:
        saved = subprocess.run(["docker", "image", "save", self.id], stdout=file, stderr=subprocess.PIPE, text=True)
        if saved.returncode:
            raise BuildError(f"your Docker cannot save {self.name}: {saved.stderr.strip()}")


def find(name: str) -> LocalImage | None:
    """Returns None also if no Docker runs."""
    if not shutil.which("docker"):
        return None
    command = ["docker", "image", "inspect", "--format", "{{.Id}} {{.Os}}/{{.Architecture}}", "--", name]
    found = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_QUERY_SECONDS)
    if found.returncode:
        # Unlike `inspect`, this succeeds for a missing image.
        listing = ["docker", "image", "ls", "--quiet", "--", name]
        if subprocess.run(listing, stdin=subprocess.DEVNULL, capture_output=True, timeout=_QUERY_SECONDS).returncode:
            logging.getLogger("forkypig").warning("your Docker does not answer, so %s comes from its registry", name)
        return None

    image_id, platform = found.stdout.split()
    if platform != _PLATFORM:
        logging.getLogger("forkypig").warning(
            "your Docker has %s for %s, so the image for %s comes from its registry", name, platform, _PLATFORM)
        return None
    return LocalImage(name, image_id.removeprefix("sha256:"))
