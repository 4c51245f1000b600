"""The packed TypeScript package."""

import re
from pathlib import Path

from support import REPOSITORY, data


def test_the_example_of_the_readme(node):
    example = re.search(r"```ts\n(.*?)```", (REPOSITORY / "clients/typescript/README.md").read_text(), re.DOTALL)[1]
    output = node(example, check_types=True)
    assert "demo-ts-3\nwarm" in output and "lost in: rm -v /root/note" in output and "'warm tea', 'warm milk'" in output
    assert data("vm", "ls")["items"] == []


def test_streams_aborts_and_disposal(node):
    assert "# pass 10\n" in node(Path(__file__).with_name("native.ts"))
