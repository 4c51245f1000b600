"""HTTP server for E2B's code interpreter clients. Each context is a Jupyter kernel."""
# The libraries are installed only in the template.
# mypy: disable-error-code="import"

import asyncio
import json
import os
import queue
import re
import shlex
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from aiohttp import web
from jupyter_client import AsyncKernelManager

Json = dict[str, Any]
Emit = Callable[[Json], Awaitable[None]]

PORT = 49999
HOME = "/home/user"
MAX_REQUEST_BYTES = 64 << 20
START_TIMEOUT_SECONDS = 180
FLUSH_TIMEOUT_SECONDS = 30
# The guest agent stores the `envs` of Sandbox.create in this file.
SANDBOX_VARIABLES = Path("/etc/forkypig/sandbox-environment.json")
# Each fork gets a new one.
MACHINE_ID = Path("/etc/machine-id")
EXTENSION = str(Path(__file__).with_name("interpreter_extension.py"))

ALIASES = {"js": "javascript", "ts": "typescript"}
KERNELS = {"python": "python3", "bash": "bash", "javascript": "deno", "typescript": "deno"}
# For each kernel, code that gives it new random numbers, and defines no names. It runs in the user's scope,
# where a name such as `crypto` may mean something else. Deno cannot reseed, so it asks Linux.
RESEEDING = {
    "python3": """__import__("builtins").exec('''import os, random, ssl, sys
random.seed()
ssl.RAND_add(os.urandom(32), 32)
if "numpy.random" in sys.modules:
    sys.modules["numpy.random"].seed()''', {})""",
    "bash": "RANDOM=$SRANDOM",
    "deno": """{
        const { BigUint64Array, Deno, Math, Number, Symbol, Uint8Array, crypto } = globalThis;
        const linux = globalThis[Symbol.for("forkypig.random")] ??= Deno.openSync("/dev/urandom");
        crypto.getRandomValues = (all) => {
            linux.readSync(new Uint8Array(all.buffer, all.byteOffset, all.byteLength));
            return all;
        };
        crypto.randomUUID = () => Deno.readTextFileSync("/proc/sys/kernel/random/uuid").trim();
        let words = new BigUint64Array(1024), left = 0;
        Math.random = () => {
            if (!left) left = crypto.getRandomValues(words).length;
            return Number(words[--left] >> 11n) / 2 ** 53;
        };
    }""",
}
FORMATS = {
    "text/plain": "text",
    "text/html": "html",
    "text/markdown": "markdown",
    "text/latex": "latex",
    "image/svg+xml": "svg",
    "image/png": "png",
    "image/jpeg": "jpeg",
    "application/pdf": "pdf",
    "application/json": "json",
    "application/javascript": "javascript",
    "application/x.data+json": "data",
    "application/x.chart+json": "chart",
}


def without_colors(text: str) -> str:
    return re.sub(r"\x1b\[[0-9;]*m", "", text)


def error_event(name: str, value: str, traceback: str = "") -> Json:
    return {"type": "error", "name": name, "value": value, "traceback": without_colors(traceback)}


def to_event(kind: str, content: Json) -> Json | None:
    """Translates a Jupyter message. Returns None if the clients have no use for it."""
    if kind == "stream":
        return {"type": content["name"], "text": content["text"], "timestamp": time.time_ns()}
    if kind == "error":
        return error_event(content["ename"], content["evalue"], "\n".join(content["traceback"]))
    if kind == "execute_input":
        return {"type": "number_of_executions", "execution_count": content["execution_count"]}
    if kind not in ("execute_result", "display_data") or not content["data"]:
        return None
    result: Json = {"type": "result", "is_main_result": kind == "execute_result"}
    for media_type, value in content["data"].items():
        if media_type in FORMATS:
            result[FORMATS[media_type]] = value
        else:
            result.setdefault("extra", {})[media_type] = value
    if isinstance(result.get("text"), str):
        # The clients expect a string without its quotes.
        result["text"] = re.sub(r"""\A(['"])(.*)\1\Z""", r"\2", without_colors(result["text"]))
    return result


def assignment(language: str, name: str, value: str | None) -> str:
    """Returns code that sets an environment variable, or removes it if `value` is None."""
    if language == "python":
        return "__import__('os').environ" + (f".pop({name!r}, None)" if value is None else f"[{name!r}] = {value!r}")
    if language == "bash":
        return f"unset {shlex.quote(name)}" if value is None else "export " + shlex.quote(f"{name}={value}")
    key = json.dumps(name)
    return f"Deno.env.delete({key});" if value is None else f"Deno.env.set({key}, {json.dumps(value)});"


def sandbox_variables() -> dict[str, str]:
    try:
        return dict(json.loads(SANDBOX_VARIABLES.read_bytes()))
    except FileNotFoundError:
        return {}


class KernelError(Exception):
    """A kernel did not start, or ended during an execution."""


@dataclass
class Context:
    language: str
    cwd: str
    id: str = field(default_factory=lambda: str(uuid.uuid4()))
    # Held while the kernel starts, executes or stops.
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    # The variables that this server has set in the kernel.
    variables: dict[str, str] = field(default_factory=dict)
    # The machine in which the kernel has got its random numbers.
    machine: str = ""
    manager: Any = None
    client: Any = None
    pending_stops: int = 0

    def describe(self) -> Json:
        return {"id": self.id, "language": self.language, "cwd": self.cwd}

    async def start(self) -> None:
        async with self.lock:
            await self._ensure_kernel()

    async def stop(self) -> None:
        """Ends the kernel. Running and waiting executions fail."""
        self.pending_stops += 1
        try:
            async with self.lock:
                await self._end_kernel()
        finally:
            self.pending_stops -= 1

    async def execute(self, code: str, variables: dict[str, str], emit: Emit | None = None) -> None:
        """Runs `code`, and interrupts it if the caller is cancelled. Without `emit`, the execution is not counted."""
        async with self.lock:
            await self._ensure_kernel()
            try:
                await self._reseed_after_fork()
                await self._set_variables(sandbox_variables() | variables)
                await self._run(code, emit)
                if emit and KERNELS[self.language] == "deno":
                    await self._flush_console(emit)
            except (asyncio.CancelledError, ConnectionError):
                # Deno does not survive an interrupt. End it now, so that the next execution gets a new kernel.
                await (self._end_kernel() if KERNELS[self.language] == "deno" else self.manager.interrupt_kernel())
                raise

    async def _ensure_kernel(self) -> None:
        if self.manager and await self.manager.is_alive():
            return
        await self._end_kernel()
        try:
            self.machine = MACHINE_ID.read_text()
            self.manager = AsyncKernelManager(kernel_name=KERNELS[self.language])
            await self.manager.start_kernel(cwd=self.cwd, env=os.environ | {"DENO_NO_UPDATE_CHECK": "1"})
            self.client = self.manager.client()
            # A subscriber drops output when its queue is full, so the queue must have no limit.
            self.client.context.rcvhwm = 0
            self.client.start_channels(hb=False)
            await self.client.wait_for_ready(timeout=START_TIMEOUT_SECONDS)
            if self.language == "python":
                await self._run(f"__import__('runpy').run_path({EXTENSION!r})['load_ipython_extension'](get_ipython())")
        except asyncio.CancelledError:
            await self._end_kernel()
            raise
        except (OSError, RuntimeError) as error:
            await self._end_kernel()
            raise KernelError(f"cannot start the kernel: {error}") from error

    async def _end_kernel(self) -> None:
        manager, client = self.manager, self.client
        self.manager, self.client, self.variables = None, None, {}
        if client:
            client.stop_channels()
        if manager and manager.has_kernel:
            await asyncio.shield(manager.shutdown_kernel(now=True))

    async def _reseed_after_fork(self) -> None:
        """All forks of a template or a sandbox inherit the generators of its kernels."""
        if (machine := MACHINE_ID.read_text()) != self.machine:
            if problem := await self._run(RESEEDING[KERNELS[self.language]]):
                raise KernelError(f"cannot give this fork its own random numbers: {problem}; restart the context")
            self.machine = machine

    async def _set_variables(self, wanted: dict[str, str]) -> None:
        """Sends only the differences, so that variables which the user's code has set keep their values."""
        changes = [
            assignment(self.language, name, wanted.get(name, os.environ.get(name)))
            for name in self.variables | wanted
            if self.variables.get(name) != wanted.get(name)
        ]
        if changes:
            await self._run("\n".join(changes))
        self.variables = wanted

    async def _flush_console(self, emit: Emit) -> None:
        """Forwards output up to a marker, because Deno may report the end of an execution before its last output."""
        marker = uuid.uuid4().hex
        self.client.execute(f"console.log('{marker}')", silent=True, store_history=False)
        # The marker never comes if the user's code has replaced console.log.
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_TIMEOUT_SECONDS):
                while marker not in (message := await self.client.get_iopub_msg())["content"].get("text", ""):
                    if message["msg_type"] == "stream" and (event := to_event("stream", message["content"])):
                        await emit(event)

    async def _run(self, code: str, emit: Emit | None = None) -> str:
        """Returns the name of the exception that the code has raised, if any."""
        problem = ""
        # Replies repeat what the output says. Discard those of earlier requests, which would pile up.
        while await self.client.shell_channel.msg_ready():
            await self.client.get_shell_msg()
        request = self.client.execute(
            code, silent=emit is None, store_history=emit is not None, allow_stdin=False, stop_on_error=False
        )
        while not self.pending_stops:
            try:
                message = await self.client.get_iopub_msg(timeout=0.5)
            except queue.Empty:
                if not await self.manager.is_alive():
                    raise KernelError("the kernel has ended; the context has lost its state") from None
                continue
            if message["parent_header"].get("msg_id") != request:
                continue
            if message["content"].get("execution_state") == "idle":
                return problem
            if message["msg_type"] == "error":
                problem = message["content"]["ename"]
            if emit and (event := to_event(message["msg_type"], message["content"])):
                await emit(event)
        raise KernelError("the context was restarted or removed")


async def read_body(request: Any, **types: type) -> Json:
    """Returns the request's JSON object without its null fields. Checks the fields that `types` names."""
    try:
        body = {name: value for name, value in (await request.json()).items() if value is not None}
    except (ValueError, AttributeError):
        raise web.HTTPBadRequest(text="the body must be a JSON object") from None
    for name, expected in types.items():
        if name in body and not isinstance(body[name], expected):
            raise web.HTTPBadRequest(text=f"{name} must be a {expected.__name__}")
    return body


def language_of(body: Json) -> str:
    name: str = (body.get("language") or "python").lower()
    name = ALIASES.get(name, name)
    if name not in KERNELS:
        raise web.HTTPBadRequest(text=f"this template has no kernel for {name}, only for {', '.join(KERNELS)}")
    return name


class Server:
    def __init__(self) -> None:
        self.contexts: dict[str, Context] = {}
        self.default_ids: dict[str, str] = {}

    def default_context(self, language: str) -> Context:
        if self.default_ids.get(language) not in self.contexts:
            context = Context(language, HOME)
            self.contexts[context.id] = context
            self.default_ids[language] = context.id
        return self.contexts[self.default_ids[language]]

    def find(self, context_id: str) -> Context:
        if context_id not in self.contexts:
            raise web.HTTPNotFound(text=f"there is no context {context_id}")
        return self.contexts[context_id]

    async def health(self, _: Any) -> Any:
        return web.json_response("OK")

    async def execute(self, request: Any) -> Any:
        body = await read_body(request, code=str, context_id=str, language=str, env_vars=dict)
        variables = body.get("env_vars", {})
        for name, value in variables.items():
            if not name or "=" in name or not isinstance(value, str) or "\0" in name + value:
                raise web.HTTPBadRequest(text=f"the variable {name!r} has an invalid name or value")
        context = self.find(body["context_id"]) if "context_id" in body else self.default_context(language_of(body))
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        await response.prepare(request)

        async def emit(event: Json) -> None:
            await response.write(json.dumps(event).encode() + b"\n")

        try:
            await context.execute(body.get("code", ""), variables, emit)
        except KernelError as error:
            await emit(error_event("KernelError", str(error)))
        return response

    async def create_context(self, request: Any) -> Any:
        body = await read_body(request, language=str, cwd=str)
        context = Context(language_of(body), os.path.join(HOME, body.get("cwd") or HOME))
        if not os.path.isdir(context.cwd):
            raise web.HTTPBadRequest(text=f"{context.cwd} is not a directory")
        await context.start()
        self.contexts[context.id] = context
        return web.json_response(context.describe())

    async def list_contexts(self, _: Any) -> Any:
        return web.json_response([context.describe() for context in self.contexts.values()])

    async def restart_context(self, request: Any) -> Any:
        # The next execution starts the new kernel.
        await self.find(request.match_info["id"]).stop()
        return web.json_response(None)

    async def remove_context(self, request: Any) -> Any:
        context = self.find(request.match_info["id"])
        del self.contexts[context.id]
        await asyncio.shield(context.stop())
        return web.json_response(None)


async def application() -> Any:
    server = Server()
    # The template's snapshot is taken when the port opens, so sandboxes start with these imports done.
    imports = "[*map(__import__, ['pandas', 'matplotlib.pyplot', 'e2b_charts'])]"
    await server.default_context("python").execute(imports, {})
    # Its kernel starts at the first use.
    server.default_context("javascript")
    app = web.Application(client_max_size=MAX_REQUEST_BYTES)
    app.add_routes([
        web.get("/health", server.health),
        web.post("/execute", server.execute),
        web.post("/contexts", server.create_context),
        web.get("/contexts", server.list_contexts),
        web.post("/contexts/{id}/restart", server.restart_context),
        web.delete("/contexts/{id}", server.remove_context),
    ])
    return app


if __name__ == "__main__":
    web.run_app(application(), host="127.0.0.1", port=PORT, handler_cancellation=True)
