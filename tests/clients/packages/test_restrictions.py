"""An empty or malformed restriction closes everything, or is refused."""

import os

import forkypig
import httpx
import pytest

from support import URL, data, tool


def scope(name):
    return data("vm", "egress", name)["scope"]


def test_python(vm):
    assert scope(vm.name) == "public"
    assert scope(vm.fork(egress=forkypig.Egress(allow=[]))[0].name) == "none"
    for wrong in forkypig.Egress(), forkypig.Egress(scope=""), forkypig.Egress(allow=[""]):
        with pytest.raises((forkypig.Error, ValueError)):
            vm.fork(egress=wrong)

    with pytest.raises(forkypig.CommandError, match="--allow 10.0.2.2:9` opens it"):
        vm.run("nc 10.0.2.2 9")


def test_mcp_and_json(vm):
    assert scope(tool("fork", source=vm.id, network={"allow": []})[0]["name"]) == "none"
    assert "needs a scope or a rule" in tool("fork", source=vm.id, network={})

    for egress in {}, {"allow": []}, {"allow": [], "deny": ["192.0.2.1"]}:
        answer = httpx.post(f"{URL}/forkypig.v1.VmService/Fork", json={"source": vm.id, "count": 1, "egress": egress},
                            headers={"authorization": f"Bearer {os.environ['FORKYPIG_KEY']}"})
        assert answer.status_code == 400 and "needs a scope" in answer.text


def test_typescript(node, vm):
    node(f"""
        import assert from "node:assert";
        import {{ Cluster }} from "forkypig";
        const cluster = new Cluster();
        const vm = await cluster.vm("{vm.id}");
        await vm.fork({{ name: "closed", egress: {{ allow: [] }} }});
        for (const egress of [{{}}, {{ alow: [] }}, {{ scope: "" }}, {{ allow: null }}, "none", false, null]) {{
          await assert.rejects(vm.fork({{ egress }}), /egress|scope|allow/);
        }}
        await assert.rejects(vm.run("nc 10.0.2.2 9"), /opens it/);
        await cluster.close();
    """)
    assert scope("closed") == "none"
