"""The gateway's MCP server, with the protocol's official clients."""

import asyncio
import json
import os
from contextlib import asynccontextmanager

import httpx
import pytest
from mcp import Client, StdioServerParameters, stdio_client
from mcp.client.streamable_http import streamable_http_client
from mcp.shared._httpx_utils import create_mcp_http_client

from support import URL, URLS, data, fp, new_key, shell, unique, until

CURRENT, PREVIOUS = "2026-07-28", "2025-11-25"

TYPESCRIPT = """
import { Client, StreamableHTTPClientTransport } from "@modelcontextprotocol/client";

const version = process.argv[2];
const mode = version === "2025-11-25" ? "legacy" : { pin: version };
const client = new Client({ name: "test", version: "1" }, { versionNegotiation: { mode } });
const requestInit = { headers: { authorization: `Bearer ${process.env.FORKYPIG_KEY}` } };
await client.connect(new StreamableHTTPClientTransport(new URL(`${process.env.FORKYPIG_URL}/mcp`), { requestInit }));

const { tools } = await client.listTools();
const forked = await client.callTool({ name: "fork", arguments: { source: "@base" } });
const [{ name }] = JSON.parse(forked.content[0].text);
const ran = await client.callTool({ name: "run", arguments: { vm: name, command: "hostname" } });
console.log(JSON.stringify([client.getNegotiatedProtocolVersion(), tools.length, JSON.parse(ran.content[0].text)]));
await client.close();
"""


@asynccontextmanager
async def assistant(key, version):
    async with create_mcp_http_client(headers={"authorization": f"Bearer {key}"}) as http:
        transport = streamable_http_client(f"{URL}/mcp", http_client=http)
        async with Client(transport, mode="legacy" if version == PREVIOUS else "auto") as client:
            assert client.protocol_version == version
            yield client


@pytest.mark.parametrize("version", [CURRENT, PREVIOUS])
def test_python(key, version):
    async def main():
        program = StdioServerParameters(command=os.environ["FPAGENT"], args=["mcp"], env=dict(os.environ))
        async with assistant(key, version) as client, Client(stdio_client(program)) as local:
            assert (await client.list_tools()).tools == (await local.list_tools()).tools
            forked = await client.call_tool("fork", {"source": "@base"})
            vm = json.loads(forked.content[0].text)[0]["name"]
            await client.call_tool("write_file", {"vm": vm, "path": "/note", "text": "x" * 200_000})
            ran = await client.call_tool("run", {"vm": vm, "command": "wc -c </note"})
            assert json.loads(ran.content[0].text)["stdout"] == "200000\n"

            guessed = {"fork": {"source": vm, "network": {"scope": "none"}},
                       "run_in_fork": {"source": vm, "command": "true", "scope": "none"}}
            for tool, arguments in guessed.items():
                refused = await client.call_tool(tool, arguments)
                assert refused.is_error and "unknown field `scope`" in refused.content[0].text

        async with assistant(new_key(role="viewer"), version) as viewer:
            assert vm in (await viewer.call_tool("list")).content[0].text
            refused = await viewer.call_tool("run", {"vm": vm, "command": "true"})
            assert refused.is_error and "needs the role operator" in refused.content[0].text
        async with assistant(new_key(owner="stranger"), version) as stranger:
            assert vm not in (await stranger.call_tool("list")).content[0].text

    asyncio.run(main())


@pytest.mark.parametrize("version", [CURRENT, PREVIOUS])
def test_typescript(node, version):
    negotiated, tools, ran = json.loads(node(TYPESCRIPT, version))
    [vm] = data("vm", "ls")["items"]
    assert (negotiated, ran["stdout"]) == (version, f"{vm['name']}\n") and tools > 15


def long_call(url, key, vm, **headers):
    """Begins without a handshake, as a client does whose balancer has sent that to another node."""
    arguments = {"vm": vm, "command": "echo $$ >/pid; exec sleep 900", "seconds": 900}
    message = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "run", "arguments": arguments}}
    headers |= {"authorization": f"Bearer {key}", "accept": "application/json, text/event-stream",
                "mcp-protocol-version": PREVIOUS}
    return httpx.stream("POST", f"{url}/mcp", json=message, headers=headers, timeout=120)


@pytest.mark.parametrize("ending", ["close", "revoke"])
def test_a_call_ends_with_its_request_or_its_key(ending):
    vm = unique()
    fp("fork", "@base", "--name", vm)
    with long_call(URLS[0], new_key(name=vm), vm) as answer:
        pid = until(lambda: shell(vm, "cat /pid 2>/dev/null || true").strip())
        if ending == "revoke":
            fp("key", "revoke", vm)
            assert b"revoked" in answer.read()
    until(lambda: shell(vm, f"test -e /proc/{pid} || echo ended"))


def post(url, key, message, **headers):
    headers |= {"authorization": f"Bearer {key}", "accept": "*/*"}
    return httpx.post(url, json={"jsonrpc": "2.0", **message}, headers=headers)


def test_a_notice_to_any_node_cancels_only_the_call_of_its_session(key):
    hello = {"protocolVersion": PREVIOUS, "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
    starts = [post(URL + path, key, {"id": 0, "method": "initialize", "params": hello}) for path in ("/mcp", "/mcp/")]
    own, other = ({"mcp-session-id": start.headers["mcp-session-id"]} for start in starts)
    notice = {"method": "notifications/cancelled", "params": {"requestId": 1}}

    vm = unique()
    fp("fork", "@base", "--name", vm)
    with long_call(URLS[0], key, vm, **own) as answer:
        pid = until(lambda: shell(vm, "cat /pid 2>/dev/null || true").strip())
        assert post(f"{URLS[0]}/mcp", key, notice).status_code == 400
        assert post(f"{URLS[0]}/mcp", key, notice, **other).status_code == 202
        assert post(f"{URLS[0]}/mcp", new_key(), notice, **own).status_code == 202
        shell(vm, f"test -e /proc/{pid}")

        assert post(f"{URLS[-1]}/mcp", key, notice, **own).status_code == 202
        assert b"result" not in answer.read()
        until(lambda: shell(vm, f"test -e /proc/{pid} || echo ended"))


def test_a_cancelled_run_in_a_fork_leaves_no_vm(key):
    arguments = {"source": "@base", "command": "touch /begun; sleep 900", "seconds": 900}
    message = {"jsonrpc": "2.0", "id": 1, "method": "tools/call",
               "params": {"name": "run_in_fork", "arguments": arguments}}
    headers = {"authorization": f"Bearer {key}", "mcp-protocol-version": PREVIOUS}
    with httpx.stream("POST", f"{URL}/mcp", json=message, headers=headers, timeout=120):
        [vm] = until(lambda: [vm for vm in data("vm", "ls")["items"] if vm["state"] == "running"])
        shell(vm["id"], "until test -e /begun; do sleep 1; done")
    until(lambda: not data("vm", "ls")["items"])


def test_strangers_and_web_pages_are_refused(key):
    with long_call(URL, "fp_wrong", "x") as answer:
        assert (answer.status_code, answer.headers["www-authenticate"]) == (401, "Bearer")
    with long_call(URL, key, "x", origin="https://other.test") as answer:
        assert answer.status_code == 403
