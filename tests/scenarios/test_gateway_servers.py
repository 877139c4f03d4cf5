"""The official Python SDK calls the MCP reference servers and PostgreSQL through the gateway.

`tests/setup/mcp-servers.sh` and `mcp-clients.sh` install them, before the network is cut.
"""
import base64
import io
import json
import os
import re
import tarfile
from pathlib import Path

import harness
import images
import test_gateway
import test_mcp_clients
from clusters import Sandbox, fleet
from harness import HERE, PYTHON, long_only, run, wait_for
from mcp_client import Lines, Stdio
from network import INSIDE, network, unique
from test_gateway import servers, user

SERVERS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-mcp-servers")
# The image in which the gateway runs `npx` and reaches remote servers.
NODE_IMAGE = "node:26.15.1-trixie"
REGISTRY = "https://npm.forge.example"
LIBRARY = Path(os.__file__).parent
CATALOG = f"""
[servers.git]
description = "Reads and changes Git repositories"
image = "reference-python:1"
command = ["sh", "-c", "git init -q /repository && exec {PYTHON} -m mcp_server_git"]
env = {{ PYTHONPATH = "{SERVERS}/python" }}

[servers.filesystem]
description = "Reads and writes files"
image = "reference-node:1"
command = ["{SERVERS}/node_modules/@modelcontextprotocol/server-filesystem/dist/index.js", "/tmp"]

[servers.everything]
description = "Exercises all features of the protocol"
image = "reference-node:1"
command = ["{SERVERS}/node_modules/@modelcontextprotocol/server-everything/dist/index.js"]
"""
EVERYTHING = SERVERS / "node_modules/@modelcontextprotocol/server-everything/dist/index.js"
CALLS = [
    ("echo", {"message": 'a "text" with \0, \u2028 and 🦀'}), ("echo", {}), ("get-sum", {"a": 0.1, "b": 2}),
    ("get-tiny-image", {}), ("get-resource-links", {"count": 10}), ("get-structured-content", {"location": "Chicago"}),
    *[("get-annotated-message", {"messageType": kind, "includeImage": True}) for kind in ["error", "success", "debug"]],
    *[("get-resource-reference", {"resourceType": kind, "resourceId": 3}) for kind in ["Text", "Blob"]],
    *[("gzip-file-as-resource", {"name": kind, "data": "data:text/plain,hello", "outputType": kind})
      for kind in ["resourceLink", "resource"]],
]
PROMPTS = [
    ("simple-prompt", {}), ("args-prompt", {"city": "Oslo"}), ("args-prompt", {}), ("absent", {}),
    ("completable-prompt", {"department": "Sales", "name": "David"}),
    ("resource-prompt", {"resourceType": "Blob", "resourceId": "2"}),
]


def timeless(response):
    """Returns a response without its id and the times of day, which some texts and blobs state."""
    decode = lambda it: it | {"blob": base64.b64decode(it["blob"]).decode("latin-1")} if "blob" in it else it
    text = json.dumps(json.loads(json.dumps(response | {"id": None}), object_hook=decode))
    return json.loads(re.sub(r"\d+:\d\d:\d\d( |\\u202f)[AP]M", "TIME", text))


@long_only
class ReferenceServers(test_gateway.Case):
    @classmethod
    def setUpClass(cls):
        node = harness.NODE
        extensions = [*LIBRARY.glob("lib-dynload/*.so"), *SERVERS.glob("python/pydantic_core/*.so")]
        built = {
            "reference-python:1": images.build("python", [PYTHON, "/usr/bin/git", *extensions],
                                               [LIBRARY, SERVERS / "python"]),
            "reference-node:1": images.build("node", [node], [SERVERS / "node_modules"], config={"Entrypoint": [str(node)]}),
            "postgres:17": images.postgres(),
        }
        for name, layout in built.items():
            user().tow("image", "import", layout, name)
        cls.layouts = built
        (user().root / "reference.toml").write_text(CATALOG)
        cls.addClassCleanup(user().tow, "mcp", "catalog", "rm", "git", "filesystem", "everything")
        user().tow("mcp", "catalog", "import", user().root / "reference.toml")

    def gateway(self, *flags):
        python = test_mcp_clients.TOOLS / "venv/bin/python"
        client = test_mcp_clients.Sdk([python, HERE / "mcp_sdk.py"], user().env, user().root)
        self.addCleanup(wait_for, "the removal of the servers", lambda: not servers())
        self.addCleanup(client.close)
        client.write({"argv": [str(word) for word in user().command("mcp", "gateway", *flags)], "env": user().env})
        client.receive()
        return client

    def test_each_server_is_found_and_called_in_its_own_sandbox(self):
        gateway = self.gateway("--isolation=process")
        call = lambda server, tool, **arguments: gateway.call("exec", server=server, tool=tool, arguments=arguments)
        self.assertEqual(self.found(gateway, "write a file")[0], "filesystem")
        schema = gateway.call("describe", server="filesystem", tool="write_file")["tools"][0]["input_schema"]
        self.assertEqual(schema["required"], ["path", "content"])
        call("filesystem", "write_file", path="/tmp/note", content="kept")
        self.assertEqual(call("filesystem", "read_text_file", path="/tmp/note"), {"content": "kept"})
        self.assertIn("No commits yet", str(call("git", "git_status", repo_path="/repository")))
        self.assertIn("42", str(call("everything", "get-sum", a=40, b=2)))
        self.assertIn("image", [part["type"] for part in call("everything", "get-tiny-image")["content"]])
        has_note = {name.split("-")[1]: Sandbox(user(), name).sh("cat /tmp/note || true") for name in servers()}
        self.assertEqual(has_note, {"filesystem": "kept", "git": "", "everything": ""})

    def test_the_filesystem_and_git_servers_work_on_a_folder_from_a_remote_cluster(self):
        client = fleet().user(unique())
        folder = client.root / "work/repository"
        git = lambda *words: run("git", "-C", folder, *words).out
        run("git", "init", "--quiet", folder)
        git("config", "user.name", "Ann")
        git("config", "user.email", "ann@example.com")
        git("commit", "--allow-empty", "--message=First")

        filesystem = SERVERS / "node_modules/@modelcontextprotocol/server-filesystem/dist/index.js"
        for name, image, words in [
            ("filesystem", "reference-node:1", ["--", filesystem, "{{folder}}"]),
            ("git", "reference-python:1", [f"--env=PYTHONPATH={SERVERS}/python", "--", PYTHON, "-m", "mcp_server_git"]),
        ]:
            client.tow("image", "import", self.layouts[image], image)
            client.tow("mcp", "catalog", "add", name, "--image", image, f"--volume={folder}:/repository", *words)

        gateway = Stdio(client.command("mcp", "gateway", "--isolation=process"), client.env, client.root)
        self.addCleanup(gateway.close)
        call = lambda server, tool, **arguments: gateway.call("exec", server=server, tool=tool, arguments=arguments)
        call("filesystem", "write_file", path="/repository/note", content="written")
        call("git", "git_add", repo_path="/repository", files=["note"])
        call("git", "git_commit", repo_path="/repository", message="Second")
        self.assertEqual(git("log", "--format=%an %s").splitlines(), ["Ann Second", "Ann First"])
        self.assertEqual((git("show", "HEAD:note"), git("status", "--porcelain")), ("written", ""))

        for name in ["filesystem", "git"]:
            client.tow("mcp", "catalog", "set", name, f"folder={folder}:ro")
        self.assertIn("Second", str(call("git", "git_log", repo_path="/repository")))
        with self.fails("read-only"):
            call("filesystem", "write_file", path="/repository/note", content="again")

    def test_the_gateway_answers_as_a_direct_connection_does(self):
        direct, gateway = Stdio([harness.NODE, EVERYTHING], user().env), test_gateway.Case.gateway(self)
        self.addCleanup(direct.close)

        def same(method, params=None, **renamed):
            expected = direct.response(direct.send(method, params))
            answer = gateway.response(gateway.send(method, (params or {}) | renamed))
            self.assertEqual(timeless(answer), timeless(expected), (method, params))
            return expected.get("result")

        links = []
        for tool, arguments in CALLS:
            result = same("tools/call", {"name": tool, "arguments": arguments}, name="exec",
                          arguments={"server": "everything", "tool": tool, "arguments": arguments})
            links += [block["uri"] for block in result["content"] if block["type"] == "resource_link"]
        self.assertEqual(len(links), 11)
        for uri in links:
            self.assertTrue(same("resources/read", {"uri": uri}))
        for resource in same("resources/list")["resources"]:
            self.assertTrue(same("resources/read", {"uri": resource["uri"]}))
        for template in same("resources/templates/list")["resourceTemplates"]:
            for value in ["77", "no-number"]:
                same("resources/read", {"uri": re.sub("{.*}", value, template["uriTemplate"])})
        prompts = [it | {"name": f"everything/{it['name']}"} for it in direct.request("prompts/list")["prompts"]]
        self.assertEqual(gateway.request("prompts/list")["prompts"], prompts)
        for name, arguments in PROMPTS:
            same("prompts/get", {"name": name, "arguments": arguments}, name=f"everything/{name}")

    def test_an_sdk_accepts_resources_and_prompts(self):
        gateway = self.gateway("--isolation=process")
        described = gateway.call("describe", server="everything")
        for method, key, field, expected in [
            ("resources/list", "resources", "uri", described["resources"]),
            ("resources/templates/list", "resourceTemplates", "uriTemplate", described["resource_templates"]),
            ("prompts/list", "prompts", "name", described["prompts"]),
        ]:
            self.assertEqual([it[field] for it in gateway.request(method, {})[key]], expected)
        self.assertTrue(gateway.request("resources/read", {"uri": described["resources"][0]})["contents"][0]["text"])
        prompt = gateway.request("prompts/get", {"name": "everything/args-prompt", "arguments": {"city": "Oslo"}})
        self.assertIn("Oslo", prompt["messages"][0]["content"]["text"])

    def test_a_subscriber_learns_of_a_started_server(self):
        gateway = Lines(user().command("mcp", "gateway", "--isolation=process"), user().env, user().root)
        self.addCleanup(wait_for, "the removal of the servers", lambda: not servers())
        self.addCleanup(gateway.close)
        meta = {"io.modelcontextprotocol/protocolVersion": "2026-07-28", "io.modelcontextprotocol/clientCapabilities": {}}
        send = lambda method, **params: gateway.write(
            {"jsonrpc": "2.0", "id": method, "method": method, "params": params | {"_meta": meta}})
        send("subscriptions/listen", notifications={"promptsListChanged": True})
        self.assertEqual(gateway.receive().get("method"), "notifications/subscriptions/acknowledged")
        send("prompts/get", name="everything/simple-prompt")
        received = {gateway.receive().get("method", "the answer") for _ in range(2)}
        self.assertEqual(received, {"notifications/prompts/list_changed", "the answer"})

    def test_a_server_runs_in_a_microvm_by_default(self):
        self.assertEqual(self.text(self.gateway(), "tiny", "where").split()[:1], servers())
        self.assertIn("vm", Sandbox(user(), servers()[0]).inspect()["isolation"])

    def test_only_the_caller_reaches_its_database(self):
        owner, third = self.sandbox(image="postgres:17"), self.sandbox(image="postgres:17")
        gateway = self.gateway("--sandbox", owner.name)
        self.assertEqual(self.found(gateway, "sql database")[0], "postgres")
        url = gateway.call("exec", server="postgres", tool="start")["url"]
        query = ["psql", url, "-Atc", "select 6 * 7"]
        self.assertEqual(owner.exec(*query).out, "42")
        self.assertRegex(third.exec(*query, check=False).err, "could not translate host name|refused|closed")
        self.assertEqual(gateway.call("exec", server="postgres", tool="start")["url"], url)
        self.assertTrue(gateway.call("release", server="postgres")["released"])
        self.assertNotEqual(owner.exec(*query, check=False).returncode, 0)


def publish(name, script):
    """Puts a package with one program into the test network's npm registry."""
    manifest = {"name": name, "version": "1.0.0", "bin": {name: "server"}}
    (folder := network().folder / "packages").mkdir(exist_ok=True)
    with tarfile.open(folder / f"{name}.tgz", "w:gz") as archive:
        for path, content in {"package.json": json.dumps(manifest).encode(), "server": script}.items():
            entry = tarfile.TarInfo(f"package/{path}")
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))

    version = manifest | {"dist": {"tarball": f"{REGISTRY}/{name}.tgz"}}
    (folder / name).write_text(json.dumps({"name": name, "dist-tags": {"latest": "1.0.0"}, "versions": {"1.0.0": version}}))


@long_only
class WithoutAnImage(test_gateway.Case):
    @classmethod
    def setUpClass(cls):
        user().tow("image", "import", images.node("node-lts", network().ca, with_npx=True), NODE_IMAGE)

    def load(self, name, server):
        (path := user().root / f"{name}.json").write_text(json.dumps({"mcpServers": {name: server}}))
        user().tow("mcp", "catalog", "import", path)
        self.addCleanup(user().tow, "mcp", "catalog", "rm", name)

    def test_a_server_is_installed_from_a_private_npm_registry(self):
        publish("tiny-mcp", (HERE / "tiny_server.sh").read_bytes())
        variables = {"npm_config_registry": REGISTRY, f"npm_config_{REGISTRY.removeprefix('https:')}/:_authToken": network().token}
        self.load("packaged", {"command": "npx", "args": ["-y", "tiny-mcp"], "env": variables})
        gateway = self.gateway()
        self.assertEqual(self.text(gateway, "packaged", "echo", "installed"), "installed")
        self.assertEqual(self.text(gateway, "packaged", "run", f"env | grep -c {network().token}"), "0")

    def test_a_remote_server_gets_its_token_from_the_node(self):
        node = harness.NODE
        network().serve("everything", "env", "PORT=3001", node, EVERYTHING, "streamableHttp")
        network().serve("front", node, HERE / "mcp_front.cjs", INSIDE, "8443", "3001")
        wait_for("the remote server", lambda: run(*network().far, "ss", "-Hltn", "( sport = 3001 or sport = 8443 )").out.count("LISTEN") == 2)

        url = "https://mcp.forge.example:8443/mcp"
        self.load("hosted", {"type": "http", "url": url, "headers": {"Authorization": f"Bearer {network().token}"}})
        gateway = self.gateway()
        add = lambda server: gateway.call("exec", server=server, tool="get-sum", arguments={"a": 40, "b": 2})
        self.assertIn("42", str(add("hosted")))
        self.assertIn("hosted/simple-prompt", gateway.call("describe", server="hosted")["prompts"])

        # A request that the server refuses fails at once.
        user().tow("secret", "set", "HOSTED_TOKEN", input="a-token-that-has-expired")
        with self.fails("request to the remote server failed: Auth required"):
            wait_for("the new value on the node", lambda: not add("hosted"))
        user().tow("secret", "set", "HOSTED_TOKEN", input=network().token)

        for address, error in [(url, "asks for a sign-in"), ("https://untrusted.forge.example/mcp", "could not be reached: .*certificate")]:
            user().tow("mcp", "catalog", "add", "anonymous", "--replace", "--url", address)
            with self.fails(error):
                add("anonymous")
        user().tow("mcp", "catalog", "rm", "anonymous")

    def test_a_remote_server_speaks_sse(self):
        node = harness.NODE
        network().serve("everything-sse", "env", "PORT=3002", node, EVERYTHING, "sse")
        network().serve("front-sse", node, HERE / "mcp_front.cjs", INSIDE, "8444", "3002")
        wait_for("the remote server", lambda: run(*network().far, "ss", "-Hltn", "( sport = 3002 or sport = 8444 )").out.count("LISTEN") == 2)

        headers = {"Authorization": f"Bearer {network().token}"}
        self.load("older", {"type": "sse", "url": "https://mcp.forge.example:8444/sse", "headers": headers})
        gateway = self.gateway()
        for number in range(20):
            self.assertIn(str(number + 40), str(gateway.call("exec", server="older", tool="get-sum", arguments={"a": 40, "b": number})))
        self.assertIn("older/simple-prompt", gateway.call("describe", server="older")["prompts"])
