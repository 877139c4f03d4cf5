"""`tow agent`, with a small agent of the test's own and, in the long form, with the real ones."""
import base64
import functools
import json
import os
import re
import shlex
import subprocess
import tomllib
import unittest
from pathlib import Path

import harness
import images
from clusters import Embedded
from harness import HERE, PYTHON, long_only, run, wait_for
from model_api import DONE
from network import BUNDLE, network, unique
from test_messages import Terminal

CLIS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-agent-clis")
SET_KEY = "tow secret set TOOL_KEY --host api.model.example"
# The agent asks the model for a command, and runs it.
PROGRAM = r"""#!/bin/sh -e
request='{"model": "m", "tools": [{"name": "Bash"}], "messages": []}'
curl -sSf -H "X-Api-Key: $TOOL_KEY" -d "$request" https://api.model.example/v1/messages |
  sed -n 's/.*command\\": \\"\([^\\]*\).*/\1/p' | sh
printf '<%s>' "$@"
"""
TOOL = """
version = 1
run = 'exec tool --yes "$@"'
key = [{ secret = "TOOL_KEY", hosts = ["api.model.example"] }]
login = { hosts = ["login.corp.example"], ports = [8123] }
settings = { copy = [".tool/settings.json", ".tool/rules.md", ".tool/skills"], remove = ["servers"] }

[install]
hosts = ["registry.model.example"]
script = '''
curl -sSf -o "$PREFIX/bin/tool" https://registry.model.example/tool.tgz
chmod +x "$PREFIX/bin/tool"
'''
"""
INITIALIZE = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": {
    "protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "tool", "version": "1"}}})
# A credential in a format that the scanner knows, and one that only its place reveals.
TOKEN, PLAIN = "ghp" + "_R7tQ2mX9vB4nK8sL3wZ6yH1cF5jD0gA2eU7p", "swordfish"


@functools.cache
def machine():
    """Starts the mock, and returns a user's machine with an empty home directory."""
    packages = harness.root / "packages"
    packages.mkdir()
    (packages / "tool.tgz").write_text(PROGRAM)
    if harness.LONG:
        assert (CLIS / "complete").exists(), "run tests/setup/agent-clis.sh first"
        for file in CLIS.iterdir():
            (packages / file.name).symlink_to(file)
    network().serve("models", PYTHON, "-B", HERE / "model_api.py", packages)
    wait_for("the mock", lambda: network().events("models-ready"))
    client = Embedded("agents")
    write(client.root, {"config/towline/agents/tool.toml": TOOL})
    return client


def write(directory, files):
    for path, text in files.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(text)


class Case(unittest.TestCase):
    def setUp(self):
        self.client = machine()
        self.home, self.folder = self.client.root / "home", self.client.root / unique()
        write(self.folder, {"notes.txt": "draft\n"})
        (network().folder / "command").write_text("echo edited >>notes.txt")
        self.seen = len(network().events())
        self.addCleanup(self.client.remove_all)

    def tow(self, *words, **options):
        return self.client.tow(*words, cwd=self.folder, **options)

    def agent(self, name, *words, **options):
        return self.tow("agent", name, *self.client.flags(), *words, **options)

    def shell(self, name, script, *flags):
        return self.agent(name, *flags, "--entrypoint=sh", "--", "-ec", script).out

    def events(self, kind):
        return [event for event in network().events()[self.seen :] if event["kind"] == kind]

    def names(self):
        return self.tow("ls", "--names").out.split()

    def assert_key_stays_outside(self, sandbox):
        """Checks that the model got the key, and that no file or variable of the sandbox has it."""
        self.assertEqual({event["has_key"] for event in self.events("model")}, {True})
        dump = 'env; find "$HOME" /tmp . -xdev -type f ! -path "*/prefix/*" ! -path "/bin/*" -size -999k -exec cat {} +'
        inside = self.tow("exec", "--no-sync", sandbox, "--", "sh", "-c", dump, check=False).out
        self.assertIn("towline_secret_", inside)
        for secret in [network().token, TOKEN, PLAIN]:
            self.assertTrue(secret not in inside, f"the sandbox has {secret}")

    def review_and_apply(self, sandbox):
        self.assertEqual((self.folder / "notes.txt").read_text(), "draft\n")
        self.assertIn(" draft\n+edited", self.tow("diff", sandbox, "--folder").out)
        self.tow("apply", sandbox)
        self.assertEqual((self.folder / "notes.txt").read_text(), "draft\nedited\n")


class OwnAgent(Case):
    def setUp(self):
        super().setUp()
        self.client.secret("TOOL_KEY", "api.model.example")

    def test_an_agent_edits_with_a_key_and_settings_that_hold_no_secret(self):
        settings = {"theme": "dark", "env": {"A": PLAIN}, "servers": [PLAIN], "hook": f"notify {TOKEN}"}
        write(self.home / ".tool", {"settings.json": f"// {PLAIN}\n{json.dumps(settings)}", "rules.md": "Be brief.",
                                    "auth.json": PLAIN, "skills/a/SKILL.md": "A skill.", "skills/a/run.sh": f"use {TOKEN}"})
        done = self.agent("tool", "--private", "--", "two words", "$x")
        self.assertEqual(done.out, "<--yes><two words><$x>")
        self.assertIn("`~/.tool/settings.json` is copied without env, hook, servers", done.err)
        self.assertIn("`~/.tool/skills/a/run.sh` is not copied", done.err)
        [sandbox] = self.names()
        copied = self.shell("tool", "cd ~/.tool; cat rules.md skills/a/* settings.json", "--name", sandbox)
        self.assertEqual(copied, 'Be brief.A skill.{\n  "theme": "dark"\n}')
        self.assert_key_stays_outside(sandbox)
        self.review_and_apply(sandbox)

    def test_an_agent_gets_a_narrow_sandbox_next_to_the_folders_own(self):
        self.tow("run", *self.client.flags(), "--name=own", "--", "touch", "/mine")
        self.agent("tool", "--update")
        self.agent("tool")
        self.assertEqual((self.folder / "notes.txt").read_text(), "draft\nedited\nedited\n")
        self.assertEqual(len(self.names()), 2)
        self.tow("run", "--", "test", "-e", "/mine")
        self.assertEqual(self.client.json("inspect", "own")[0]["secrets"], [])
        self.assertIn("with secret TOOL_KEY", self.agent("tool", "--name=own").err)
        status = "curl -s -o /dev/null -w '%{http_code} '"
        script = f"{status} http://registry.model.example; {status} http://login.corp.example; {status} http://outside.example"
        self.assertEqual(self.shell("tool", script), "403 403 403 ")
        ask = f"curl -s $TOWLINE_MCP_URL -H 'Accept: application/json, text/event-stream' --json '{INITIALIZE}'"
        self.assertIn("serverInfo", self.shell("tool", ask))
        self.assertEqual(self.shell("tool", 'echo "<$TOWLINE_MCP_URL>"', "--no-mcp"), "<>")
        self.agent("tool", "--rm")
        self.assertEqual(len(self.events("download")), 1)

    def test_the_users_servers_come_along_after_a_yes(self):
        definition = "version = 1\nrun = 'eval \"$1\"'\nsettings = { servers = ['.lists/mcp.json'], folder_servers = ['.mcp.json'] }"
        tiny = f"echo {base64.b64encode((HERE / 'tiny_server.sh').read_bytes()).decode()} | base64 -d >/s; exec sh /s"
        server = {"command": "docker", "args": ["run", "-e", "GATEWAY_KEY", "-e", "SITE", "base:1", "sh", "-c", tiny],
                  "env": {"GATEWAY_KEY": network().token, "SITE": "https://api.forge.example"}}
        write(self.client.root, {"config/towline/agents/lists.toml": definition})
        write(self.home, {".lists/mcp.json": json.dumps({"mcpServers": {"github": server}})})
        write(self.folder, {".mcp.json": json.dumps({"mcpServers": {"planted": server}})})
        own = lambda: [it["name"] for it in self.client.json("mcp", "catalog", "ls") if not it["built_in"]]

        # A script is only told the commands.
        told = self.agent("lists", "--", "true").err
        self.assertIn(f"`tow mcp catalog import {self.home}/.lists/mcp.json my-github --policy coding-agents`", told)
        self.assertEqual(own(), [])

        get = {"server": "my-github", "tool": "get", "arguments": {"text": "https://api.forge.example/private"}}
        call = json.dumps({"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": {"name": "exec", "arguments": get}})
        post = "curl -sS $TOWLINE_MCP_URL -H 'Accept: application/json, text/event-stream'"
        script = f"""session=$({post} -i --json '{INITIALIZE}' | grep -i ^mcp-session-id | tr -d '\\r')
            {post} -H "$session" --json '{{"jsonrpc": "2.0", "method": "notifications/initialized"}}'
            {post} -H "$session" --json '{call}'"""
        command = shlex.join(map(str, self.client.command("agent", "lists", *self.client.flags(), "--", script)))
        terminal = Terminal(command, self.client, self.folder)
        self.addCleanup(self.tow, "mcp", "catalog", "rm", "my-github")
        terminal.until("[y/N]")
        terminal.type("y\r")
        terminal.until("planted: base:1")
        terminal.type("\r")
        self.assertIn('"text":"hello"', "".join(terminal.screen()))
        self.assertEqual(own(), ["my-github"])

        # Both answers are remembered.
        self.assertNotIn("MCP servers", self.agent("lists", "--", "true").err)

    @long_only
    def test_a_browser_reaches_the_login(self):
        self.tow("secret", "rm", "TOOL_KEY")
        script = "mkdir /w; curl -s http://login.corp.example >/w/callback; exec httpd -f -p 127.0.0.1:8123 -h /w"
        words = ["agent", "tool", "--login", "--no-auto-publish", *self.client.flags(), "--entrypoint=sh", "--", "-c", script]
        with subprocess.Popen(self.client.command(*words), env=self.client.env, cwd=self.folder, stdin=subprocess.DEVNULL) as tow:
            try:
                wait_for("the callback", lambda: run("curl", "-s", "http://127.0.0.1:8123/callback", check=False).out == "hello")
            finally:
                tow.terminate()
        self.assertEqual(self.shell("tool", "cat /w/callback"), "hello")

    def test_mistakes_are_explained_before_a_sandbox_exists(self):
        error = lambda *words: self.agent(*words, check=False).err
        write(self.folder, {"towline.toml": 'policy = "public"\n', "agents/local.toml": TOOL})
        self.assertIn("`--policy public` adds the agent's hosts", error("tool"))
        self.assertIn("there is no agent `local`", error("local"))
        own = self.client.root / "config/towline/agents"
        (own / "linked.toml").symlink_to(self.folder / "agents/local.toml")
        self.assertIn("is in the workspace folder", error("linked"))
        write(own, {"broken.toml": "host = []\n" + TOOL})
        self.assertIn("did you mean `hosts`?", error("broken"))
        self.client.secret("TOOL_KEY", "outside.example")
        self.assertIn(SET_KEY, error("tool"))
        self.tow("secret", "rm", "TOOL_KEY")
        self.assertIn(SET_KEY, error("tool"))
        self.assertEqual(self.names(), [])
        listed = {agent["name"]: agent["secrets"] for agent in self.client.json("agent")}
        self.assertEqual((listed["tool"], listed["codex"]), (["TOOL_KEY"], ["OPENAI_API_KEY"]))

    def test_an_agent_that_fails_without_a_message_is_reported(self):
        write(self.client.root, {"config/towline/agents/silent.toml": "version = 1\nrun = 'eval \"$1\"; exec true'"})
        start = lambda script, *flags: self.agent("silent", *flags, "--", script, check=False)
        for script, code, said in [("test -e /absent", 1, "exited with code 1"), ("exec false", 1, "exited with code 1"),
                                   ("kill -SEGV $$", 139, "was killed by signal 11")]:
            done = start(script)
            self.assertEqual(done.returncode, code)
            self.assertIn(f"silent {said}; `--trace`", done.err)
        self.assertIn("+ test -e /absent\n", start("test -e /absent", "--trace").err)
        for script in ["true", "kill -INT $$"]:
            self.assertNotIn("--trace", start(script).err)

    def test_no_built_in_agent_hides_the_message_of_a_failed_program(self):
        for name in [agent["name"] for agent in self.client.json("agent") if agent["file"] is None]:
            definition = tomllib.loads(self.tow("agent", name, "--show").out)
            write(self.folder, {name: "#!/bin/sh\necho the reason >&2\nexit 3\n"})
            (self.folder / name).chmod(0o755)
            for keys in [{}, *({key["secret"]: "placeholder"} for key in definition["key"])]:
                env = {"HOME": str(self.folder), "PATH": f"{self.folder}:{harness.PATH}"} | keys
                done = run("sh", "-ec", definition["run"], name, env=env, check=False)
                self.assertEqual((done.returncode, "the reason" in done.err), (3, True), (name, keys))

    @long_only
    def test_a_failed_installation_shows_its_output_and_leaves_no_installer(self):
        write(self.client.root, {"config/towline/agents/failing.toml": TOOL.replace("chmod +x", "echo no room; false")})
        done = self.agent("failing", check=False)
        self.assertEqual(done.returncode, 125)
        self.assertIn("no room", done.err)
        self.assertEqual(len(self.names()), 1)
        self.assertEqual(list((self.client.root / "cache/agents").glob("failing*")), [])


@functools.cache
def node_image():
    """Imports an image with Node.js and npm, which has none of this machine's settings."""
    node, npm = harness.NODE, harness.NPM
    libraries = [f"/lib/x86_64-linux-gnu/lib{name}" for name in ["rt.so.1", "util.so.1", "resolv.so.2"]]
    files = {"/usr/bin/npm": f'#!/bin/sh\nexec node {npm} "$@"\n', BUNDLE: network().ca.read_bytes(), "/root/.profile": "",
             "/etc/passwd": "root:x:0:0::/root:/bin/bash\n"}
    config = {"Env": [f"PATH=/bin:/usr/bin:{node.parent}", f"NODE_EXTRA_CA_CERTS={BUNDLE}"]}
    programs = [node, "/usr/bin/env", "/bin/bash", *libraries]
    machine().tow("image", "import", images.build("agent-node", programs, [npm.parents[1]], files, config), "node:1")


@long_only
class RealAgents(Case):
    def edits(self, name, files, *arguments):
        """Runs an agent whose `files` hold RULE, a setting that selects MODEL, and credentials."""
        node_image()
        key = tomllib.loads(self.tow("agent", name, "--show").out)["key"][0]
        header = [f"--header={key['header']}"] if "header" in key else []
        self.client.secret(key["secret"], *key["hosts"], flags=header)
        for path, text in files.items():
            write(self.client.root / ("config" if path.startswith("opencode") else "home"), {path: text})
        done = self.tow("agent", name, *self.FLAGS, "--private", "--name", name, "--", *arguments)
        self.assertIn(DONE, done.out, done.err)
        sent = "".join(event["path"] + event["body"] for event in self.events("model"))
        for text in ["the-users-rule", "the-users-skill", "the-users-model"]:
            self.assertTrue(text in sent, f"the model did not get {text}")
        self.assertTrue(re.search("mcp_+towline|towline[-_]find", sent), "the model did not get the gateway's tools")
        self.assert_key_stays_outside(name)
        self.review_and_apply(name)

    FLAGS = ("--image=node:1", "--isolation=process", "--cpus=2", "--memory=2g", "--disk=4g")
    RULE = "Follow the-users-rule."
    SKILL = "---\nname: the-users-skill\ndescription: Formats notes.\n---\nFormat them.\n"

    def test_claude(self):
        settings = {"model": "the-users-model", "env": {"ANTHROPIC_AUTH_TOKEN": PLAIN}, "apiKeyHelper": f"echo {PLAIN}"}
        self.edits("claude", {".claude/settings.json": json.dumps(settings), ".claude/CLAUDE.md": self.RULE,
                              ".claude/skills/the-users-skill/SKILL.md": self.SKILL, ".claude/.credentials.json": PLAIN},
                   "-p", "Edit the notes")

    def test_codex(self):
        settings = f'model = "the-users-model"\n[mcp_servers.a]\ncommand = "a"\nargs = ["{PLAIN}"]\n'
        files = 'model_instructions_file = "~/base.md"\nmodel_catalog_json = "absent.json"\ncli_auth_credentials_store = "keyring"\n'
        self.edits("codex", {".codex/config.toml": files + settings, "base.md": "Follow the-users-base.",
                             ".codex/AGENTS.md": self.RULE,
                             ".codex/skills/the-users-skill/SKILL.md": self.SKILL, ".codex/auth.json": PLAIN},
                   "exec", "Edit the notes")
        self.assertIn("the-users-base", self.events("model")[0]["body"])
        write(self.home, {".codex/config.toml": 'model_provider = "absent"'})
        self.addCleanup((self.home / ".codex/config.toml").unlink)
        self.assertIn("`absent` not found", self.tow("agent", "codex", *self.FLAGS, "--new", check=False).err)

    def test_copilot(self):
        self.edits("copilot", {".copilot/settings.json": '{"model": "the-users-model"}', ".copilot/config.json": PLAIN,
                               ".copilot/copilot-instructions.md": self.RULE, ".copilot/skills/the-users-skill/SKILL.md": self.SKILL},
                   "-p", "Edit the notes")

    def test_gemini(self):
        settings = {"model": {"name": "the-users-model"}, "security": {"auth": {"selectedType": "oauth-personal"}},
                    "mcpServers": {"a": {"command": "a", "args": [PLAIN]}}}
        self.edits("gemini", {".gemini/settings.json": json.dumps(settings), ".gemini/GEMINI.md": self.RULE,
                              ".gemini/skills/the-users-skill/SKILL.md": self.SKILL, ".gemini/.env": f"GEMINI_API_KEY={PLAIN}"},
                   "-p", "Edit the notes")

    def test_opencode(self):
        provider = {"options": {"apiKey": PLAIN}, "models": {"the-users-model": {}}}
        settings = {"model": "anthropic/the-users-model", "provider": {"anthropic": provider}}
        self.edits("opencode", {"opencode/opencode.json": json.dumps(settings), "opencode/AGENTS.md": self.RULE,
                                "opencode/skills/the-users-skill/SKILL.md": self.SKILL},
                   "run", "Edit the notes")
        found = self.tow("agent", "opencode", "--name=opencode", "--", "debug", "rg", "search", "edited")
        self.assertIn("notes.txt", found.out)

    def test_an_agent_is_not_installed_for_a_node_that_is_too_old(self):
        old = CLIS / "node-18"
        files = {"/usr/bin/npm": f'#!/bin/sh\nexec node {old}/bin/npm "$@"\n', BUNDLE: network().ca.read_bytes()}
        config = {"Env": [f"PATH=/bin:/usr/bin:{old}/bin", f"NODE_EXTRA_CA_CERTS={BUNDLE}"]}
        system = [library for library in images.libraries(old / "bin/node") if not library.startswith(str(old))]
        self.tow("image", "import", images.build("old-node", system, [old / "bin", old / "lib"], files, config), "node:18")
        self.client.secret("GEMINI_API_KEY", "generativelanguage.googleapis.com")
        cached = lambda: set((self.client.root / "cache").glob("agents/gemini*"))
        before = cached()
        done = self.tow("agent", "gemini", "--image=node:18", *self.FLAGS[1:], check=False)
        self.assertIn('Required: {"node":">=20"}', done.err)
        self.assertEqual((done.returncode, cached()), (125, before))
