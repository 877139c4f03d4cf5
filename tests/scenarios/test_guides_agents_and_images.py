"""The guides about agents, MCP, policies and images work as written. guides.py has the rules."""
import json
import re
import shlex
from pathlib import Path

import harness
import images
import supply_chain
import test_guides
from guides import DOCS
from harness import HERE, PYTHON, long_only, run, wait_for
from network import INSIDE, network, unique
from projects import buildah
from supply_chain import Advisory
from test_guides import PROJECT, debian

# Stands in for a coding agent: it writes a file that is named after its task, and commits it.
COMMITTING_AGENT = """
version = 1
run = '''
task=${2%, and commit}
case $task in "Write the parser") file=parser.py ;; Test*) file=test_parser.py ;; *) file=manual.md ;; esac
echo "# $task" >$file && git add $file && git commit -qm "$task"
'''
"""
# Stands in for an agent on the user's machine. argv: its settings, and the calls to make. It prints the results.
MCP_CLIENT = """
import json, subprocess, sys
settings = json.loads("".join(line for line in open(sys.argv[1]) if not line.startswith("//")))
entry = next(it for name, it in settings["mcpServers"].items() if name.startswith("towline"))
argv = [entry["command"], *entry["args"], "--isolation=process"]
server = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

def send(**message):
    print(json.dumps({"jsonrpc": "2.0"} | message), file=server.stdin, flush=True)

def request(number, method, params):
    send(id=number, method=method, params=params)
    return next(it for it in map(json.loads, server.stdout) if it.get("id") == number)["result"]

request(0, "initialize", {"protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": {"name": "a", "version": "1"}})
send(method="notifications/initialized")
for number, (tool, arguments) in enumerate(json.loads(sys.argv[2]), 1):
    print(result := request(number, "tools/call", {"name": tool, "arguments": arguments}))
    assert not result.get("isError")
server.stdin.close()
sys.exit(server.wait())
"""


def block(page, start):
    """Returns the block of a guide that starts with this text."""
    return re.search(rf"^```\w*\n({re.escape(start)}.*?)\n```$", (DOCS / "guides" / page).read_text(), re.MULTILINE | re.DOTALL)[1]


def python(name, files=None, **config):
    """Returns an image with this machine's Python."""
    modules = Path("/usr/lib/python3.11")
    trees = [path for path in modules.iterdir() if not path.name.startswith(("config-", "test", "lib2to3", "pydoc"))]
    return images.build(name, [PYTHON], trees, files, config)


class Quick:
    """Uses process sandboxes where the isolation does not matter, because an emulated microVM starts slowly."""

    def start_with_processes(self, *commands):
        """Starts a cluster. These commands of `tow`, such as `image harden`, get process sandboxes."""
        machine = self.start("root")
        machine.prepare(f"{PROJECT} && TOWLINE_ISOLATION_PROCESS=1 tow up --detach")
        cases = "".join(f'"{it} "?*) set -- {it} --isolation process "${{@:{len(it.split()) + 1}}}";; ' for it in commands)
        machine.prepare(f'tow() {{ case "$*" in {cases}esac; command tow "$@"; }}')
        return machine

    def write(self, path, text):
        (self.machine.home / path).parent.mkdir(parents=True, exist_ok=True)
        (self.machine.home / path).write_text(text)

    def call_tools(self, settings, *calls):
        """Calls tools of the server that `tow mcp install` has added to these settings, and returns the results."""
        self.write(".client.py", MCP_CLIENT)
        status, output = self.machine.type(f"{PYTHON} ~/.client.py {settings} {shlex.quote(json.dumps(calls))}")
        self.assertEqual(status, 0, output)
        return output


@long_only
class Agents(Quick, test_guides.Guide):
    def test_run_agents_in_parallel(self):
        machine = self.start_with_processes("agent")
        for name in ["claude", "codex"]:
            self.write(f".config/towline/agents/{name}.toml", COMMITTING_AGENT)
        self.follow()
        self.assertEqual(machine.type("git ls-files")[1].split(), ["README.md", "manual.md", "parser.py", "test_parser.py"])

    def test_add_an_agent(self):
        """The agent comes from a server of its own, and edits the file only if the API accepts its key."""
        machine = self.start_with_processes("agent")
        (downloads := harness.root / unique()).mkdir()
        (downloads / "tool").write_text(
            '#!/bin/sh -e\ntest -e ~/.tool/settings.json\n'
            'curl -fsS -o /dev/null -H "Authorization: Bearer $TOOL_KEY" https://api.forge.example/private\n'
            'sed -i s/Helo/Hello/ README.md\n')
        keys = f"-cert {network().folder}/server.pem -key {network().folder}/key.pem"
        network().serve("downloads", "sh", "-c", f"cd {downloads} && exec openssl s_server -WWW -accept {INSIDE}:8443 {keys}")
        wait_for("the downloads", lambda: ":8443" in run(*network().far, "ss", "-ltn").out)

        self.write(".tool/settings.json", "{}")
        machine.answers[": "] = network().token
        self.follow()

    def test_bring_your_mcp_servers(self):
        self.start_with_processes()
        server = images.build("notes-mcp", files={"/server": (HERE / "tiny_server.sh").read_text()}, config={"Cmd": ["/server"]})
        for name in ["issues-mcp:2", "notes-mcp:1"]:
            self.import_image(server, f"images.corp.example/{name}")
        self.write("notes/plan", "Release on Friday")

        def ask():
            results = self.call_tools(
                "~/.cursor/mcp.json",
                ("exec", {"server": "notes", "tool": "run", "arguments": {"text": "cat /notes/plan"}}),
                ("exec", {"server": "issues", "tool": "run", "arguments": {"text": "echo $API_TOKEN"}}))
            self.assertRegex(results, r"(?s)Release on Friday.*towline_secret_")

        remote = block("bring-your-mcp-servers.md", "tow mcp catalog add wiki")
        self.follow(instead={remote: remote.splitlines()[0], "Which of my notes mention the release?": ask})

    def test_give_an_agent_sandboxes(self):
        self.start_with_processes("create")
        self.follow(instead={"Create a sandbox named typo, and fix the typo in README.md there.": lambda: self.call_tools(
            "~/.claude.json",
            ("sandbox_create", {"name": "typo"}),
            ("sandbox_exec", {"sandbox": "typo", "command": "sed -i s/Helo/Hello/ README.md"}))})
        self.assertIn("work", self.call_tools("~/.claude.json", ("sandbox_list", {})))


@long_only
class Oversight(test_guides.Guide):
    """Only a microVM records every process and file."""

    def test_find_out_what_a_sandbox_did(self):
        self.start().prepare(f"{PROJECT} && tow up --detach")
        self.follow()

    def test_write_a_project_policy(self):
        self.start().prepare(f"{PROJECT} && tow up --detach && mkdir customer-data deploy")
        self.machine.prepare("echo 1 >customer-data/list.csv && echo 'echo releasing' >deploy/release.sh")
        self.follow()


@long_only
class Images(Quick, test_guides.Guide):
    def test_save_an_image(self):
        self.start_with_processes("run", "image rebase")
        self.import_image(debian(), "debian:12")
        newer = images.build("newer-debian", files=supply_chain.debian({"base-files": "12.5"}))
        self.follow(instead={"tow image pull debian:12": lambda: self.import_image(newer, "debian:12")})

    def test_fix_a_refused_save(self):
        machine = self.start_with_processes("run")
        self.import_image(debian(), "debian:12")
        script = (f"mkdir -p /root /srv/app/tests; echo //npm.corp.example/:_authToken={network().token} >/root/.npmrc; "
                  "cat >/srv/app/tests/server.key")
        machine.prepare(f"openssl genpkey -algorithm ed25519 | tow run --name app --image debian:12 -- sh -ec '{script}'")
        self.follow()

    def test_build_an_image(self):
        self.start_with_processes("run", "build")
        self.import_image(debian(), "debian:12")
        self.import_image(buildah(), "towline-builder")
        self.follow()

    def test_scan_an_image(self):
        machine = self.start()
        for name in ["syft", "grype"]:
            machine.give(supply_chain.tool(name), f".cache/towline/tools/bin/{name}")
        flask = {"/usr/lib/python3/dist-packages/flask-1.0.dist-info/METADATA": "Name: Flask\nVersion: 1.0\n"}
        self.import_image(images.build("flawed-app", files=supply_chain.debian({"libexample": "1.0"}) | flask), "app:1")
        machine.give(supply_chain.database([
            Advisory("TEST-2030-0001", "libexample", "1.1", aliases=("CVE-2099-0001",), fix_date="2020-01-31", exploited=True),
            Advisory("TEST-2030-0003", "flask", "2.0", severity="low", ecosystem="python"),
        ], age_days=0.13), "database.tar.gz")

        vex = block("scan-an-image.md", "{")
        self.follow(instead={"tow image db refresh": "tow image db import database.tar.gz",
                             vex: f"echo {shlex.quote(vex)} >app.vex.json"})

    def test_harden_an_image(self):
        self.start_with_processes("image harden")
        files = {"/app/index.html": "Hello\n", "/usr/bin/apt-get": "#!/bin/sh\n"}
        self.import_image(python("web", files, Cmd=["python3", "-m", "http.server"], WorkingDir="/app"), "web:1")
        self.follow()

    def test_migrate_a_dockerfile(self):
        """The base is a stand-in. test_migration.py moves real applications, with `RUN` steps, to the real bases."""
        self.start_with_processes("image harden", "image migrate", "build")
        self.import_image(python("python-slim"), "python:3.13-slim")
        self.import_image(buildah(), "towline-builder")
        self.follow(instead={"tow image build-base python": "tow image harden python:3.13-slim hardened-python --test 'python3 -V'"})
