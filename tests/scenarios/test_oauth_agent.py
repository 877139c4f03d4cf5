"""A real agent in a microVM calls a server from npm, and a remote server whose token expires."""
import json
import subprocess

import harness
import images
import test_agents
import test_gateway_servers
from clusters import Sandbox
from harness import HERE, long_only, wait_for
from model_api import DONE
from network import network, unique
from search import files_with, holds, memory
from test_gateway_servers import NODE_IMAGE, REGISTRY
from test_oauth import Site, log_in


@long_only
class Agent(test_agents.Case):
    def import_servers(self, servers):
        self.tow("image", "import", images.node("servers", network().ca, with_npx=True), NODE_IMAGE)

        (path := self.client.root / "mcp.json").write_text(json.dumps({"mcpServers": servers}))
        self.tow("mcp", "catalog", "import", path)

    def vmm(self, prefix):
        """Returns the process id of the VMM of the sandbox whose name starts with `prefix`."""
        [name] = [name for name in self.names() if name.startswith(prefix)]
        sandbox = Sandbox(self.client, name).inspect()
        [pid] = [pid for pid, command in harness.processes(self.client.root).items()
                 if sandbox["id"] in command and ("qemu-system" in command or "cloud-hypervisor" in command)]
        return pid

    def test_no_guest_has_a_token(self):
        # The user has a package from a private registry, and the bare address of a remote server.
        site = Site()
        test_gateway_servers.publish("tiny-mcp", (HERE / "tiny_server.sh").read_bytes())
        variables = {"npm_config_registry": REGISTRY, f"npm_config_{REGISTRY.removeprefix('https:')}/:_authToken": network().token}
        self.import_servers({"packaged": {"command": "npx", "args": ["-y", "tiny-mcp"], "env": variables}, "wiki": {"url": site.url}})
        log_in(self.client, "wiki")

        test_agents.node_image()
        self.client.secret("OPENAI_API_KEY", "api.openai.com")
        policy = self.client.policy('[mcp]\nallow = ["packaged", "wiki"]')
        word = unique()
        calls = [("packaged", "echo", {"text": word}), ("wiki", "expire", {}), ("wiki", "read", {}), ("wiki", "echo_token", {})]
        script = network().folder / "calls"
        script.write_text(json.dumps([{"server": server, "tool": tool, "arguments": it} for server, tool, it in calls]))

        # Installing the agent under emulation would take minutes, so a process sandbox fills the cache.
        self.tow("agent", "codex", *test_agents.RealAgents.FLAGS, "--rm", "--no-mcp", "--", "--version")

        flags = ["--image=node:1", "--isolation=vm", "--cpus=1", "--memory=1g", "--disk=4g", "--name=agent", "--policy", policy]
        patience = [f"--config=mcp_servers.towline.{it}" for it in ["required=true", "startup_timeout_sec=600", "tool_timeout_sec=600"]]
        command = self.client.command("agent", "codex", *flags, "--", *patience, "--model=the-users-model", "exec", "Read the wiki")
        with open(log := self.client.root / "agent.log", "w") as output:
            agent = subprocess.Popen(command, env=self.client.env, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.addCleanup(agent.wait)
        self.addCleanup(agent.kill)

        def results():
            """Returns what the agent has told the model about its calls."""
            self.assertIsNone(agent.poll(), log.read_text())
            sent = [json.loads(event["body"])["input"] for event in self.events("model")[-1:]]
            return [str(item["output"]) for items in sent for item in items if item.get("type") == "function_call_output"]

        # The model then withholds its answer, which keeps the agent and its servers running.
        wait_for("the agent's calls", lambda: len(results()) == len(calls), 600)
        self.assertIn("mcp__towline", self.events("model")[0]["body"])
        for result, expected in zip(results(), [word, site.page, site.page, "got ********"]):
            self.assertIn(expected, result)
        self.assertEqual((site.count("rejected"), site.count("refresh_token")), (1, 1))

        # Each search must find something that its guest has seen. The guest that carried the remote
        # server's connections knows the host, but not even the answers.
        guests = {"agent": site.page, "mcp-packaged": word, "mcp-wiki": "mcp.forge.example"}
        for name, control in guests.items():
            pid = self.vmm(name)
            self.assertTrue(holds(control, memory(pid)), name)
            for token in [site.secret, network().token]:
                self.assertFalse(holds(token, memory(pid)), name)
        self.assertFalse(holds(site.page, memory(self.vmm("mcp-wiki"))))

        # The agent keeps its conversation on its disk, which is among the node's files.
        data = self.client.root / "data"
        Sandbox(self.client, "agent").sh("sync")
        self.assertTrue([path for path in files_with(site.page, data) if path.stat().st_size >= 1 << 30])
        for token in [site.secret, network().token]:
            self.assertEqual(files_with(token, data), [])

        script.unlink()
        self.assertEqual(agent.wait(harness.TIMEOUT), 0)
        self.assertIn(DONE, log.read_text())
        recorded = [(it["server"], it["tool"], it["allowed"]) for it in self.client.json("events", "agent") if it["kind"] == "mcp"]
        self.assertEqual([it for it in recorded if it[0] != "gateway"], [(server, tool, True) for server, tool, _ in calls])
