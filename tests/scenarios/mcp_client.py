"""A minimal MCP client over standard input and output, which can also send invalid messages."""
import json
import queue
import subprocess
import threading

import harness

HANDSHAKE = {"protocolVersion": "2025-11-25", "capabilities": {},
             "clientInfo": {"name": "scenarios", "version": "1"}}


class ToolError(Exception):
    """A result with `isError`, or a JSON-RPC error."""


class Lines:
    """A process that reads and writes one JSON value per line."""

    def __init__(self, argv, env=None, cwd=None):
        self.log = harness.root / f"mcp-{id(self)}.log"
        with open(self.log, "w") as log:
            self.process = subprocess.Popen([str(word) for word in argv], env=env, cwd=cwd, stderr=log,
                                            stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.lines = queue.SimpleQueue()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        with self.process.stdout:
            for line in self.process.stdout:
                self.lines.put(line)
        self.lines.put(None)

    def write(self, line):
        self.process.stdin.write((line if isinstance(line, bytes) else json.dumps(line).encode()) + b"\n")
        self.process.stdin.flush()

    def receive(self):
        line = self.lines.get(timeout=harness.TIMEOUT)
        assert line is not None, f"the process ended with {self.process.wait()}: {self.log.read_text()}"
        return json.loads(line)

    def call(self, tool, /, **arguments):
        """Returns a tool's structured content, or else its whole result."""
        result = self.request("tools/call", {"name": tool, "arguments": arguments})
        if result.get("isError"):
            raise ToolError("\n".join(part.get("text", "") for part in result["content"]))
        return result.get("structuredContent", result)

    def close(self):
        """Closes the input, and returns the exit code."""
        self.process.stdin.close()
        return self.process.wait(harness.TIMEOUT)


class Stdio(Lines):
    """A session with a server."""

    def __init__(self, argv, env=None, cwd=None):
        super().__init__(argv, env, cwd)
        self.last_id = 0
        self.responses = {}
        self.notifications = []

        self.info = self.request("initialize", HANDSHAKE)
        self.notify("notifications/initialized")

    def notify(self, method, params=None):
        self.write({"jsonrpc": "2.0", "method": method, "params": params or {}})

    def send(self, method, params=None):
        """Sends a request, and returns its id."""
        self.last_id += 1
        self.write({"jsonrpc": "2.0", "id": self.last_id, "method": method, "params": params or {}})
        return self.last_id

    def response(self, request_id):
        while request_id not in self.responses:
            self.sort(self.receive())
        return self.responses.pop(request_id)

    def sort(self, message):
        if "method" in message:
            self.notifications.append(message["method"])
        else:
            self.responses[message.get("id")] = message

    def until_notified(self, method):
        while method not in self.notifications:
            self.sort(self.receive())
        self.notifications.remove(method)

    def request(self, method, params=None):
        response = self.response(self.send(method, params))
        if "error" in response:
            raise ToolError(response["error"]["message"])
        return response["result"]

    def start(self, tool, /, **arguments):
        """Calls a tool without waiting for it, and returns the request's id."""
        return self.send("tools/call", {"name": tool, "arguments": arguments})

    def cancel(self, request_id):
        self.notify("notifications/cancelled", {"requestId": request_id})
