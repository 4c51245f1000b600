"""tests/tests/guests/dev.rs starts the cluster, and saves the images base.tar and python.tar in FP_IMAGES."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from support import data, fp

IMAGES = Path(os.environ["FP_IMAGES"])
OPTIONS = '"--memory", "256M", "--disk", "1G"'
DOCKERFILE = f"""FROM docker-archive:{IMAGES}/base.tar
RUN busybox --install -s /usr/bin
WORKDIR /app
RUN echo built >made-by-build && mkdir cache && echo kept >cache/old
COPY . .
CMD ["httpd", "-f", "-p", "8000"]
"""


class Worktree:
    def __init__(self, path):
        self.path = path

    def __truediv__(self, name):
        return self.path / name

    def sh(self, script):
        return subprocess.check_output(["sh", "-ec", script], cwd=self.path, text=True)

    def start(self, *words):
        pipe = subprocess.PIPE
        return subprocess.Popen([os.environ["FPAGENT"], *words], cwd=self.path, stdin=pipe, stdout=pipe, stderr=pipe,
                                text=True)

    def fp(self, *words, code=0):
        """Returns the output, and keeps the errors in `errors`."""
        process = self.start(*words)
        output, self.errors = process.communicate(timeout=600)
        assert process.returncode == code, f"{words}: {self.errors}"
        return output

    def dev(self, script, code=0):
        return self.fp("dev", "--", "sh", "-ec", script, code=code)

    def pausing(self, script):
        """Runs `script` in the machine, and then waits for a line of input."""
        process = self.start("dev", "--", "sh", "-ec", f"{script}\necho paused; read line || true")
        assert process.stdout.readline() == "paused\n", process.communicate()
        return process

    def set(self, **settings):
        """Changes forkypig.toml. None removes a setting."""
        lines = (self / "forkypig.toml").read_text().splitlines(keepends=True)
        lines = [line for line in lines if line.partition(" ")[0] not in settings]
        lines += [f"{name} = {json.dumps(value)}\n" for name, value in settings.items() if value is not None]
        (self / "forkypig.toml").write_text("".join(lines))

    def commit(self):
        self.sh("git add -A; git -c user.name=test -c user.email=test@example.net commit -q --allow-empty -m change")

    def add(self, name):
        self.sh(f"git worktree add -q ../{name}")
        return Worktree(self.path.parent / name)


@pytest.fixture(scope="session", autouse=True)
def template():
    """Replaces the fixture that makes `base`, which these tests do not need."""


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    yield
    if names := [vm["name"] for vm in data("vm", "ls")["items"]]:
        fp("vm", "rm", "--force", *names)


@pytest.fixture
def tree(tmp_path):
    tree = Worktree(tmp_path / "shop")
    tree.path.mkdir()
    (tree / "Dockerfile").write_text(DOCKERFILE)
    (tree / "forkypig.toml").write_text(f'build = "Dockerfile"\nports = [8000]\nkeep = []\noptions = [{OPTIONS}]\n')
    tree.sh("git init -q -b main; echo .git >.dockerignore; echo cache/ >.gitignore; seq 9 >text; echo one >index.html")
    tree.commit()
    return tree
