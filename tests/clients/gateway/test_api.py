"""The JSON API, keys and limits."""

import base64
import gzip
import http.client
import json
import os
import resource
import socket
import struct
import subprocess
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from websockets.sync.client import connect

from forkypig.v1 import vm_pb2
from support import ADDRESSES, URL, data, fp, new_key, shell, unique, until

GET_VM, EXEC = "/forkypig.v1.VmService/GetVm", "/forkypig.v1.GuestService/Exec"
JSON = {"content-type": "application/json"}


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def audit_log():
    return (Path(os.environ["FP_DATA_DIR"]).with_name(f"node{len(ADDRESSES)}") / "audit.log").read_text()


def test_every_described_call_is_answered(api):
    viewer = {"authorization": f"Bearer {new_key(role='viewer')}"}
    paths = api.get("/openapi.json").json()["paths"]
    assert len(paths) > 70
    for path in paths:
        answer = api.post(path, json={}, headers=viewer)
        assert answer.status_code in (200, 400, 403, 404), (path, answer.text)
        assert api.post(path, json={}, headers={"authorization": ""}).status_code == 401
    assert api.post("/forkypig.peer.v1.RaftService/Vote", json={}).status_code == 501


def test_encodings_give_the_same_answer(api, vm):
    text = json.dumps({"vm": vm}, indent=1).replace("\n", "\r\n")
    for encoding in "utf-8", "utf-8-sig", "utf-16":
        assert api.post(GET_VM, content=text.encode(encoding), headers=JSON).json()["state"] == "VM_STATE_RUNNING"
    with httpx.Client(http1=False, http2=True, headers=api.headers) as http2:
        answer = http2.post(URL + GET_VM, content=gzip.compress(vm_pb2.GetVmRequest(vm=vm).SerializeToString()),
                            headers={"content-type": "application/proto", "content-encoding": "gzip"})
    assert (answer.http_version, vm_pb2.Vm.FromString(answer.content).name) == ("HTTP/2", vm)


def test_errors_name_their_cause(api):
    error = api.post(GET_VM, json={"vm": "missing"}).json()
    assert error["code"] == "not_found" and "vm ls" in error["details"][0]["debug"]["metadata"]["hint"]
    assert "wm" in api.post(GET_VM, json={"wm": "x"}).json()["message"]
    assert [api.get(GET_VM).status_code, api.post(GET_VM, data={"vm": "x"}).status_code] == [405, 415]
    bomb = gzip.compress(b" " * 40_000_000)
    assert "4 MiB" in api.post(GET_VM, content=bomb, headers={**JSON, "content-encoding": "gzip"}).text
    assert api.post(GET_VM, json={}, headers={"large": "x" * 40_000}).status_code == 431


def test_streams_as_envelopes_and_as_lines(api, vm):
    start = {"start": {"vm": vm, "argv": [encoded("cat")], "input": True}}
    requests = [json.dumps(one).encode() for one in (start, {"input": encoded("hello")})]
    body = api.post(EXEC, content=b"".join(struct.pack(">BI", 0, len(one)) + one for one in requests),
                    headers={"content-type": "application/connect+json"}).content
    answers = []
    while body:
        flags, length = struct.unpack_from(">BI", body)
        answers.append((flags, json.loads(body[5:5 + length])))
        body = body[5 + length:]
    assert [answers[0], answers[1][1]["end"]["code"], answers[2]] == [(0, {"output": encoded("hello")}), 0, (2, {})]
    lines = api.post(EXEC, content=b"\r\n\r\n".join(requests), headers=JSON).text.splitlines()
    assert json.loads(lines[0]) == answers[0][1]
    broken = api.post(EXEC, content=requests[0] + b"\n{", headers=JSON).text
    assert "invalid_argument" in broken and '"end"' not in broken


@pytest.mark.parametrize("how", ["revoked", "disconnected"])
def test_a_program_ends_with_its_request(api, vm, how):
    name = unique()
    argv = [encoded(word) for word in ("sh", "-c", "echo; exec sleep 600")]
    with api.stream("POST", EXEC, json={"start": {"vm": vm, "argv": argv}},
                    headers={"x-api-key": new_key(name=name)}) as answer:
        lines = answer.iter_lines()
        assert "output" in next(lines)
        if how == "revoked":
            fp("key", "revoke", name)
            assert "revoked" in json.loads(next(lines))["error"]["message"]
    until(lambda: not shell(vm, "pidof sleep; :").strip())


def test_keys_have_roles_and_owners_are_audited_and_expire(api, vm):
    name = unique()
    viewer = new_key(role="viewer", name=name)
    delete = api.post("/forkypig.v1.VmService/DeleteVm", json={"vm": vm}, headers={"x-api-key": viewer})
    assert delete.json()["code"] == "permission_denied"
    [line] = until(lambda: [line for line in audit_log().splitlines() if f'"who":"{name}"' in line])
    assert "DeleteVm" in line and "127.0.0.1" in line and viewer not in audit_log()
    assert name in fp("key", "ls") and name not in fp("cert", "ls")
    stranger = {"x-api-key": new_key(owner="mallory")}
    for named in vm, f"admin/{vm}", data("vm", "show", vm)["id"]:
        assert api.post(GET_VM, json={"vm": named}, headers=stranger).status_code == 404
    brief = {"x-api-key": new_key(ttl="1s")}
    until(lambda: api.post(GET_VM, json={"vm": vm}, headers=brief).status_code == 401)


def test_a_connection_survives_an_answer_before_the_end_of_the_body():
    connection = http.client.HTTPConnection(ADDRESSES[-1], timeout=60)
    for _ in range(2):
        connection.putrequest("POST", GET_VM)
        connection.putheader("transfer-encoding", "chunked")
        connection.endheaders(b"2\r\n{}\r\n")
        with connection.getresponse() as answer:
            assert answer.status == 401 and answer.read()
        connection.send(b"0\r\n\r\n")
    connection.close()


def test_ten_thousand_idle_connections_do_not_stop_requests(api, web):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(ADDRESSES[-1].split(":"), 60)) for _ in range(10_000)]
        for connection in idle[::2]:
            connection.sendall(b"GET /v2/sandboxes HTTP/1.1\r\n")
        assert api.get("/v2/sandboxes").is_success and web.get("/").is_success
        idle[-2].sendall(b"Host: localhost\r\n\r\n")
        assert idle[-2].recv(12) == b"HTTP/1.1 401"


def test_a_message_before_the_close_of_a_websocket_arrives(vm, key):
    address = URL.replace("http", "ws") + EXEC
    for number in range(20):
        # With a key, a program outlives its call.
        argv = ["sh", "-c", f"trap 'touch /tmp/hangup-{number}; exit' HUP; echo; sleep 900 & wait"]
        start = {"vm": vm, "argv": list(map(encoded, argv)), "input": True, "key": encoded(unique() * 2)}
        with connect(address, subprotocols=["forkypig.v1", key], close_timeout=0) as call:
            call.send(json.dumps({"start": start}))
            next(answer for answer in call if "output" in answer)
            call.send(json.dumps({"signal": 1}))

    until(lambda: shell(vm, "ls /tmp | grep -c hangup || true") == "20\n")


def test_advice_fits_a_vm_that_has_ended(vm):
    command = [os.environ["FPAGENT"], "exec", vm, "--", "sh", "-c", "echo; sleep 900"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as program:
        program.stdout.readline()
        fp("vm", "stop", "--force", vm)
        said = program.stderr.read()
    assert "has ended" in said and "again" not in said and "repeat" not in said
