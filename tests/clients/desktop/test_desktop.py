"""The template deploy/templates/desktop, through its screen, Playwright and E2B's desktop client."""

import io
import os
import queue
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

import e2b_desktop
import forkypig
import httpx
import pytest
from PIL import Image
from playwright.sync_api import sync_playwright
from websockets.sync.client import connect

from support import REPOSITORY, URL, unique

FORKS = int(os.environ.get("FP_DESKTOPS", 4))
# Emulated browsers share the processors.
SECONDS = 600
# The cursor must not blink, or no two pictures would be equal, and no fork would rest.
FORM = b"""<title>Form</title><form method=post><input name=first autofocus> <input name=second size=80> <button>Send
    </button></form><style>input { caret-color: transparent; caret-animation: manual }</style>"""


@pytest.fixture
def cluster():
    with forkypig.Cluster() as cluster:
        yield cluster


@pytest.fixture
def desk(cluster, server):
    only_server = forkypig.Egress(allow=[f"10.0.2.2:{server.server_port}"])
    with cluster.snapshot("desktop").fork(name=unique(), egress=only_server)[0] as vm:
        yield vm


@pytest.fixture
def server():
    """Serves the form, and collects what is submitted."""
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()
            self.wfile.write(FORM)

        def do_POST(self):
            server.submitted.put(parse_qs(self.rfile.read(int(self.headers["content-length"])).decode()))
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.submitted = queue.Queue()
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def settle(vm):
    """In emulation, a still picture does not mean that the browser has done its work."""
    vm.run("until desktop-ready; do :; done", timeout=SECONDS)


def test_each_fork_has_the_half_filled_form_and_submits_its_own_text(desk, server):
    screen = desk.screen()
    screen.press("ctrl+l")
    # A page gets all keys until it has passed this one on to the browser.
    settle(desk)
    screen.type(f"http://10.0.2.2:{server.server_port}/\n")
    desk.run("xdotool search --sync --name '^Form'", timeout=SECONDS)
    settle(desk)
    screen.type("Shared text\t")
    settle(desk)

    # The clock in the panel would change.
    desk.run("pkill -STOP -x xfce4-panel")
    picture = screen.screenshot(still=1, ignored_pixels=0)
    forks = desk.fork(FORKS, spread=True)
    try:
        assert len({fork.info().node for fork in forks}) == 3
        assert [fork.screen().screenshot().png == picture.png for fork in forks] == [True] * FORKS

        texts = [f"Fork {number}: <a & b> = \"{number * 7919}\" ~[_]~" for number in range(FORKS)]
        with ThreadPoolExecutor(FORKS) as pool:
            list(pool.map(lambda fork, text: fork.screen().type(text + "\n"), forks, texts))
        submitted = [server.submitted.get(timeout=SECONDS) for _ in forks]
        assert {(*one["first"], *one["second"]) for one in submitted} == {("Shared text", text) for text in texts}
    finally:
        for fork in forks:
            fork.delete()


def test_playwright_reaches_the_warm_browser_and_sees_a_click(desk):
    with desk.forward(9222) as port, sync_playwright() as playwright:
        browser = playwright.chromium.connect_over_cdp(f"http://127.0.0.1:{port}", timeout=SECONDS * 1000)
        [page] = browser.contexts[0].pages
        page.set_default_timeout(SECONDS * 1000)
        page.set_content("<body style='height: 100vh' onclick='document.title = `${event.screenX},${event.screenY}`'>")
        settle(desk)
        desk.screen().click(701, 503)
        assert page.wait_for_function("document.title").json_value() == "701,503"


def test_the_desktop_client_of_e2b_acts_and_streams():
    sandbox = e2b_desktop.Sandbox.create(timeout=SECONDS, allow_internet_access=False)
    try:
        assert sandbox.get_screen_size() == (1024, 768)
        sandbox.move_mouse(100, 200)
        assert sandbox.get_cursor_position() == (100, 200)
        assert Image.open(io.BytesIO(sandbox.screenshot())).size == (1024, 768)

        sandbox.stream.start()
        host = sandbox.get_host(6080)
        assert "noVNC" in httpx.get(f"{URL}/vnc.html", headers={"host": host}, timeout=SECONDS).text
        address, port = URL.removeprefix("http://").split(":")
        with connect(f"ws://{host}/websockify", sock=socket.create_connection((address, int(port)))) as stream:
            assert stream.recv(timeout=SECONDS).startswith(b"RFB 003.")
    finally:
        sandbox.kill()


def test_the_example_keeps_the_fork_that_has_changed(cluster, tmp_path):
    subprocess.run([sys.executable, REPOSITORY / "examples/desktop.py"], cwd=tmp_path, check=True)
    [kept] = cluster.vms()
    assert kept.name == "desk-3" and (tmp_path / "desk-3.png").exists()
    kept.delete()
