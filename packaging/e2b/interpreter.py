"""The server behind `run_code` of E2B's code interpreter SDKs. Each context is a Jupyter kernel.

It has no authentication of its own: it listens on loopback, and the ingress checks the caller.
"""
import asyncio
import contextlib
import json
import os
import queue
import re
import site
import sys
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import tornado.iostream
import tornado.web
import zmq.asyncio
from jupyter_client.asynchronous import AsyncKernelClient
from jupyter_client.kernelspec import KernelSpec, KernelSpecManager
from jupyter_client.manager import AsyncKernelManager

Json = dict[str, Any]

PORT = 49999
BODY_MAX = 64 << 20
CONTEXTS_MAX = 64
# Number of a kernel's messages that may wait for a slow client.
BACKLOG_MAX = 100_000
START_TIMEOUT = 300
REPLY_TIMEOUT = 2
# Interval at which a silent execution checks its kernel and its client.
CHECK_INTERVAL = 0.2
# Traffic keeps proxies from closing the response, and the sandbox from falling asleep.
KEEPALIVE_INTERVAL = 5

LANGUAGES = {"js": "javascript", "ts": "typescript"}
FORMATS = {
    "text/plain": "text", "text/html": "html", "text/markdown": "markdown", "text/latex": "latex",
    "image/svg+xml": "svg", "image/png": "png", "image/jpeg": "jpeg", "application/pdf": "pdf",
    "application/json": "json", "application/javascript": "javascript", "e2b/data": "data", "e2b/chart": "chart",
}
COLOR = re.compile(r"\x1b\[[0-9;]*m")


class Refusal(tornado.web.HTTPError):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(status)
        self.text = text


def error(name: str, value: str, traceback: str = "") -> Json:
    return {"type": "error", "name": name, "value": value, "traceback": traceback}


def exception(content: Json) -> Json:
    traceback = COLOR.sub("", "\n".join(content.get("traceback", [])))
    return error(content.get("ename", ""), content.get("evalue", ""), traceback)


def result(bundle: Json, is_main: bool) -> Json:
    known = {FORMATS[kind]: value for kind, value in bundle.items() if kind in FORMATS}
    extra = {kind: value for kind, value in bundle.items() if kind not in FORMATS}
    # The SDKs expect a string's text without its quotes.
    if quoted := re.fullmatch(r"""(['"])(.*)\1""", str(known.get("text", "")), re.DOTALL):
        known["text"] = quoted[2]
    return {"type": "result", **known, "extra": extra, "is_main_result": is_main}


def event_of(message: Json) -> Json | None:
    """Translates a kernel's message into a line of the response."""
    content = message["content"]
    match message["msg_type"]:
        case "stream":
            return {"type": content["name"], "text": content["text"], "timestamp": time.time_ns()}
        case "execute_input":
            return {"type": "number_of_executions", "execution_count": content["execution_count"]}
        case "execute_result" | "display_data" as kind:
            return result(content["data"], is_main=kind == "execute_result")
        case "error":
            return exception(content)
    return None


def kernel_spec(language: str) -> KernelSpec:
    if language == "python":
        script = str(Path(__file__).with_name("kernel.py"))
        return KernelSpec(argv=[sys.executable, "-P", script, "-f", "{connection_file}"], language=language)
    specs = KernelSpecManager()
    installed = {name: specs.get_kernel_spec(name) for name in specs.find_kernel_specs()}
    for name, spec in installed.items():
        if language in (name, spec.language.lower()):
            return spec
    available = ", ".join(sorted({"python", *(spec.language.lower() for spec in installed.values())}))
    raise Refusal(400, f"this image has no kernel for the language `{language}`: "
                       f"use {available}, or install a Jupyter kernel for it")


class Kernel(AsyncKernelManager):
    """A kernel process, on Unix sockets that only this user can open."""

    def __init__(self, spec: KernelSpec) -> None:
        self.spec = spec
        self.folder = tempfile.TemporaryDirectory(prefix="towline-kernel-")
        super().__init__(transport="ipc", ip=f"{self.folder.name}/socket",
                         connection_file=f"{self.folder.name}/connection.json")
        self.channels: AsyncKernelClient | None = None

    @property
    def kernel_spec(self) -> KernelSpec:
        return self.spec

    async def start(self, cwd: str) -> None:
        await self.start_kernel(cwd=cwd)
        self.channels = self.client(context=zmq.asyncio.Context.instance())
        self.channels.start_channels(stdin=False, hb=False, control=False)
        await self.channels.wait_for_ready(timeout=START_TIMEOUT)

    async def stop(self) -> None:
        if self.channels:
            self.channels.shell_channel.stop()
            self.channels.iopub_channel.stop()
        if self.has_kernel:
            await self.shutdown_kernel(now=True)
        self.folder.cleanup()

    async def execute(self, code: str, env: Json, is_abandoned: Callable[[], bool]) -> AsyncIterator[Json]:
        """Yields the events of an execution, and interrupts it once it is abandoned.

        Raises ChildProcessError if the kernel exits.
        """
        content = {"code": code, "silent": False, "store_history": True, "user_expressions": {},
                   "allow_stdin": False, "stop_on_error": False}
        request = self.channels.session.msg("execute_request", content, metadata={"env_vars": env})
        self.channels.shell_channel.send(request)
        seen: set[str] = set()
        is_interrupted = False
        while True:
            # A kernel ignores an interrupt until it has begun.
            if is_abandoned() and "execute_input" in seen and not is_interrupted:
                is_interrupted = True
                await self.interrupt_kernel()
            try:
                message = await self.channels.get_iopub_msg(timeout=CHECK_INTERVAL)
            except queue.Empty:
                if not await self.is_alive():
                    raise ChildProcessError from None
                continue
            if message["parent_header"].get("msg_id") != request["msg_id"]:
                continue
            if message["content"].get("execution_state") == "idle":
                break
            seen.add(message["msg_type"])
            if event := event_of(message):
                yield event
        # Some errors, such as an unknown magic command, are only in the reply.
        reply = await self.reply_to(request)
        if reply.get("status") == "error" and "error" not in seen:
            yield exception(reply)

    async def reply_to(self, request: Json) -> Json:
        with contextlib.suppress(queue.Empty):
            while reply := await self.channels.get_shell_msg(timeout=REPLY_TIMEOUT):
                if reply["parent_header"].get("msg_id") == request["msg_id"]:
                    return reply["content"]
        return {}


class Context:
    """A language's state. It runs one execution at a time, and replaces a kernel that has exited."""

    def __init__(self, language: str, cwd: str) -> None:
        self.id, self.language, self.cwd = str(uuid.uuid4()), language, cwd
        self.spec = kernel_spec(language)
        self.kernel: Kernel | None = None
        self.lock = asyncio.Lock()
        self.is_executing = self.is_removed = False

    def describe(self) -> Json:
        return {"id": self.id, "language": self.language, "cwd": self.cwd}

    async def start(self) -> None:
        async with self.lock:
            await self.running_kernel()

    async def running_kernel(self) -> Kernel:
        if self.is_removed:
            raise Refusal(404, f"the context `{self.id}` was removed")
        if not self.kernel:
            self.kernel = Kernel(self.spec)
            try:
                await self.kernel.start(self.cwd)
            except (OSError, RuntimeError) as cause:
                await self.discard_kernel()
                raise Refusal(500, f"the kernel for {self.language} did not start: {cause}") from cause
        return self.kernel

    async def discard_kernel(self) -> None:
        kernel, self.kernel = self.kernel, None
        if kernel:
            await kernel.stop()

    async def stop(self) -> None:
        """Ends the kernel, without waiting for its execution."""
        if self.is_executing and self.kernel and self.kernel.has_kernel:
            await self.kernel.provisioner.kill()
        async with self.lock:
            await self.discard_kernel()

    async def execute(self, code: str, env: Json, is_abandoned: Callable[[], bool]) -> AsyncIterator[Json]:
        async with self.lock:
            try:
                kernel = await self.running_kernel()
                if is_abandoned():
                    return
                self.is_executing = True
                async for event in kernel.execute(code, env, is_abandoned):
                    yield event
            except Refusal as refusal:
                yield error("KernelUnavailable", refusal.text)
            except ChildProcessError:
                await self.discard_kernel()
                yield error("ContextRestarting", "the kernel exited, ran out of memory or was restarted, "
                                                 "so the context's variables are lost")
            finally:
                self.is_executing = False


class Contexts:
    def __init__(self) -> None:
        self.by_id: dict[str, Context] = {}
        self.defaults: dict[str, Context] = {}
        self.has_started = False

    def add(self, language: str, cwd: str | None = None) -> Context:
        if len(self.by_id) >= CONTEXTS_MAX:
            raise Refusal(409, f"a sandbox has at most {CONTEXTS_MAX} contexts: remove one")
        context = Context(language, os.path.abspath(cwd or "."))
        if not (os.path.isdir(context.cwd) and os.access(context.cwd, os.X_OK)):
            raise Refusal(400, f"`{context.cwd}` is not a directory that this user can enter")
        self.by_id[context.id] = context
        return context

    def default(self, language: str) -> Context:
        if language not in self.defaults or self.defaults[language].is_removed:
            self.defaults[language] = self.add(language)
        return self.defaults[language]

    def find(self, context_id: str) -> Context:
        if context_id not in self.by_id:
            raise Refusal(404, f"no context `{context_id}`")
        return self.by_id[context_id]

    async def remove(self, context: Context) -> None:
        context.is_removed = True
        self.by_id.pop(context.id, None)
        await context.stop()


def language_of(request: Json) -> str:
    name = request.get("language", "").strip().lower() or "python"
    return LANGUAGES.get(name, name)


class Handler(tornado.web.RequestHandler):
    def initialize(self, contexts: Contexts) -> None:
        self.contexts = contexts
        self.is_closed = False

    def on_connection_close(self) -> None:
        self.is_closed = True

    def write_error(self, status_code: int, **details: Any) -> None:
        cause = details.get("exc_info", [None, None])[1]
        self.set_header("Content-Type", "text/plain; charset=utf-8")
        self.finish(cause.text if isinstance(cause, Refusal) else f"{self._reason}: {cause}")

    def fields(self, **types: type) -> Json:
        """Returns the fields of the body that are not null."""
        # A page of another origin cannot send this type to a published port.
        if not self.request.headers.get("Content-Type", "").startswith("application/json"):
            raise Refusal(415, "the content type must be application/json")
        try:
            fields = {name: value for name, value in json.loads(self.request.body).items() if value is not None}
        except (ValueError, AttributeError):
            raise Refusal(400, "the body must be a JSON object") from None
        for name, value in fields.items():
            if name not in types:
                raise Refusal(400, f"the field `{name}` is not supported")
            if not isinstance(value, types[name]):
                raise Refusal(400, f"the field `{name}` has the wrong type")
        return fields

    def reply(self, body: object) -> None:
        self.set_header("Content-Type", "application/json")
        self.finish(json.dumps(body))


class Health(Handler):
    def get(self) -> None:
        # The node takes the template's snapshot once this succeeds. If the kernel were not in it, every
        # sandbox would have to start its own.
        if not self.contexts.has_started:
            raise Refusal(503, "the Python kernel is starting")
        self.reply("OK")


class Execute(Handler):
    def prepare(self) -> None:
        self.flushing = asyncio.Lock()
        self.request.connection.stream.set_nodelay(True)

    async def post(self) -> None:
        request = self.fields(code=str, context_id=str, language=str, env_vars=dict)
        if "code" not in request:
            raise Refusal(400, "the field `code` is missing")
        if request.get("context_id") and request.get("language"):
            raise Refusal(400, "give a context or a language, not both")
        env = request.get("env_vars", {})
        for name, value in env.items():
            if not (isinstance(value, str) and re.fullmatch(r"[^=\0]+", name) and "\0" not in value):
                raise Refusal(400, f"invalid variable `{name}`: it needs a name without `=`, and text without NUL")
        if request.get("context_id"):
            context = self.contexts.find(request["context_id"])
        else:
            context = self.contexts.default(language_of(request))
        if env and context.language != "python":
            raise Refusal(400, "only Python takes variables for one execution: set them on the sandbox")
        self.set_header("Content-Type", "application/x-ndjson")
        keepalive = asyncio.create_task(self.keep_alive())
        try:
            async for event in context.execute(request["code"], env, lambda: self.is_closed):
                await self.send(event)
        finally:
            keepalive.cancel()
        await self.send({"type": "end_of_execution"})

    async def keep_alive(self) -> None:
        while True:
            await self.send({"type": "keepalive"})
            await asyncio.sleep(KEEPALIVE_INTERVAL)

    async def send(self, event: Json) -> None:
        if self.is_closed:
            return
        try:
            # Tornado completes only the latest flush, so two must not overlap.
            async with self.flushing:
                self.write(json.dumps(event) + "\n")
                await self.flush()
        except tornado.iostream.StreamClosedError:
            self.is_closed = True


class ContextList(Handler):
    def get(self) -> None:
        self.reply([context.describe() for context in self.contexts.by_id.values()])

    async def post(self) -> None:
        request = self.fields(language=str, cwd=str)
        context = self.contexts.add(language_of(request), request.get("cwd"))
        try:
            await context.start()
        except Refusal:
            await self.contexts.remove(context)
            raise
        self.reply(context.describe())


class ContextRemoval(Handler):
    async def delete(self, context_id: str) -> None:
        await self.contexts.remove(self.contexts.find(context_id))
        self.reply(None)


class ContextRestart(Handler):
    async def post(self, context_id: str) -> None:
        context = self.contexts.find(context_id)
        await context.stop()
        await context.start()
        self.reply(None)


async def main() -> None:
    # Python imports what `pip install` puts there only if the folder exists when the kernel starts.
    with contextlib.suppress(OSError):
        os.makedirs(site.getusersitepackages(), exist_ok=True)
    zmq.asyncio.Context.instance().setsockopt(zmq.RCVHWM, BACKLOG_MAX)
    contexts = Contexts()
    routes = {"/health": Health, "/execute": Execute, "/contexts": ContextList,
              "/contexts/([^/]+)": ContextRemoval, "/contexts/([^/]+)/restart": ContextRestart}
    application = tornado.web.Application([(path, it, {"contexts": contexts}) for path, it in routes.items()])
    application.listen(PORT, "127.0.0.1", max_body_size=BODY_MAX)
    await contexts.default("python").start()
    contexts.has_started = True
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
