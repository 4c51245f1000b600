"""The fixtures `stack`, with examples/notes."""

import json
import os
import shutil
import subprocess
import sys
import time

import pytest
from conftest import IMAGES, OPTIONS, Worktree

from support import CLIENT, REPOSITORY, URL, data, until

FAILING = """
def test_fails(stack):
    assert "uncommitted" not in stack.run("sh", "-c", "cat index.html")
"""
FAILING_TEARDOWN = """
import pytest
@pytest.fixture
def checked(stack):
    yield
    stack.run("false")
def test_passes(checked):
    pass
"""
HANGING = """
import os
def test_is_killed(stack):
    os.kill(os.getpid(), 9)
"""
OPTIONS_OF_RUN = """
import multiprocessing, subprocess
from concurrent.futures import ProcessPoolExecutor
import pytest
POOL = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
def test_options(stack):
    printed = stack.run("cat; pwd; echo $A; id -u", stdin="in ", cwd="tests", env={"A": "a=b"}, user="7")
    assert printed == "in /app/tests\\na=b\\n7\\n"
    assert stack.run(["sh", "-c", "exit 3"], check=False).exit_code == 3
    with pytest.raises(subprocess.CalledProcessError):
        stack.run("sleep 600", timeout=0.5)
    assert POOL.submit(abs, -1).result() == 1
"""
TIMEOUT = """
import time
def test_has_waited(stack):
    pass
def test_is_slow(stack):
    time.sleep(60)
"""
VITEST = """
import { expect } from "vitest";
import { test } from "forkypig/vitest";
for (const text of ["milk", "eggs", "fails"])
  test.concurrent(text, async ({ stack }) => {
    const page = await fetch(stack.url, { method: "POST", body: `text=${text.replace("fails", "other")}` });
    expect(await page.text()).toContain(`<ul><li>${text}</li></ul>`);
  }, 120_000);
test.extend({
  checked: async ({ stack }, use) => {
    await use(stack);
    await stack.run("false");
  },
})("teardown", ({ checked }) => {}, 120_000);
test("options", async ({ stack }) => {
  const options = { stdin: "in ", cwd: "tests", env: { A: "b" } };
  expect(await stack.run("cat; pwd; echo $A", options)).toBe("in /app/tests\\nb\\n");
  expect(await stack.run("sh", "-c", "echo $0", "a b")).toBe("a b\\n");
  expect((await stack.run(["sh", "-c", "exit 3"], { check: false })).exitCode).toBe(3);
}, 120_000);
test("has waited", ({ stack }) => {}, 20);
"""
PLAYWRIGHT = """
import { test } from "forkypig/playwright";
test.extend({
  checked: async ({ stack }, use) => {
    await use(stack);
    await stack.run("false");
  },
})("teardown", ({ checked }) => {});
"""
HOOKS = """
import { test } from "forkypig/playwright";
test.describe(() => {
  test.beforeAll(() => {});
  test("harmless", ({ stack }) => stack.run("true"));
});
test.describe(() => {
  test.beforeAll(({ request }) => request.post("/"));
  test("seeded", () => {});
});
"""


@pytest.fixture
def notes(tmp_path):
    tree = Worktree(shutil.copytree(REPOSITORY / "examples/notes", tmp_path / "notes"))
    with open(tree / "forkypig.toml", "a") as settings:
        print(f'options = [{OPTIONS}, "--build-arg", "BASE=docker-archive:{IMAGES}/python.tar"]', file=settings)
    tree.sh("git init -q")
    tree.commit()
    return tree


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    """The packages as a release has them."""
    folder = tmp_path_factory.mktemp("packages")
    program = folder / "fpagent-client-x86_64-linux"
    subprocess.run(["strip", "-o", program, CLIENT], check=True)
    subprocess.run([REPOSITORY / "deploy/build-packages.sh", folder, program], check=True)
    return folder


@pytest.fixture
def laptop(tmp_path):
    """Runs a program without a login, and without any fpagent."""
    path = f"{os.path.dirname(shutil.which('node') or '/bin/')}:/usr/bin:/bin"
    variables = {"HOME": str(tmp_path / "home"), "PATH": path, "FPAGENT_GUEST": os.environ["FPAGENT_GUEST"]}

    def run(tree, *words, input="", code=0):
        done = subprocess.run(words, cwd=tree.path, env=variables, input=input, capture_output=True, text=True)
        assert done.returncode == code, done
        return done.stdout + done.stderr

    return run


def run(tree, *words):
    done = subprocess.run(words, cwd=tree.path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(done.stdout)
    return done.stdout


def machines():
    return data("vm", "ls")["items"]


def test_pytest_keeps_only_the_machine_of_a_failed_test(notes):
    pytest = [sys.executable, "-m", "pytest", "-p", "forkypig.pytest_plugin", "--disable-plugin-autoload"]
    assert "2 passed" in run(notes, *pytest) and not machines()

    notes.sh("echo uncommitted >>index.html")
    (notes / "tests/test_more.py").write_text(FAILING)
    output = run(notes, *pytest)
    [kept] = machines()
    assert "1 failed, 2 passed" in output and f"fpagent ssh {kept['name']}" in output and "expiresAt" in kept

    (notes / "tests/test_more.py").write_text(FAILING_TEARDOWN)
    output = run(notes, *pytest, "tests/test_more.py")
    assert "1 passed, 1 error" in output and "fpagent ssh" in output and len(machines()) == 2

    (notes / "tests/test_more.py").write_text(HANGING)
    run(notes, *pytest)
    deadline = time.monotonic() + 30
    while len(machines()) > 2:
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_pytest_neither_hangs_nor_counts_the_wait_for_a_fork(notes):
    pytest = [sys.executable, "-m", "pytest", "-p", "forkypig.pytest_plugin", "--disable-plugin-autoload"]
    (notes / "tests/test_more.py").write_text(TIMEOUT)
    output = run(notes, *pytest, "-p", "pytest_timeout", "--timeout", "1", "tests/test_more.py")
    assert "1 failed, 1 passed" in output and "FAILED tests/test_more.py::test_is_slow" in output

    (notes / "tests/test_more.py").write_text(OPTIONS_OF_RUN)
    assert "1 passed" in run(notes, *pytest, "tests/test_more.py")


def test_the_wheel_alone_leads_to_a_login_a_fork_and_a_stack(notes, packages, laptop, tmp_path):
    [wheel] = packages.glob("*manylinux*.whl")
    scripts = tmp_path / "venv/bin"
    subprocess.run([sys.executable, "-m", "venv", scripts.parent], check=True)
    subprocess.run([scripts / "pip", "install", "--quiet", wheel, "pytest"], check=True)

    laptop(notes, scripts / "fpagent", "login", URL, input=os.environ["FORKYPIG_KEY"])
    assert "2 passed" in laptop(notes, scripts / "pytest")
    laptop(notes, scripts / "fpagent", "dev", "--", "sh", "-c", ": >/mark")
    laptop(notes, scripts / "fpagent", "fork", ".", "--name", "copy")
    laptop(notes, scripts / "fpagent", "exec", "copy", "--", "sh", "-c", "test -e /mark")

    [plain] = packages.glob("*-any.whl")
    subprocess.run([scripts / "pip", "install", "--quiet", "--force-reinstall", "--no-deps", plain], check=True)
    assert "put fpagent on the PATH" in laptop(notes, scripts / "pytest", code=1)


def test_the_npm_package_brings_its_program_or_finds_another(notes, packages, laptop):
    if "FP_TEST_WITHOUT_NODE" in os.environ:
        pytest.skip("Node.js is missing")
    (notes / "package.json").write_text('{"private": true}')
    notes.sh(f"npm install --silent --prefer-offline {packages}/*.tgz")
    assert "fpagent 0." in laptop(notes, "npx", "fpagent", "--version")

    shutil.rmtree(notes / "node_modules/forkypig/programs")
    assert "put it on the PATH" in laptop(notes, "npx", "fpagent", "--version", code=1)
    on_path = f"PATH=$PATH:{os.path.dirname(os.environ['FPAGENT'])} npx fpagent --version"
    assert "fpagent 0." in laptop(notes, "sh", "-c", on_path)


def test_a_stack_shortens_no_lifetime_and_survives_the_end_of_its_snapshot(tree):
    def stack(*snapshot):
        process = tree.start("dev", "--stack", *snapshot)
        line = process.stdout.readline()
        errors = process.communicate()[1]
        assert line, errors
        return json.loads(line)["snapshot"]

    first = stack()
    tree.fp("keep", "snapshot", first, "--forever")
    assert stack(first) == first and not data("snapshot", "show", first).get("expiresAt")

    tree.fp("fork", f"@{first}", "--name", "own")
    tree.fp("snapshot", "create", "own", "mine", "--ttl", "10m")
    end = data("snapshot", "show", "mine")["expiresAt"]
    assert stack("mine") == "mine" and data("snapshot", "show", "mine")["expiresAt"] == end

    tree.fp("vm", "rm", "--force", "own")
    for snapshot in ["mine", first]:
        tree.fp("keep", "snapshot", snapshot, "--ttl", "1s")
    until(lambda: first not in [one["id"] for one in data("snapshot", "ls")["items"]])
    assert stack(first) != first


def test_playwright_and_vitest_give_each_test_its_own_stack(notes):
    if "FP_TEST_WITHOUT_NODE" in os.environ:
        pytest.skip("Node.js is missing")
    package = REPOSITORY / "clients/typescript"
    versions = json.loads((package / "package.json").read_text())["devDependencies"]
    tools = " ".join(f"{name}@{versions[name]}" for name in ("@playwright/test", "vitest"))
    (notes / "package.json").write_text('{"private": true, "type": "module"}')
    notes.sh(f"npm install --silent --prefer-offline ../$(cd .. && npm pack --silent {package} | tail -n 1) {tools}")

    options = {"timeout": 300_000, "use": {"launchOptions": {"executablePath": shutil.which("chromium")}}}
    (notes / "playwright.config.js").write_text(f"export default {json.dumps(options)}")
    assert "4 passed" in run(notes, "npx", "playwright", "test", "--workers", "4") and not machines()

    (notes / "notes.test.js").write_text(VITEST)
    output = run(notes, "npx", "vitest", "run", "--no-color", "notes.test.js")
    assert "2 failed | 4 passed" in output
    assert [f"fpagent ssh {kept['name']}" in output for kept in machines()] == [True, True]

    (notes / "tests/teardown.spec.ts").write_text(PLAYWRIGHT)
    assert "1 failed" in run(notes, "npx", "playwright", "test", "teardown") and len(machines()) == 3

    (notes / "tests/hooks.spec.ts").write_text(HOOKS)
    output = run(notes, "npx", "playwright", "test", "hooks")
    assert "1 failed" in output and "1 passed" in output and "beforeAll and afterAll have no stack" in output
