"""The template deploy/templates/desktop, through its screen, Playwright and E2B's desktop client."""

import io

import e2b_desktop
import forkypig
import pytest
from PIL import Image
from playwright.sync_api import sync_playwright

from support import unique

# An emulated browser is slow.
SECONDS = 600


@pytest.fixture
def cluster():
    with forkypig.Cluster() as cluster:
        yield cluster


@pytest.fixture
def desk(cluster):
    with cluster.snapshot("desktop").fork(name=unique(), egress=forkypig.Egress(scope="none"))[0] as vm:
        yield vm


def settle(vm):
    """In emulation, a still picture does not mean that the browser has done its work."""
    vm.run("until desktop-ready; do :; done", timeout=SECONDS)


def test_playwright_reaches_the_warm_browser_and_sees_a_click(desk):
    with desk.forward(9222) as port, sync_playwright() as playwright:
        browser = playwright.chromium.connect_over_cdp(f"http://127.0.0.1:{port}", timeout=SECONDS * 1000)
        [page] = browser.contexts[0].pages
        page.set_default_timeout(SECONDS * 1000)
        page.set_content("<body style='height: 100vh' onclick='document.title = `${event.screenX},${event.screenY}`'>")
        settle(desk)
        desk.screen().click(701, 503)
        assert page.wait_for_function("document.title").json_value() == "701,503"


def test_the_desktop_client_of_e2b_acts_and_sees():
    sandbox = e2b_desktop.Sandbox.create(timeout=SECONDS, allow_internet_access=False)
    try:
        assert sandbox.get_screen_size() == (1024, 768)
        sandbox.move_mouse(100, 200)
        assert sandbox.get_cursor_position() == (100, 200)
        assert Image.open(io.BytesIO(sandbox.screenshot())).size == (1024, 768)
    finally:
        sandbox.kill()
