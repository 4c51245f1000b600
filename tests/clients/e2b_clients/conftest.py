"""Runs each test with E2B's blocking client, and again with its client for asyncio."""

import asyncio
import dataclasses
import inspect
import threading

import e2b
import httpx
import pytest

from support import URL

loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()


class Awaiting:
    """Gives an object of the async client the interface of the blocking one."""

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return wrap(getattr(self.inner, name))

    def __call__(self, *args, **kwargs):
        async def call():
            result = self.inner(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        return wrap(asyncio.run_coroutine_threadsafe(call(), loop).result())

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *error):
        return self.__aexit__(*error)

    def __iter__(self):
        return iter(lambda: Awaiting(anext)(self.inner, None), None)


def wrap(value):
    if isinstance(value, list):
        return [wrap(one) for one in value]
    is_client = type(value).__module__.startswith("e2b") and not dataclasses.is_dataclass(value)
    return Awaiting(value) if is_client or callable(value) else value


@pytest.fixture(scope="module", params=["sync", "async"])
def flavour(request):
    return request.param


@pytest.fixture(scope="module")
def Sandbox(flavour):
    return e2b.Sandbox if flavour == "sync" else Awaiting(e2b.AsyncSandbox)


@pytest.fixture(scope="module")
def Template(flavour):
    return e2b.Template if flavour == "sync" else Awaiting(e2b.AsyncTemplate)


@pytest.fixture(scope="module")
def box(Sandbox):
    """A sandbox that the tests of a file share."""
    with Sandbox.create(timeout=900, envs={"SHARED": "a b", "OWN": "old"}) as sandbox:
        yield sandbox


@pytest.fixture
def binary_box(Sandbox, monkeypatch):
    """A sandbox whose client uses the default codec of its Connect library: binary protobuf."""
    for client in "sync", "async":
        monkeypatch.setattr(f"e2b.envd.client_{client}.ENVD_JSON_CODEC", None)
    with Sandbox.create(timeout=900, envs={"SHARED": "a b"}) as sandbox:
        yield sandbox


def inside(sandbox, method, path, **options):
    """Calls the API inside a sandbox, where the clients have no method for it."""
    headers = {"host": sandbox.get_host(49983), "x-access-token": sandbox._envd_access_token}
    return httpx.request(method, URL + path, headers=headers | options.pop("headers", {}), timeout=60, **options)
