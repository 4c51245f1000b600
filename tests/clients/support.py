"""The cluster under test, which tests/src/gateway.rs starts. It has `tiny` and the fixture `warm-debian`.

FPAGENT is the program, FPAGENT_ADDR and FP_DATA_DIR belong to node1, and FP_GATEWAYS lists each node's HOST:PORT.
FPAGENT_CLIENT is the client-only program.
"""

import json
import os
import subprocess
import time
import uuid
from pathlib import Path

import httpx

REPOSITORY = Path(__file__).parents[2]
CLIENT = os.environ.get("FPAGENT_CLIENT") or str(REPOSITORY / "target/debug/fpagent-client")
ADDRESSES = os.environ["FP_GATEWAYS"].split()
URLS = [f"http://{address}" for address in ADDRESSES]
URL = URLS[-1]
"""VMs run on node1, so requests to this gateway cross the cluster."""


def fp(*words):
    """Runs a command of fpagent, and returns its output."""
    done = subprocess.run([os.environ["FPAGENT"], *map(str, words)], capture_output=True, text=True)
    assert done.returncode == 0, f"{words}: {done.stderr}"
    return done.stdout


def data(*words):
    return json.loads(fp("-o", "json", *words))


def shell(vm, script):
    return fp("exec", vm, "--", "sh", "-c", script)


def unique():
    return f"t{uuid.uuid4().hex[:8]}"


def new_key(owner="admin", role="operator", name=None, ttl="1d"):
    return fp("key", "create", name or unique(), "--role", role, "--owner", owner, "--ttl", ttl).strip()


def use_new_key():
    """Configures all clients through their variables."""
    key = new_key()
    os.environ.update(E2B_API_URL=URLS[0], E2B_SANDBOX_URL=URL, E2B_VOLUME_API_URL=URL, E2B_API_KEY=key,
                      FORKYPIG_URL=URL, FORKYPIG_KEY=key)
    return key


def tool(name, /, **arguments):
    """Calls a tool of the MCP server, and returns its result or the text of its error."""
    body = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": name, "arguments": arguments}}
    headers = {"authorization": f"Bearer {os.environ['FORKYPIG_KEY']}", "mcp-protocol-version": "2025-11-25",
               "accept": "application/json, text/event-stream"}
    answer = httpx.post(f"{URL}/mcp", json=body, headers=headers, timeout=300).text
    result = json.loads(answer[answer.index("{"):])["result"]
    return result["content"][0]["text"] if result.get("isError") else json.loads(result["content"][0]["text"])


def until(condition):
    """Waits for a true value, and returns it."""
    deadline = time.monotonic() + 60
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)
    return value
