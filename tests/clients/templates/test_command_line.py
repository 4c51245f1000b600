"""The commands of `e2b template`."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import httpx
import pytest

from command_line import NEEDS_NODE, e2b, listed

pytestmark = [NEEDS_NODE, pytest.mark.usefixtures("empty_home")]


class LoggedIn(BaseHTTPRequestHandler):
    """Offers the registry without a password, because a Dockerfile cannot give one."""

    def do_GET(self):
        address = f"http://{os.environ['FP_REGISTRY']}{self.path}"
        answer = httpx.get(address, auth=("ann", "sesame"), headers={"accept": self.headers["accept"]})
        self.send_response(answer.status_code)
        self.send_header("content-length", len(answer.content))
        self.end_headers()
        self.wfile.write(answer.content)

    def log_message(self, *_):
        """Prints nothing."""


@pytest.fixture
def public_registry():
    with ThreadingHTTPServer(("127.0.0.1", 0), LoggedIn) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


def test_a_template_is_built_published_and_deleted(tmp_path, public_registry):
    (tmp_path / "e2b.Dockerfile").write_text(f"FROM {public_registry}/small\nRUN echo built >/note\n")
    e2b("template", "create", "from-cli", "--cpu-count", "1", "--memory-mb", "256")

    for command, is_public in ("publish", True), ("unpublish", False):
        e2b("template", command, "from-cli", "--yes")
        assert [one["public"] for one in listed("template", "list")] == [is_public]

    sandbox = e2b("sandbox", "create", "--detach", "from-cli").strip()
    assert e2b("sandbox", "exec", sandbox, "read line </note; echo $line") == "built\n"
    e2b("sandbox", "kill", "--all")
    e2b("template", "delete", "from-cli", "--yes")
    assert listed("template", "list") == []
