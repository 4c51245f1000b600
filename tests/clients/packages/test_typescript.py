"""The packed TypeScript package."""

import re
import subprocess
from pathlib import Path

from support import REPOSITORY, data


def test_the_example_of_the_readme(node):
    example = re.search(r"```ts\n(.*?)```", (REPOSITORY / "clients/typescript/README.md").read_text(), re.DOTALL)[1]
    output = node(example, check_types=True)
    assert "demo-ts-3\nwarm" in output and "lost in: rm -v /root/note" in output and "'warm tea', 'warm milk'" in output
    assert data("vm", "ls")["items"] == []


def test_proxies_are_chosen_as_by_the_command_line(node):
    node(f"""
        import assert from "node:assert/strict";
        import {{ proxyFor }} from "./node_modules/forkypig/dist/proxy.js";
        for (const [url, variables, expected] of {Path(__file__).with_name("proxies.json").read_text()}) {{
          assert.equal(proxyFor(new URL(url), variables) ?? null, expected, JSON.stringify([url, variables]));
        }}
    """)


def test_bun_and_bytes_of_another_context(node):
    program = """
        import { runInNewContext } from "node:vm";
        import { Cluster } from "forkypig";
        await using vm = await (await new Cluster().snapshot("base")).fork();
        await vm.write("/note", runInNewContext("new Uint8Array([111, 107])"));
        const counted = await vm.run("wc -c", { stdin: Buffer.alloc(3_000_000) });
        console.log(`${await vm.read("/note")} ${counted.stdout}`);
    """
    assert node(program).split() == ["ok", "3000000"]
    in_bun = subprocess.check_output(["npx", "--yes", "bun@1.5.0", "main.mts"], cwd=node.project, timeout=600)
    assert in_bun.split() == [b"ok", b"3000000"]


def test_streams_aborts_and_disposal(node):
    assert "# pass 10\n" in node(Path(__file__).with_name("native.ts"))
