import datetime
import shlex
import socket
import subprocess
import time

import e2b
import httpx
import pytest

from e2b_clients.conftest import Awaiting, inside
from support import URL, fp, new_key, shell, unique, until

# Seconds. An emulated Debian can boot for longer than the minute that the client waits by default.
BOOT_TIMEOUT = 300

HTTPS_SERVER = """
import http.server, ssl
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("certificate", "key")
server = http.server.HTTPServer(("127.0.0.1", 8443), http.server.SimpleHTTPRequestHandler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


def ids(paginator):
    found = []
    while paginator.has_next:
        found += [one.sandbox_id for one in paginator.next_items()]
    return found


def visit(sandbox, **headers):
    return httpx.get(URL, headers={"host": sandbox.get_host(8000), **headers}, timeout=60)


def test_create(Sandbox):
    """`create` from a snapshot, `connect`, `get_info`, `is_running`, `kill`"""
    once = unique()
    sandbox = Sandbox.create("base", metadata={"job": "1"}, idempotency_key=once)
    assert Sandbox.create("base", metadata={"job": "1"}, idempotency_key=once).sandbox_id == sandbox.sandbox_id
    info = sandbox.get_info()
    assert (info.template_id, info.metadata, info.state, info.memory_mb) == ("base", {"job": "1"}, "running", 512)
    running = Sandbox.connect(sandbox.sandbox_id).commands.run("sleep 600", background=True)
    assert sandbox.is_running() and sandbox.kill()
    assert not sandbox.is_running() and not Sandbox.kill(sandbox.sandbox_id)
    for call in running.wait, sandbox.commands.list, lambda: sandbox.files.read("x"):
        with pytest.raises(e2b.SandboxNotRunningException):
            call()
    for call in sandbox.get_info, sandbox.connect, sandbox.pause, sandbox.fork, sandbox.get_metrics:
        with pytest.raises(e2b.SandboxNotFoundException):
            call()
    with pytest.raises(e2b.SandboxException, match="template \"missing\" was not found"):
        Sandbox.create("missing")


def test_image(Sandbox, key):
    """`create` from an image, with size and without internet; pause without memory; logs"""
    with Sandbox.create("tiny", memory_mb=192, allow_internet_access=False, envs={"KEPT": "yes"}) as sandbox:
        info = sandbox.get_info()
        assert (info.memory_mb, info.allow_internet_access) == (192, False)
        logs = httpx.get(f"{URL}/v2/sandboxes/{sandbox.sandbox_id}/logs?search=ready", headers={"x-api-key": key})
        assert "forkypig-guest ready" in logs.json()["logs"][-1]["message"]
        sandbox.files.write_files([{"path": path, "data": path} for path in ("/root/disk", "/run/memory")])
        assert sandbox.pause(mode="filesystem")
        result = sandbox.connect().commands.run("echo $KEPT $(cat /root/disk /run/memory)", shell=["sh", "-c"])
        assert result.stdout == "yes /root/disk\n"


def test_size(Sandbox):
    """`cpu_count` and `memory_mb` of `create` and `connect`"""
    def check(sandbox, cpus, memory):
        seen = sandbox.commands.run("nproc; grep MemTotal /proc/meminfo", shell=["sh", "-c"]).stdout.split()
        assert int(seen[0]) == cpus and memory - 128 < int(seen[2]) / 1024 <= memory
        info = sandbox.get_info()
        assert (info.cpu_count, info.memory_mb) == (cpus, memory)

    name = unique()
    fp("vm", "create", name, "--image", "tiny", "--memory", "256M", "--max-cpus", 2, "--max-memory", "1G",
       "--wait", "--timeout", "5m")
    fp("snapshot", "create", name, name)
    fp("vm", "rm", "--force", name)

    with Sandbox.create(name, cpu_count=2, memory_mb=512) as sandbox:
        check(sandbox, 2, 512)
        check(sandbox.connect(on_resume={"cpu_count": 1}), 2, 512)
        for memory in 1024, 640:
            sandbox.pause()
            with pytest.raises(e2b.SandboxException, match="maximum is 2"):
                sandbox.connect(on_resume={"cpu_count": 3})
            assert sandbox.get_info().state == "paused"
            check(sandbox.connect(on_resume={"cpu_count": 1, "memory_mb": memory}), 1, memory)

    for template in name, "base":
        with pytest.raises(e2b.SandboxException, match="max_memory_mb"):
            Sandbox.create(template, memory_mb=2048)


def test_keys(Sandbox, box):
    """wrong, revoked and read-only keys; sandboxes of other owners"""
    with pytest.raises(e2b.AuthenticationException):
        Sandbox.create(api_key="e2b_0000")
    other = new_key(owner="mallory")
    assert ids(Sandbox.list(api_key=other)) == [] and not Sandbox.kill(box.sandbox_id, api_key=other)
    with pytest.raises(e2b.SandboxException, match="role operator"):
        Sandbox.connect(box.sandbox_id, timeout=1, api_key=new_key(role="viewer")).commands.run("true")
    name = unique()
    connected = Sandbox.connect(box.sandbox_id, api_key=new_key(name=name))
    running = connected.commands.run("sleep 600", background=True)
    fp("key", "revoke", name)
    with pytest.raises(e2b.SandboxException, match="revoked|access"):
        running.wait()
    with pytest.raises(e2b.AuthenticationException):
        connected.commands.list()


def test_fork(Sandbox):
    """`fork`; `list` with filters, order and pages"""
    metadata = {"a &=%ü": unique() + " +&"}
    with Sandbox.create(metadata=metadata, envs={"KEPT": "yes"}) as parent:
        waiting = parent.commands.run("cat", background=True, stdin=True)
        one, two = parent.fork(count=2)
        with one, two:
            assert one.commands.run("echo $KEPT $E2B_SANDBOX_ID | tee own").stdout == f"yes {one.sandbox_id}\n"
            assert not two.files.exists("own") and two.commands.kill(waiting.pid) and waiting.kill()
            family, query = [box.sandbox_id for box in (parent, one, two)], e2b.SandboxQuery(metadata=metadata)
            assert ids(Sandbox.list(query, limit=2, order="asc")) == ids(Sandbox.list(query, limit=1))[::-1] == family
            tomorrow = datetime.datetime.now() + datetime.timedelta(days=1)
            for none in {"state": [e2b.SandboxState.PAUSED]}, {"template": "x"}, {"started_after": tomorrow}:
                assert ids(Sandbox.list(e2b.SandboxQuery(metadata=metadata, **none))) == []


def test_timeout(Sandbox):
    """`set_timeout`; the end at the time-out"""
    sandbox = Sandbox.create(timeout=3600)
    assert sandbox.connect(timeout=60).get_info().end_at.timestamp() > time.time() + 3000
    sandbox.set_timeout(3)
    time.sleep(3.2)
    assert not sandbox.is_running() and not sandbox.kill()


def test_pause(Sandbox):
    """`pause`, `beta_pause`, resuming with `connect`; in Python also `set_paused_retention`"""
    with Sandbox.create() as sandbox:
        waiting = sandbox.commands.run("cat", background=True, stdin=True, timeout=0)
        assert sandbox.pause() and not sandbox.beta_pause() and not sandbox.is_running()
        assert visit(sandbox).status_code == 502
        assert sandbox.get_info().paused_expires_at is None
        sandbox.set_paused_retention(7200)
        assert sandbox.get_info().paused_expires_at.timestamp() > time.time() + 6000
        assert sandbox.connect().commands.kill(waiting.pid)


def test_lifecycle(Sandbox):
    """`lifecycle`: pause at the time-out, resume at the next request"""
    with Sandbox.create(lifecycle={"on_timeout": "pause", "auto_resume": True}) as sandbox:
        before = visit(sandbox).json()["count"]
        sandbox.set_timeout(1)
        until(lambda: sandbox.get_info().state == "paused")
        assert visit(sandbox).json()["count"] == before + 1
        assert sandbox.get_info().state == "running"
        assert sandbox.get_info().end_at.timestamp() > time.time() + 200


def test_lifecycle_without_memory(Sandbox, key):
    """`lifecycle`: pause without memory at the time-out"""
    lifecycle = {"on_timeout": {"action": "pause", "mode": "filesystem"}}
    with Sandbox.create(lifecycle=lifecycle) as parent, parent.fork()[0] as sandbox:
        sandbox.files.write_files([{"path": path, "data": "kept"} for path in ("disk", "/run/memory")])
        assert sandbox.pause() and sandbox.connect().files.exists("/run/memory")
        sandbox.files.write("disk", "cached")
        sandbox.set_timeout(1)
        until(lambda: sandbox.get_info().state == "paused")
        assert not sandbox.is_running()
        sandbox.connect(request_timeout=BOOT_TIMEOUT)
        assert sandbox.files.read("disk") == "cached" and not sandbox.files.exists("/run/memory")
    for wrong in {}, {"autoPause": True, "autoResume": {"enabled": True}}:
        asked = {"templateID": "base", "autoPauseMemory": False, **wrong}
        refused = httpx.post(f"{URL}/sandboxes", json=asked, headers={"x-api-key": key})
        assert refused.status_code == 400 and "without memory" in refused.text


def test_snapshots(Sandbox, Template, box):
    """`create_snapshot`, `list_snapshots`, `delete_snapshot`, `Template.exists`"""
    name = unique()
    for version in "12":
        box.files.write("version", version)
        snapshot = box.create_snapshot(name).snapshot_id
    unnamed = box.create_snapshot().snapshot_id
    assert [one.snapshot_id for one in box.list_snapshots().next_items()] == [unnamed, snapshot]
    with Sandbox.create(snapshot) as copy:
        assert Template.exists(name)
        assert Sandbox.delete_snapshot(snapshot) and Sandbox.delete_snapshot(unnamed)
        assert not Sandbox.delete_snapshot(snapshot) and not Template.exists(name)
        assert box.list_snapshots().next_items() == []
        assert copy.files.read("version") == "2"


def test_metrics(Sandbox):
    """`get_metrics`; in Python also its history, periods, forks and pauses"""
    with Sandbox.create() as sandbox:
        [first] = sandbox.get_metrics()
        assert 0 < first.mem_used < first.mem_total < 512 << 20 and 0 < first.disk_used < first.disk_total
        assert first.cpu_count == 1 and 0 <= first.cpu_used_pct <= 100
        sandbox.commands.run("timeout 12 sh -c 'while :; do :; done' || true")
        *past, current = sandbox.get_metrics()
        assert first.timestamp < past[0].timestamp < past[1].timestamp < current.timestamp
        assert max(one.cpu_used_pct for one in past) > 50
        assert sandbox.get_metrics(end=past[0].timestamp) == past[:1]
        assert sandbox.get_metrics(start=past[1].timestamp)[0] == past[1]
        with sandbox.fork()[0] as fork:
            assert len(fork.get_metrics()) == 1
            until(lambda: len(fork.get_metrics()) > 1)
        assert sandbox.pause() and sandbox.get_metrics() == []
        assert sandbox.connect().get_metrics()[:len(past)] == past


def test_monitoring(box, key):
    """`GET /health`, `GET /sandboxes/metrics`; `GET /metrics` of a sandbox"""
    def measure(ids, key):
        return httpx.get(f"{URL}/sandboxes/metrics?sandbox_ids={','.join(ids)}", headers={"x-api-key": key}, timeout=60)

    assert httpx.get(f"{URL}/health").status_code == 204
    [(name, sample)] = measure([box.sandbox_id, "missing"], key).json()["sandboxes"].items()
    assert (name, sample["memTotal"]) == (box.sandbox_id, inside(box, "GET", "/metrics").json()["mem_total"])
    assert measure([name], new_key(owner="mallory")).json() == {"sandboxes": {}}
    assert measure([name], new_key(role="viewer")).status_code == 403
    assert measure(map(str, range(101)), key).status_code == 400


def test_hosts(Sandbox, box):
    """`get_host`, `allow_public_traffic`, `traffic_access_token`"""
    vm = box.sandbox_id[:26]
    assert visit(box).json()["vm"] == shell(vm, "hostname").strip()
    for guessed, status in (vm, 401), (vm + "0" * 16, 502):
        assert visit(box, host=f"8000-{guessed}.localhost").status_code == status
    assert box.get_mcp_url() == f"https://{box.get_host(50005)}/mcp"
    with Sandbox.create(network={"allow_public_traffic": False}) as private:
        def with_token(sandbox):
            return visit(private, **{"e2b-traffic-access-token": sandbox.traffic_access_token})

        assert [visit(private).status_code, with_token(box).status_code] == [403, 403]
        assert "fp_" not in with_token(private).raise_for_status().text
    ended = {"code": 502, "message": "The sandbox was not found", "sandboxId": private.sandbox_id, "port": 8000}
    until(lambda: visit(private).json() == with_token(private).json() == ended)


def test_host_mask(Sandbox):
    """`mask_request_host`"""
    with Sandbox.create(network={"mask_request_host": "app.test:${PORT}"}) as parent, parent.fork()[0] as fork:
        for sandbox in parent, fork:
            seen = visit(sandbox).json()["headers"]
            assert (seen["host"], seen["x-forwarded-host"]) == ("app.test:8000", sandbox.get_host(8000))
            assert sandbox.get_info().network["mask_request_host"] == "app.test:${PORT}"
    for wrong in "a\r\nb: c", "bücher.test", "http://app.test", "ann@app.test:80", "app.test:port", ":80":
        with pytest.raises(e2b.SandboxException, match="maskRequestHost"):
            Sandbox.create(network={"mask_request_host": wrong})


def test_https_ports(Sandbox, tmp_path):
    """`https_ports`"""
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout key -out certificate"
    subprocess.run(request.split(), cwd=tmp_path, check=True)
    with Sandbox.create(network={"https_ports": [8443]}) as sandbox:
        for name in "key", "certificate":
            sandbox.files.write(name, (tmp_path / name).read_text())
        sandbox.files.write("serve.py", HTTPS_SERVER)
        sandbox.commands.run("python3 serve.py", background=True, timeout=0)

        headers = {"host": sandbox.get_host(8443)}
        until(lambda: httpx.get(f"{URL}/serve.py", headers=headers, timeout=60).text == HTTPS_SERVER)
        assert sandbox.get_info().network["https_ports"] == [8443]
    for wrong in 0, 49983, 70000:
        with pytest.raises(e2b.SandboxException, match="httpsPorts"):
            Sandbox.create(network={"https_ports": [wrong]})


def test_no_field_is_ignored(box, key):
    """`Idempotency-Key` of forks and snapshots; `level` of logs; errors for unknown fields"""
    api = httpx.Client(base_url=URL, headers={"X-API-Key": key}, timeout=60)
    path = f"/sandboxes/{box.sandbox_id}"

    def twice(call):
        headers = {"Idempotency-Key": unique()}
        return [api.post(f"{path}/{call}", headers=headers, json={}).raise_for_status().json() for _ in range(2)]

    [fork] = {answer[0]["sandbox"]["sandboxID"] for answer in twice("fork")}
    [snapshot] = {answer["snapshotID"] for answer in twice("snapshots")}
    assert e2b.Sandbox.kill(fork) and e2b.Sandbox.delete_snapshot(snapshot)
    assert api.get(f"/v2{path}/logs?level=error").json()["logs"] == []

    for call, fields in [("/sandboxes", {"gpus": 1}), ("/sandboxes", {"network": {"gpus": 1}}),
                         (f"{path}/pause", {"gpus": 1}), ("/v3/templates", {"gpus": 1})]:
        refusal = api.post(call, json=fields)
        assert refusal.status_code == 400 and "gpus" in refusal.text
    api.post(f"{path}/timeout", json={"timeout": 900, "gpus": None}).raise_for_status()


def test_keys_and_refreshes(Sandbox):
    """keys that begin with `e2b_`, from `key create --e2b`; `refreshes`"""
    words = fp("key", "create", unique(), "--role", "operator", "--owner", "admin", "--e2b", URL)
    variables = dict(word.split("=") for word in shlex.split(words)[1:])
    key = variables["E2B_API_KEY"]
    assert key.startswith("e2b_") and variables["E2B_API_URL"] == URL
    with Sandbox.create(api_key=key, timeout=100) as sandbox:
        assert key[4:] not in visit(sandbox, authorization=f"Bearer {key}").raise_for_status().text
        ends = []
        for seconds in 10, 1000:
            url = f"{URL}/sandboxes/{sandbox.sandbox_id}/refreshes"
            httpx.post(url, json={"duration": seconds}, headers={"x-api-key": key}).raise_for_status()
            ends.append((sandbox.get_info().end_at - datetime.datetime.now(datetime.UTC)).total_seconds())
        assert 10 < ends[0] <= 100 < ends[1]


def test_ranges(box):
    """downloads with length, type and `Range`"""
    box.files.write("digits.txt", "0123456789")
    url = box.download_url("digits.txt")
    whole = httpx.get(url)
    assert (whole.headers["content-length"], whole.headers["content-type"]) == ("10", "text/plain")
    for asked, expected in [("2-4", (206, "bytes 2-4/10", "234")), ("-2", (206, "bytes 8-9/10", "89")),
                            ("9-", (206, "bytes 9-9/10", "9")), ("10-", (416, "bytes */10", "")),
                            ("0-1,3-4", (200, None, "0123456789"))]:
        answer = httpx.get(url, headers={"range": f"bytes={asked}"})
        assert (answer.status_code, answer.headers.get("content-range"), answer.text) == expected
    assert box.files.read("/sys/class/net/lo/mtu") == "65536\n"


def test_network(Sandbox):
    """`allow_internet_access`, `allow_out`, `deny_out`, `update_network`"""
    with socket.create_server(("127.0.0.1", 0)) as host, Sandbox.create() as sandbox:
        def reaches_host():
            return sandbox.commands.run(f"(: </dev/tcp/10.0.2.2/{host.getsockname()[1]}); echo $?").stdout == "0\n"

        assert not reaches_host()
        sandbox.update_network({"allow_out": ["10.0.2.2"], "deny_out": ["0.0.0.0/0"]})
        assert reaches_host() and sandbox.get_info().network["allow_out"] == ["10.0.2.2"]
        sandbox.update_network({})
        assert not reaches_host() and sandbox.get_info().allow_internet_access
    with Sandbox.create(allow_internet_access=False) as closed:
        assert not closed.get_info().allow_internet_access


def test_secrets(Sandbox, flavour):
    """`Secret.create`, `update`, `get_info`, `list`, `destroy`; `rules` with placeholders"""
    Secret, name = e2b.Secret if flavour == "sync" else Awaiting(e2b.AsyncSecret), unique()
    made = Secret.create(name, "first", metadata={"for": "tests"})
    assert Secret.update(made.secret_id, "second").version == 2
    assert Secret.get_info(name).metadata == {"for": "tests"}
    assert name in [one.name for one in Secret.list().next_items()]
    rules = {"api.example": [{"transform": {"headers": {"Authorization": f"Bearer {e2b.Secret.fill(name)}"}}}]}
    with Sandbox.create(network={"rules": rules}) as sandbox:
        assert sandbox.get_info().network["rules"] == rules
        assert sandbox.commands.run("cat $NODE_EXTRA_CA_CERTS").stdout.startswith("-----BEGIN CERTIFICATE")
    assert [Secret.destroy(name), Secret.destroy(name)] == [True, False]


def test_unsupported_administration(flavour, key):
    """teams and their metrics, nodes, API keys and access tokens of E2B's cloud"""
    for path in "teams/admin/metrics", "nodes", "api-keys":
        refused = httpx.get(f"{URL}/{path}", headers={"x-api-key": key})
        assert refused.status_code == 501 and "E2B's cloud" in refused.text


def test_unsupported_storage(box):
    """snapshots without memory"""
    with pytest.raises(e2b.SandboxException, match="does not support"):
        box.create_snapshot(mode="filesystem")
