import re
import subprocess
from pathlib import Path

import table


def test_typescript():
    command = ["node", "--test-reporter", "tap", Path(__file__).with_name("typescript.ts")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=400)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    for name in re.findall(r"^ok \d+ - (\w+)$", done.stdout, re.MULTILINE):
        table.passed[name].add("typescript")
