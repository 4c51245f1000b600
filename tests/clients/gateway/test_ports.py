"""Web addresses of ports."""

import hashlib
import os
import random
import signal
import socket
import time

import httpx
import pytest
from websockets.exceptions import ConnectionClosedError
from websockets.sync.client import connect

from support import ADDRESSES, URL, URLS, data, fp, new_key, unique, until

NO_KEY = {"x-api-key": ""}


def websocket(vm, key):
    return connect(f"ws://8000-{vm}.localhost/", sock=socket.create_connection(ADDRESSES[-1].split(":")),
                   additional_headers={"x-api-key": key})


def test_requests_uploads_and_websockets_reach_the_guest(web, vm, key):
    for url in URLS:
        seen = web.get(url + "/a%2Fb?c=d", headers={"authorization": "Bearer own", "x-forwarded-for": "x"}).json()
        assert (seen["vm"], seen["path"]) == (vm, "/a%2Fb?c=d")
        assert seen["headers"].items() > {"authorization": "Bearer own", "x-forwarded-for": "127.0.0.1"}.items()
    content = random.Random(1).randbytes(6_000_000)
    with httpx.Client(base_url=URL, http1=False, http2=True, headers=web.headers, timeout=60) as http2:
        for client in web, http2:
            assert client.post("/", content=content).json()["md5"] == hashlib.md5(content).hexdigest()
        assert http2.get("/", headers=[("cookie", "a=1"), ("cookie", "b=2")]).json()["headers"]["cookie"] == "a=1; b=2"
    with websocket(vm, key) as echo:
        echo.send("hello")
        assert echo.recv(60) == "hello"
    closed = web.get("/", headers={"host": f"81-{vm}.localhost"})
    assert closed.status_code == 502 and "port 81" in closed.text


def test_only_exposed_ports_need_no_key(web, vm):
    refused = web.get("/", headers=NO_KEY)
    assert refused.status_code == 401
    assert refused.text == web.get("/", headers={**NO_KEY, "host": "8000-missing.localhost"}).text
    assert web.get("/", headers={"x-api-key": new_key(role="viewer")}).status_code == 403
    fp("vm", "expose", vm, 8000)
    assert data("vm", "show", vm)["exposed"] == [8000]
    for port in 22, 49983:
        assert web.get("/", headers={**NO_KEY, "host": f"{port}-{vm}.localhost"}).status_code == 401
    with web.stream("GET", "/drip", headers=NO_KEY) as answer, pytest.raises(httpx.RemoteProtocolError):
        fp("vm", "expose", vm, 8000, "--stop")
        answer.read()
    assert web.get("/", headers=NO_KEY).status_code == 401


def test_another_owner_can_neither_reach_a_vm_nor_take_its_address(web, vm):
    stranger, vm_id = {"x-api-key": new_key(owner="mallory")}, data("vm", "show", vm)["id"].lower()
    web.get("/").raise_for_status()
    for named in vm, vm_id, f"admin/{vm}":
        routed = {"host": "localhost", "e2b-sandbox-id": named, "e2b-sandbox-port": "8000"}
        for headers in {"host": f"8000-{named}.localhost"}, routed:
            assert web.get("/page", headers={**stranger, **headers}).status_code in (404, 501)
    fp("vm", "expose", vm, 8000)
    theirs = [data("fork", "@base", "--name", name, "--owner", "mallory")["children"][0]["id"] for name in (vm, vm_id)]
    with pytest.raises(AssertionError, match=f"8000-{vm}"):
        fp("vm", "expose", theirs[0], 8000)
    fp("vm", "expose", theirs[1], 8000)
    assert web.get("/", headers={**NO_KEY, "host": f"8000-{vm_id}.localhost"}).json()["vm"] == vm
    fp("vm", "rm", "--force", *theirs)


def test_a_guests_page_cannot_use_its_visitors_key(web, vm, key):
    call, page = "/forkypig.v1.VmService/ListVms", {"origin": f"http://8000-{vm}.localhost"}
    # The guest sees no key, however it was sent.
    for answer in [web.get("/"), web.get("/", headers={**NO_KEY, "authorization": f"Bearer {key}"}),
                   web.get("/", headers={**NO_KEY, **page}, auth=("", key))]:
        assert "authorization" not in answer.json()["headers"] and key not in answer.text
    # Its own address has no API, and the API takes nothing that a browser adds by itself.
    assert "md5" in web.post(call, json={}).json()
    assert httpx.post(URL + call, json={}, auth=("", key), cookies={"key": key}).status_code == 401
    for method in "OPTIONS", "POST":
        answer = httpx.request(method, URL + call, json={}, headers={**page, "x-api-key": key})
        assert answer.status_code == 403 and "access-control-allow-origin" not in answer.headers
    # A remembered password does not count for requests from other pages.
    for foreign in {"origin": "http://80-other.localhost"}, {"sec-fetch-site": "same-site"}:
        assert web.get("/", headers={**NO_KEY, **foreign}, auth=("", key)).status_code == 401


@pytest.mark.parametrize("event", ["move", "reset", "revoke", "crash"])
def test_connections_break_visibly_and_new_requests_find_the_vm(web, vm, event):
    name = unique()
    key = new_key(name=name)
    with websocket(vm, key) as echo, web.stream("GET", "/drip", headers={"x-api-key": key}) as answer:
        lines = answer.iter_lines()
        assert next(lines) == "drip" and web.get("/").json()["count"] == 1
        match event:
            case "move": fp("vm", "move", vm, "--node", "node2")
            case "reset": fp("vm", "reset", vm, "--to", "@base")
            case "revoke": fp("key", "revoke", name)
            case "crash": os.kill(data("vm", "show", vm)["pid"], signal.SIGKILL)
        with pytest.raises(httpx.RemoteProtocolError):
            list(lines)
        with pytest.raises(ConnectionClosedError):
            echo.recv(60)
    after = web.get("/")
    assert after.status_code == 502 if event == "crash" else after.json()["count"] == (1 if event == "reset" else 2)


def test_a_slow_reader_slows_only_its_own_answer(web):
    def stalled():
        before = web.get("/").json()["sent"]
        time.sleep(1)
        return web.get("/").json()["sent"] == before and before

    with web.stream("GET", "/flood"):
        assert until(stalled) < 64 << 20
    until(lambda: web.get("/").json()["threads"] == 2)
