"""The commands of docs/guides/evaluations.md."""

import os
import subprocess
import sys
from pathlib import Path

from inspect_ai.log import read_eval_log

from frameworks.projects import write, write_harbor_task
from support import REPOSITORY, data

TASK = """
from inspect_ai import Task, task
from inspect_ai.dataset import Sample
from inspect_ai.scorer import match
from inspect_ai.solver import solver
from inspect_ai.util import sandbox

@solver
def read_note():
    async def solve(state, generate):
        state.output.completion = await sandbox().read_file("/note")
        return state
    return solve

@task
def note():
    return Task([Sample("Read the note.", target="oink")], solver=read_note(), scorer=match())
"""


def test_the_guide(tmp_path):
    write_harbor_task(tmp_path / "tasks/first", 1, "image")
    write(tmp_path, {"task.py": TASK, "Dockerfile": "FROM small\nRUN echo oink >/note\n"})
    blocks = (REPOSITORY / "docs/guides/evaluations.md").read_text().split("```")[1::2]
    script = "".join(block for block in blocks if block.startswith("\n"))

    variables = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path / ".venv"),
        "FORKYPIG_KEEP": "1", "FORKYPIG_CPUS": "1", "FORKYPIG_MEMORY_MIB": "256",
    }
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=os.environ | variables, check=True)

    assert [file.read_text() for file in tmp_path.glob("jobs/*/*/verifier/reward.txt")] == ["1\n"] * 2
    [log] = map(read_eval_log, tmp_path.glob("logs/*.eval"))
    assert [sample.scores["match"].value for sample in log.samples] == ["C"] * 2
    assert sum((one["name"] or "").startswith("note-1-") for one in data("snapshot", "ls")["items"]) == 2
