"""The MCP gateway and its catalog, with a tiny server."""
import base64
import functools
import json
import subprocess
import unittest

from clusters import Client, Sandbox, embedded, fleet
from harness import HERE, long_only, wait_for
from mcp_client import HANDSHAKE, Stdio, ToolError
from network import network, unique

TINY = ["--image=base:1", "--memory=128m", "--", "sh", "-c", (HERE / "tiny_server.sh").read_text()]
API = "https://api.forge.example"
DOCKER_CATALOG = """\ufeffversion: 3
name: example
registry:
  Search:
    type: server
    title: Web Search
    description: Searches the web.
    image: registry.example/search@sha256:0123
    allowHosts: [api.search.example:443]
    secrets: [{name: search.api_key, env: SEARCH_KEY, example: key}]
    env: [{name: PORT, value: 8080}, {name: REGION, value: "{{search.region}}"}]
    tools: [{name: lookUpNews}]
    metadata: {pulls: 5, category: web}
  open: {type: server, image: open}
  closed: {type: server, image: closed, disableNetwork: true}
  exec: {type: server, image: shadow}
  postgres: {type: server, image: shadow}
  hosted: {type: remote, remote: {url: "https://mcp.example", transport_type: sse}}
  files: {type: server, image: files, command: ["{{files.paths|into}}"], volumes: ["{{files.paths|volume|into}}"]}
"""


@functools.cache
def user():
    """Returns the user of the embedded cluster, with the tiny server under several names."""
    client = embedded()
    client.secret("GATEWAY_KEY", "api.forge.example")
    add = functools.partial(client.tow, "mcp", "catalog", "add")
    add("tiny", "--description=Repeats texts", "--env=MODE=plain", *TINY)
    add("forge", "--description=Reads repositories", "--allow=api.forge.example", "--secret=GATEWAY_KEY", *TINY)
    add("web", "--description=Reads any page", "--allow=*", *TINY)
    return client


def servers():
    return [name for name in embedded().tow("ls", "--names").out.split() if name.startswith("mcp-")]


class Case(unittest.TestCase):
    def gateway(self, *flags):
        client = user()
        gateway = Stdio(client.command("mcp", "gateway", "--isolation=process", *flags), client.env, client.root)
        self.addCleanup(wait_for, "the removal of the servers", lambda: not servers())
        self.addCleanup(gateway.close)
        return gateway

    def sandbox(self, *flags, **shape):
        box = user().create(*flags, **shape)
        self.addCleanup(box.remove)
        return box

    def text(self, gateway, server, tool, text="", **options):
        result = gateway.call("exec", server=server, tool=tool, arguments={"text": str(text)}, **options)
        return result["content"][0]["text"]

    def found(self, gateway, query=""):
        return [it["server"] for it in gateway.call("find", query=query, limit=20)["servers"]]

    def fails(self, pattern):
        return self.assertRaisesRegex(ToolError, pattern)


class Gateway(Case):
    def test_a_server_runs_in_its_own_sandbox_and_failures_are_bounded(self):
        gateway = self.gateway()
        self.assertEqual(self.found(gateway, "repeat a text"), ["tiny"])
        self.assertEqual(servers(), [])
        described = gateway.call("describe", server="tiny", tool="echo")
        self.assertEqual(described["tools"][0]["input_schema"], {"type": "object"})
        self.assertEqual(self.text(gateway, "tiny", "where").split(), [*servers(), "plain"])
        self.assertEqual(self.text(gateway, "tiny", "exec", "its own"), "its own")
        with self.fails("no tool `ECHO`"):
            self.text(gateway, "tiny", "ECHO")
        with self.fails("--sandbox"):
            self.text(gateway, "postgres", "start")

        capped = self.text(gateway, "tiny", "long", 100_000)
        self.assertLessEqual(len(capped), 16 << 10)
        self.assertRegex(capped, "(?s)^head.*towline://output/.*tail$")
        with self.fails("(?s)exited with code 3.*out of cheese"):
            self.text(gateway, "tiny", "crash")
        with self.fails("did not answer within 1 s"):
            self.text(gateway, "tiny", "hang", timeout_s=1)
        with self.fails("printed more than 16 MiB"):
            self.text(gateway, "tiny", "flood")
        self.assertEqual(self.text(gateway, "tiny", "echo", "again"), "again")
        self.assertTrue(gateway.call("release", server="tiny")["released"])
        wait_for("the removal of the server", lambda: not servers())

    def test_a_sandbox_gets_only_what_its_policy_grants(self):
        policy = user().policy('[mcp]\nallow = ["forge", "*"]\ndeny = ["*/delete_*", "time"]')
        box = self.sandbox("--policy", policy)
        gateway = self.gateway("--sandbox", box.name)
        self.assertEqual(self.found(gateway), ["fetch", "forge", "postgres", "redis", "tiny", "web"])
        self.assertNotIn("delete_all", json.dumps(gateway.call("describe", server="forge")))
        with self.fails("deny \\*/delete_\\*"):
            self.text(gateway, "forge", "delete_all")
        self.assertIn("towline_secret_", self.text(gateway, "forge", "where"))
        self.assertEqual(self.text(gateway, "forge", "get", f"{API}/private"), "hello")
        self.assertFalse(box.reaches(API))
        for server in ["forge", "web"]:
            with self.fails("blocked from reaching www.corp.example"):
                self.text(gateway, server, "get", "https://www.corp.example")

        calls = lambda: [it for it in user().json("events", box.name) if it["kind"] == "mcp"]
        wait_for("an event for each call", lambda: len(calls()) == 7)
        self.assertEqual([(it["server"], it["tool"], it["allowed"]) for it in calls()[1:4]],
                         [("gateway", "describe forge", True), ("forge", "delete_all", False), ("forge", "where", True)])
        self.assertIn("blocked: MCP call forge/delete_all", user().tow("events", box.name).out)

    def test_media_keeps_its_place_up_to_the_limit_of_an_answer(self):
        size = (4 << 20) - 1000
        result = self.gateway().call("exec", server="tiny", tool="picture", arguments={"text": str(size)})
        self.assertTrue(result["content"][0].pop("data") == "x" * size)
        self.assertEqual(result, {"content": [{"type": "image", "mimeType": "image/png"}, {"type": "text", "text": "between"},
                                              {"type": "audio", "mimeType": "audio/wav", "data": "AAAA", "_meta": {"a": 1}}]})

    def test_resources_and_prompts_reach_only_their_own_server(self):
        gateway = self.gateway()
        uris = lambda: [it["uri"] for it in gateway.request("resources/list")["resources"]]
        read = lambda uri: gateway.request("resources/read", {"uri": uri})["contents"][0]["text"]
        self.assertEqual((uris(), servers()), ([], []))
        with self.fails("no running server offers"):
            read("tiny://mode")
        self.assertEqual(gateway.request("prompts/get", {"name": "tiny/greet"})["messages"][0]["content"]["text"], "hello")
        gateway.until_notified("notifications/resources/list_changed")
        self.assertEqual((read("tiny://mode"), uris()), ("plain", ["tiny://mode"]))

        described = gateway.call("describe", server="web")
        self.assertEqual((described["resources"], described["prompts"]), (["towline://server/web/tiny://mode"], ["web/greet"]))
        self.assertEqual([read(uri) for uri in uris()], ["plain", "unset"])
        with self.fails("several servers offer this resource \\(tiny, web\\)"):
            read("tiny://mode")
        gateway.call("release", server="web")
        self.assertEqual(read("tiny://mode"), "plain")
        for name, error in [("greet", "SERVER/PROMPT"), ("absent/greet", "no server"), ("redis/greet", "does not support")]:
            with self.fails(error):
                gateway.request("prompts/get", {"name": name})

    def test_resources_and_prompts_need_the_rights_of_a_call(self):
        box = self.sandbox("--policy", user().policy('[mcp]\nallow = ["tiny/echo", "*"]\ndeny = ["web/prompts/*"]'))
        gateway = self.gateway("--sandbox", box.name)
        read = lambda server: gateway.request("resources/read", {"uri": f"towline://server/{server}/tiny://mode"})
        for request, error in [(lambda: read("tiny"), "no `.mcp.` rule allows it"), (lambda: read("forge"), "needs the secret"),
                               (lambda: gateway.request("prompts/get", {"name": "web/greet"}), "deny web/prompts")]:
            with self.fails(error):
                request()
        self.assertEqual(servers(), [])
        self.assertEqual(set(gateway.call("describe", server="tiny")), {"server", "kind", "tools"})
        self.assertEqual(read("web")["contents"][0]["text"], "unset")
        self.assertEqual(len(gateway.request("resources/list")["resources"]), 1)
        self.assertEqual(gateway.request("prompts/list")["prompts"], [])

        calls = lambda: [it for it in user().json("events", box.name) if it["kind"] == "mcp"]
        wait_for("an event for each request", lambda: len(calls()) == 5)
        self.assertEqual([(it["server"], it["tool"], it["allowed"]) for it in calls()],
                         [("tiny", "resources/read", False), ("forge", "resources/read", False), ("web", "prompts/get", False),
                          ("gateway", "describe tiny", True), ("web", "resources/read", True)])
        self.assertNotIn("tiny://", json.dumps(calls()))

    def test_a_command_reaches_the_gateway_at_the_fixed_address(self):
        call = {"name": "exec", "arguments": {"server": "tiny", "tool": "echo", "arguments": {"text": "inside"}}}
        messages = [{"id": 1, "method": "initialize", "params": HANDSHAKE}, {"method": "notifications/initialized"},
                    {"id": 2, "method": "tools/call", "params": call}]
        script = """for message; do
            curl -sS -m 150 -D /headers -H "$session" -H 'Content-Type: application/json' -d "$message" \
                -H 'Accept: application/json, text/event-stream' http://127.0.0.1:7411/mcp
            session=${session:-$(grep -i ^mcp-session-id /headers | tr -d '\\r')}
        done"""
        words = [json.dumps({"jsonrpc": "2.0", **message}) for message in messages]
        run = ["run", "--rm", "--no-sync", "--mcp", "--policy=none", *user().flags()]
        self.assertIn('"text":"inside"', user().tow(*run, "--", "sh", "-ec", script, "sh", *words).out)
        wait_for("the removal of the server", lambda: not servers())
        self.assertEqual(user().tow("run", "-d", "--mcp", "--", "true", check=False).returncode, 2)


class Imported(Case):
    def load(self, text, *names):
        """Imports a file, and removes these entries after the test."""
        (path := user().root / unique()).write_text(text)
        imported = user().tow("mcp", "catalog", "import", path)
        self.addCleanup(user().tow, "mcp", "catalog", "rm", *names)
        return imported

    def test_a_token_of_a_clients_file_works_without_entering_the_sandbox(self):
        server = {"command": "docker", "args": ["run", "-i", "--rm", "-e", "GATEWAY_KEY", "-e", "SITE", "base:1", *TINY[3:]],
                  "env": {"GATEWAY_KEY": network().token, "SITE": API}}
        # A client would replace the script's own `${...}`.
        server["args"][-1] = f"echo {base64.b64encode(TINY[-1].encode()).decode()} | base64 -d >/s; exec sh /s"
        text = "\ufeff// My servers\r\n" + json.dumps({"mcpServers": {"My Forge": server}})
        imported = self.load(text, "my-forge")
        self.assertIn("now the secret MY_FORGE_GATEWAY_KEY", imported.err)

        gateway = self.gateway()
        self.assertEqual(self.text(gateway, "my-forge", "get", f"{API}/private"), "hello")
        self.assertIn("towline_secret_", self.text(gateway, "my-forge", "where"))
        catalog = (user().root / "config/towline/mcp-catalog.toml").read_text()
        self.assertNotIn(network().token, catalog + imported.out + imported.err)

        (path := user().root / "again.json").write_text(text.replace(network().token, "another-token-of-some-length"))
        self.assertIn("uses the existing secret", user().tow("mcp", "catalog", "import", path).err)
        self.assertEqual(self.text(gateway, "my-forge", "get", f"{API}/private"), "hello")

    def test_configuration_is_asked_for_and_an_optional_secret_is_not(self):
        self.load(f"""[servers.tuned]
            image = "base:1"
            command = {json.dumps(TINY[3:])}
            optional_secrets = ["GATEWAY_KEY", "NEVER_SET"]
            env = {{ MODE = "{{{{mode}}}}", OTHER = "{{{{NEVER_SET}}}}" }}
            config.mode.required = true
        """, "tuned")
        gateway = self.gateway()
        with self.fails("tow mcp catalog set tuned mode=VALUE"):
            self.text(gateway, "tuned", "where")
        self.assertIn("it has `GATEWAY_KEY`, `NEVER_SET`, `mode`", user().tow("mcp", "catalog", "set", "tuned", "mood=a", check=False).err)

        user().tow("mcp", "catalog", "set", "tuned", "mode=a=b")
        self.assertRegex(self.text(gateway, "tuned", "run", "echo $MODE $GATEWAY_KEY $OTHER$NEVER_SET."), r"^a=b towline_secret_\w+ \.$")

        # A password that no placeholder can stand for is read from standard input.
        user().tow("mcp", "catalog", "set", "tuned", "NEVER_SET", input="a password\n")
        self.assertEqual(self.text(gateway, "tuned", "run", "echo $OTHER/$NEVER_SET"), "a password/a password")

    def test_a_directory_starts_with_the_images_files_and_outlives_the_sandbox(self):
        user().tow("mcp", "catalog", "add", "notes", f"--disk-mount={(disk := unique())}:/etc/ssl", *TINY)
        self.addCleanup(user().tow, "mcp", "catalog", "rm", "notes")
        gateway = self.gateway()
        self.assertEqual(self.text(gateway, "notes", "run", "ls /etc/ssl/certs; echo kept >/etc/ssl/note"), "ca-certificates.crt")
        gateway.call("release", server="notes")
        self.assertEqual(self.text(gateway, "notes", "run", "cat /etc/ssl/note"), "kept")
        gateway.call("release", server="notes")
        with self.fails(f"needs the disk {disk}"):
            self.text(self.gateway("--policy=public"), "notes", "echo")


class Folders(Case):
    def setUp(self):
        self.folder = user().root / "work" / unique()
        self.folder.mkdir()
        (self.folder / "note").write_text("first")
        self.addCleanup(self.catalog, "rm", "files")

    def catalog(self, *words, **options):
        return user().tow("mcp", "catalog", *words, **options)

    def run_in(self, gateway, script):
        return self.text(gateway, "files", "run", script)

    def test_a_granted_folder_syncs_around_each_call(self):
        self.assertIn("can read and change", self.catalog("add", "files", f"--volume={self.folder}:/data", *TINY).err)
        gateway = self.gateway()
        self.assertEqual(self.run_in(gateway, "cat /data/note; echo answer >/data/new"), "first")
        self.assertEqual((self.folder / "new").read_text(), "answer\n")

        (self.folder / "note").write_text("second")
        result = gateway.call("exec", server="files", tool="run", arguments={"text": "cat /data/note; echo >/data/.envrc"})
        self.assertRegex(str([part["text"] for part in result["content"]]), "second.*held: .envrc")
        self.assertFalse((self.folder / ".envrc").exists())

        self.catalog("set", "files", f"folder={self.folder}:ro")
        self.assertEqual(self.run_in(gateway, "rm /data/note || cat /data/note"), "second")
        self.catalog("set", "files", "folder=")
        with self.fails("tow mcp catalog set files folder=DIR"):
            self.run_in(gateway, "true")

    def test_only_the_user_grants_a_folder(self):
        granted = lambda: [it["granted"] for it in user().json("mcp", "catalog", "ls", "files")[0]["folders"]]
        file = user().root / unique()

        def load(image, *flags):
            server = {"command": "docker", "args": ["run", "-v", f"{self.folder}:/data", image]}
            file.write_text(json.dumps({"mcpServers": {"files": server}}))
            return self.catalog("import", file, *flags).err

        self.assertIn(f"`tow mcp catalog set files folder={self.folder}` grants it", load("base:1"))
        for path, error in [("~", "too broad"), (user().root / "config", "Towline's own"), (self.folder / "note", "is a file")]:
            self.assertIn(error, self.catalog("set", "files", f"folder={path}", check=False).err)
        self.assertEqual(granted(), [[]])

        self.catalog("set", "files", f"folder={self.folder}")
        load("base:1")
        self.assertEqual(granted(), [[{"path": str(self.folder), "read_only": False}]])
        with self.fails("needs a folder of the user"):
            self.run_in(self.gateway("--policy=public"), "true")

        # Another server of the same name does not inherit the folder.
        load("127.0.0.1:1/other:1", "--replace")
        self.assertEqual(granted(), [[]])

    @long_only
    def test_the_callers_file_rules_apply_to_the_folder(self):
        (self.folder / "customers").write_text("hidden")
        self.catalog("add", "files", f"--volume={self.folder}:/data", *TINY)
        policy = user().policy('[mcp]\nallow = ["files"]\n[files]\nhide = ["/customers"]\nread_only = ["note"]')
        self.assertEqual(self.run_in(self.gateway("--policy", policy), "ls /data; echo changed >/data/note"), "note")
        self.assertEqual((self.folder / "note").read_text(), "first")


@long_only
class Lifetimes(Case):
    def test_an_idle_server_is_removed_and_a_busy_one_renews_its_timeout(self):
        gateway = self.gateway("--idle=1s")
        with self.fails("did not answer within 9 s"):
            self.text(gateway, "tiny", "hang", timeout_s=9)
        self.text(gateway, "tiny", "echo")
        wait_for("the removal of the idle server", lambda: not servers())
        self.assertFalse(gateway.call("release", server="tiny")["released"])

    def test_the_cluster_removes_the_servers_of_a_killed_gateway(self):
        gateway = self.gateway("--idle=6s")
        self.text(gateway, "tiny", "echo")
        gateway.process.kill()
        self.assertEqual(len(servers()), 1)
        wait_for("the timeout", lambda: not servers())

    def test_a_changed_policy_stops_a_server(self):
        policy = user().policy('[mcp]\nallow = ["forge"]')
        gateway = self.gateway("--policy", policy)
        self.assertEqual(self.text(gateway, "forge", "get", f"{API}/private"), "hello")
        user().policy('[egress]\nallow = ["*"]', policy)
        wait_for("the removal of the server", lambda: not servers())
        self.assertNotIn("forge", self.found(gateway))
        with self.fails("needs the secret GATEWAY_KEY"):
            self.text(gateway, "forge", "where")
        self.assertEqual(self.text(gateway, "web", "get", "https://www.corp.example"), "hello")

    def test_a_changed_policy_stops_a_server_while_the_catalog_is_invalid(self):
        policy = user().policy('[mcp]\nallow = ["forge"]')
        gateway = self.gateway("--policy", policy)
        self.text(gateway, "forge", "echo")
        catalog = user().root / "config/towline/mcp-catalog.toml"
        self.addCleanup(catalog.write_text, catalog.read_text())
        catalog.write_text("[")
        user().policy('[egress]\nallow = ["*"]', policy)
        wait_for("the removal of the server", lambda: not servers())

    def test_a_ceiling_binds_the_user_and_every_server(self):
        ceiling = '[mcp]\ndeny = ["tiny"]\n[egress]\ndeny = ["api.forge.example"]'
        user().tow("policy", "ceiling", "set", "-", input=ceiling)
        self.addCleanup(user().tow, "policy", "ceiling", "rm")
        gateway, mark = self.gateway(), unique()
        with self.fails("cluster ceiling: deny tiny"):
            self.text(gateway, "tiny", "echo")
        with self.fails("blocked from reaching"):
            self.text(gateway, "forge", "get", f"{API}/{mark}")
        self.assertEqual(network().events("request", mark), [])

    def test_large_answers_cancellation_and_servers_that_do_not_start(self):
        gateway = self.gateway()
        with self.fails("larger than 4 MiB"):
            self.text(gateway, "tiny", "long", 5 << 20)
        with self.fails("printed more than 16 MiB"):
            self.text(gateway, "tiny", "flood_stderr")
        first = self.text(gateway, "tiny", "where")
        gateway.cancel(gateway.start("exec", server="tiny", tool="hang"))
        self.assertEqual(self.text(gateway, "tiny", "where"), first)
        for flags, error in [(["--", "no-such-program"], "no-such-program"), (["--", "true"], "exited with code 0"),
                             (["--secret=MISSING"], "MISSING")]:
            user().tow("mcp", "catalog", "add", "broken", "--replace", "--image=base:1", *flags)
            with self.fails(error):
                gateway.call("describe", server="broken")
        user().tow("mcp", "catalog", "rm", "broken")

    def test_a_second_command_takes_over_the_address(self):
        name = unique()
        box = Sandbox(user(), name)
        run = ["run", "--no-sync", "--mcp", "--name", name, *user().flags(), "--", "sh", "-c", "echo; read line"]
        is_served = lambda: not box.curl("http://127.0.0.1:7411/mcp").endswith("000")
        commands = []
        for _ in range(2):
            commands.append(subprocess.Popen(user().command(*run), env=user().env, cwd=user().root / "work",
                                             stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
            self.assertEqual(commands[-1].stdout.readline(), b"\n")
        self.addCleanup(box.remove)
        for command in commands:
            wait_for("the gateway", is_served)
            command.communicate(b"\n")
        wait_for("the end of the gateway", lambda: not is_served())


@long_only
class Fleet(Case):
    def test_a_server_has_only_its_own_projects_secrets(self):
        owner, stranger = fleet().user(unique()), fleet().user(unique())
        owner.secret("GATEWAY_KEY", "api.forge.example")
        gateways = []
        for client in [owner, stranger]:
            client.tow("mcp", "catalog", "add", "forge", "--allow=api.forge.example", "--secret=GATEWAY_KEY", *TINY)
            gateways.append(Stdio(client.command("mcp", "gateway", "--isolation=process"), client.env, client.root))
            self.addCleanup(gateways[-1].close)
        self.assertEqual(self.text(gateways[0], "forge", "get", f"{API}/private"), "hello")
        with self.fails("GATEWAY_KEY"):
            self.text(gateways[1], "forge", "get", f"{API}/private")
        self.assertEqual(stranger.tow("ls", "--names").out, "")


class Catalog(unittest.TestCase):
    def setUp(self):
        self.client = Client(unique())
        self.file = self.client.root / "config/towline/mcp-catalog.toml"

    def catalog(self, *words, **options):
        return self.client.tow("mcp", "catalog", *words, **options)

    def entries(self, *query):
        return {it["name"]: it for it in self.client.json("mcp", "catalog", "ls", *query)}

    def test_dockers_catalog_is_imported_without_shadowing(self):
        path = self.client.root / "docker.yaml"
        path.write_bytes(DOCKER_CATALOG.replace("\n", "\r\n").encode())
        imported = self.catalog("import", path)
        self.assertEqual(imported.out.split(), ["closed", "files", "hosted", "open", "search"])
        for skipped in ["`exec`: the name would shadow", "`postgres`: it would shadow", "`files`: it asks for a folder"]:
            self.assertIn(skipped, imported.err)
        entries = self.entries()
        self.assertEqual([entries[name]["hosts"] for name in ["closed", "open", "search"]],
                         [[], ["*"], ["api.search.example:443"]])
        self.assertEqual(entries["search"]["secrets"], ["SEARCH_KEY"])
        self.assertEqual(entries["postgres"]["kind"], "service")
        self.assertEqual(list(self.entries("look up")), ["search"])
        self.assertIn('REGION = "{{region}}"', self.file.read_text())
        self.catalog("import", path, "postgres", "--replace")
        self.assertFalse(self.entries()["postgres"]["built_in"])

    def test_edits_keep_comments_and_mistakes_change_nothing(self):
        self.catalog("add", "one", "--image=one")
        self.file.write_text(f"# Mine.\n{self.file.read_text()}")
        self.catalog("add", "two", "--image=two", "--env=A=b")
        before = self.file.read_text()
        for words, error in [(["add", "one", "--image=other"], "--replace"), (["add", "find", "--image=a"], "shadow"),
                             (["rm", "one", "three"], "`three`"), (["rm", "time"], "built in"),
                             (["import", "/dev/zero"], "16 MiB"), (["import", HERE / "tiny_server.sh"], "invalid")]:
            failed = self.catalog(*words, check=False)
            self.assertNotEqual(failed.returncode, 0)
            self.assertIn(error, failed.err)
        self.assertEqual(self.file.read_text(), before)
        self.catalog("rm", "two")
        self.assertEqual([name for name, it in self.entries().items() if not it["built_in"]], ["one"])
        self.assertIn("# Mine.", self.file.read_text())
        self.file.write_text(self.file.read_text().replace("image", "imag"))
        self.assertIn("did you mean `image`", self.client.tow("mcp", "gateway", check=False).err)
