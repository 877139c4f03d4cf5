"""The official MCP SDKs and the conformance suite against `tow mcp serve`.

`tests/setup/mcp-clients.sh` installs them, before the network is cut.
"""
import json
import os
from pathlib import Path

import harness
import test_mcp
from clusters import embedded
from harness import HERE, long_only, run, wait_for
from mcp_client import Lines
from test_mcp import command, names

TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-mcp-clients")
NODE = harness.NODE
# The other scenarios need the suite's own example tools, prompts and resources, or capabilities that
# the server does not declare.
SCENARIOS = ["server-initialize", "ping", "tools-list", "resources-list", "server-sse-multiple-streams",
             "dns-rebinding-protection"]


class Sdk(Lines):
    """A program that makes each request with an SDK, which validates results against their schemas."""

    def request(self, method, params):
        self.write({"method": method, "params": params})
        return self.receive()["result"]


@long_only
class Clients(test_mcp.Case):
    def check(self, program, protocol):
        for transport, isolation in [("stdio", "vm"), ("http", "process")]:
            with self.subTest(transport):
                target = {"argv": [str(word) for word in command(isolation=isolation)], "env": embedded().env}
                if transport == "http":
                    target = dict(zip(["url", "token"], self.listen(), strict=True))
                client = Sdk(program, embedded().env, self.folder)
                self.addCleanup(client.close)
                client.write(target)
                self.assertEqual(client.receive(), protocol)
                changed = self.use_every_tool(client, isolation)
                self.refused("created or was given", client, "sandbox_stop", sandbox="another")
                client.call("sandbox_stop", sandbox=changed, remove=True)
                self.assertEqual(client.close(), 0)
                if transport == "http":
                    self.http.terminate()
                wait_for("the removal of all sandboxes", lambda: not names())

    def test_python(self):
        self.check([TOOLS / "venv/bin/python", HERE / "mcp_sdk.py"], "2026-07-28")

    def test_typescript(self):
        self.check([NODE, HERE / "mcp_sdk.cjs", TOOLS, "2"], "2026-07-28")

    def test_typescript_with_sessions(self):
        self.check([NODE, HERE / "mcp_sdk.cjs", TOOLS, "1"], "2025-11-25")

    def test_conformance(self):
        url, token = self.listen()
        # The suite cannot send a token.
        proxy = Lines([NODE, HERE / "mcp_proxy.cjs"], cwd=self.folder)
        self.addCleanup(proxy.close)
        proxy.write({"url": url, "token": token})
        url = proxy.receive()
        for scenario in SCENARIOS:
            with self.subTest(scenario):
                results = harness.root / f"conformance-{scenario}"
                run(NODE, TOOLS / "node_modules/.bin/conformance", "server", "--url", url, "--scenario", scenario,
                    "--output-dir", results)
                checks = json.loads(next(results.rglob("checks.json")).read_text())
                self.assertEqual({check["status"] for check in checks} - {"INFO"}, {"SUCCESS"}, checks)
