"""The HTTP API gives a bearer token its user's rights, and nothing to anybody else."""
import contextlib
import functools
import gzip
import http.client
import json
import os
import re
import ssl
import tempfile
import unittest
from urllib.parse import urlsplit

import harness
from clusters import Client, Embedded, Sandbox, embedded
from group import Group
from harness import HERE, TIMEOUT, long_only, run, wait_for
from network import unique

DOCUMENT = HERE.parents[1] / "control-plane/http/openapi.json"
SHAPE = {"image": "base:1", "isolation": "process", "cpus": 1, "memory_mib": 256, "disk_mib": 1024}


class Api:
    """A program that calls the API at `url` with a bearer token."""

    def __init__(self, url, token=None, tls=None):
        self.url, self.token, self.tls = url, token, tls

    @classmethod
    def of(cls, client):
        [printed] = client.json("console", "--print-token")
        return cls(printed["url"], printed["token"])

    def open(self, method, path, body=None, headers=()):
        address = urlsplit(self.url).netloc
        connection = (http.client.HTTPSConnection(address, timeout=TIMEOUT, context=self.tls) if self.tls
                      else http.client.HTTPConnection(address, timeout=TIMEOUT))
        sent = {"Connection": "close", "Content-Type": "application/json"}
        sent |= {"Authorization": f"Bearer {self.token}"} if self.token else {}
        body = json.dumps(body) if isinstance(body, dict) else body
        connection.request(method, path if path.startswith("/") else f"/api/v1/{path}", body, sent | dict(headers))
        return connection.getresponse()

    def call(self, method, path, body=None, headers=()):
        """Returns the status and the parsed body."""
        with self.open(method, path, body, headers) as response:
            return response.status, json.loads(response.read() or "null")

    def status(self, *request, **options):
        return self.call(*request, **options)[0]

    def ok(self, method, path, body=None):
        status, answer = self.call(method, path, body)
        assert status < 300, f"{method} {path}: {status} {answer}"
        return answer

    def get(self, path):
        return self.ok("GET", path)

    def names(self, path):
        return [item["name"] for item in self.get(path)["items"]]

    @contextlib.contextmanager
    def stream(self, path, headers=()):
        """Yields an iterator over server-sent events, each a dictionary of its fields."""
        def events(response):
            fields = {}
            for line in response:
                name, _, value = line.decode().rstrip("\n").partition(": ")
                if name == "data":
                    fields[name] = json.loads(value)
                elif name in ["id", "event"]:
                    fields[name] = value
                elif fields:
                    yield fields
                    fields = {}

        with self.open("GET", path, headers=headers) as response:
            assert response.status == 200, response.read()
            yield events(response)

    def create(self, **fields):
        """Creates a sandbox, and returns its path once it runs."""
        path = f"sandboxes/{self.ok('POST', 'sandboxes', SHAPE | fields)['id']}"
        self.until_phase(path, "running")
        return path

    def until_phase(self, path, phase):
        wait_for(f"the sandbox to be {phase}", lambda: self.get(path)["phase"] == phase)

    def sh(self, path, script, **fields):
        return self.ok("POST", f"{path}/exec", {"argv": ["sh", "-c", script], **fields})


@functools.cache
def operator():
    return Api.of(new_user("--role=operator")[1])


def new_user(*flags):
    """Returns the name and the machine of another user of the embedded cluster."""
    name = unique()
    client, endpoint = Client(name), embedded().json("status")[0]["endpoint"]
    client.tow("login", endpoint, "--user", name, input=embedded().tow("token", "create", "--name", name, *flags).out)
    return name, client


def code_of(client):
    return client.tow("console", "--print-url").out.partition("/#code=")[2]


def first(events, matches):
    return next(event for event in events if matches(event))


class Case(unittest.TestCase):
    def create(self, api, **fields):
        path = api.create(**fields)
        self.addCleanup(operator().call, "DELETE", path)
        return path


class Http(Case):
    def test_a_link_leads_to_a_session_that_runs_a_sandbox(self):
        name, client = new_user()
        code, stranger = code_of(client), Api(operator().url)
        self.assertEqual(Api(stranger.url, code).status("GET", "session"), 401)
        api = Api(stranger.url, stranger.ok("POST", "session", {"code": code})["token"])
        self.assertEqual(stranger.status("POST", "session", {"code": code}), 401)
        self.assertEqual(stranger.status("POST", "session", {"code": api.token}), 401)
        self.assertEqual([api.get("session")[key] for key in ["user", "role"]], [name, "user"])

        box = self.create(api, name=name, policy="dev", env={"WORD": "é"})
        with api.stream(f"{box}/events/stream?kind=exec") as events:
            done = api.sh(box, "echo $WORD; curl -s https://www.corp.example/ >&2; exit 3")
            self.assertEqual((done["code"], done["stdout"]), (3, "é\n"))
            self.assertIn("exit 3", next(events)["data"]["summary"])
            blocked = wait_for("the denial", lambda: api.get(f"{box}/connections")["blocked"])
            api.ok("POST", f"{box}/allowances", {"pattern": blocked[0]["pattern"], "ttl_s": 60})
            wait_for("the allowance", lambda: api.sh(box, "curl -s https://www.corp.example/")["stdout"] == "hello")
            self.assertEqual(api.names(f"sandboxes?q=BASE+{name[2:]}&phase=running&node=embedded"), [name])
            self.assertEqual(api.get("overview")["sandboxes"], {"total": 1, "phases": {"running": 1}})
            api.ok("DELETE", "session")
            self.assertEqual(first(events, lambda it: it.get("event"))["data"]["reason"], "NOT_LOGGED_IN")
        self.assertEqual(api.status("GET", box), 401)
        actions = {it["action"] for it in operator().get(f"audit?actor={name}")["items"]}
        self.assertLessEqual({"login", "sandbox.create", "sandbox.allow", "logout"}, actions)

    def test_users_get_nothing_of_others_and_sites_get_nothing_at_all(self):
        box, other = self.create(operator()), Api.of(new_user()[1])
        for method, path in [("GET", ""), ("GET", "/events"), ("GET", "/events/stream"), ("GET", "/connections"),
                             ("GET", "/stats"), ("GET", "/usage"), ("POST", "/exec"), ("POST", "/stop"),
                             ("POST", "/allowances"), ("DELETE", "")]:
            self.assertEqual(other.status(method, box + path), 404, path)
        self.assertEqual([other.names("sandboxes"), other.get("usage")["sandboxes"]], [[], []])
        self.assertEqual(other.call("POST", "nodes/embedded/drain")[1]["reason"], "FORBIDDEN")
        for header in [("Origin", "http://127.0.0.1:3000"), ("Origin", "null"), ("Sec-Fetch-Site", "same-site"),
                       ("Host", "rebound.example")]:
            self.assertEqual(operator().status("POST", f"{box}/stop", headers=[header]), 403, header)
        self.assertEqual(operator().get(box)["desired"], "running")

    def test_checkpoints_and_disks_restore_files_and_stay_in_their_project(self):
        api, name = Api.of(new_user()[1]), unique()
        disk = api.ok("POST", "disks", {"name": name, "size_mib": 16})
        box = self.create(api, name=name, disks=[{"name": name, "path": "/data"}], on_node_loss="restore")
        api.sh(box, "echo one | tee /file /data/file")
        checkpoint = api.ok("POST", f"{box}/checkpoints", {"name": name})
        wait_for("the checkpoint", lambda: api.get(f"checkpoints/{name}")["state"] == "ready")
        api.sh(box, "echo two | tee /file /data/file")
        epoch = api.ok("POST", f"{box}/restore", {"checkpoint": name})["epoch"]
        wait_for("the restore", lambda: api.get(box)["epoch"] > epoch)
        api.until_phase(box, "running")
        self.assertEqual(api.sh(box, "cat /file /data/file")["stdout"], "one\none\n")
        storage = api.get(box)["storage"]
        self.assertEqual((storage["checkpoint_every_s"], storage["restored"]["checkpoint"]), (30, name))
        self.assertIn(storage["restored"]["replaced"], api.names(f"checkpoints?sandbox={name}"))
        copy = self.create(api, image=None, isolation=None, disk_mib=None, from_checkpoint=name)
        self.assertEqual(api.sh(copy, "cat /file /data/file")["stdout"], "one\none\n")
        self.assertEqual([api.status("POST", f"{copy}/restore", {"checkpoint": name}), api.status("POST", f"{box}/move"),
                          api.status("DELETE", f"disks/{name}")], [400, 409, 409])

        project = unique()
        embedded().tow("project", "create", project)
        other = Api.of(new_user("--project", project)[1])
        requests = [("POST", f"{box}/{verb}", None) for verb in ["checkpoints", "restore", "move"]]
        requests += [("DELETE", f"{box}/move", None), ("GET", f"checkpoints?sandbox={checkpoint['sandbox_id']}", None)]
        for kind, owned in [("checkpoints", checkpoint), ("disks", disk)]:
            for key in [name, f"default%2F{name}", owned["id"]]:
                requests += [(method, f"{kind}/{key}", None) for method in ["GET", "DELETE"]]
        requests += [("POST", "sandboxes", {"from_checkpoint": key}) for key in [f"default/{name}", checkpoint["id"]]]
        requests += [("POST", "sandboxes", SHAPE | {"disks": [{"name": name, "path": "/data", "clone": True}]})]
        for request in requests:
            self.assertEqual(other.status(*request), 404, request)
        self.assertEqual(other.status("POST", "disks", {"name": "a", "size_mib": 16, "project": "default"}), 403)
        self.assertEqual([other.names("checkpoints"), other.names("disks")], [[], []])
        other.ok("POST", "disks", {"name": project, "size_mib": 16})
        self.assertEqual([operator().status("DELETE", f"disks/{key}") for key in [project, f"{project}%2F{project}"]],
                         [404, 204])

        for path in [copy, box]:
            api.ok("DELETE", path)
        wait_for("the removals", lambda: not api.names("sandboxes"))
        self.assertEqual([api.status("DELETE", f"{kind}/{name}") for kind in ["checkpoints", "disks"]], [204, 204])
        self.assertEqual([api.names("checkpoints"), api.names("disks")], [[], []])

    def test_the_document_is_current_and_every_operation_needs_a_token(self):
        stranger = Api(operator().url)
        with stranger.open("GET", "openapi.json") as response:
            text = response.read().decode()
        if os.environ.get("TOWLINE_UPDATE_DOCS"):
            DOCUMENT.write_text(text)
        document = json.loads(text)
        self.assertTrue(document == json.loads(DOCUMENT.read_text()), "run this test with TOWLINE_UPDATE_DOCS=1")
        for kind, name in re.findall(r'"#/components/(\w+)/([^"]+)"', text):
            self.assertIn(name, document["components"][kind])
        for path, operations in document["paths"].items():
            for method in [it for it in operations if "security" not in operations[it]]:
                self.assertEqual(stranger.status(method.upper(), re.sub("{.*?}", "x", path)), 401, path)

    def test_bad_requests_are_explained(self):
        for method, path, body, status, text in [
            ("POST", "sandboxes", {"image": "base:1", "memroy": 1}, 400, "unknown field `memroy`"),
            ("POST", "sandboxes", b"{", 400, "EOF"),
            ("POST", "sandboxes", {}, 400, "`image` or `from_checkpoint`"),
            ("POST", "sandboxes", SHAPE | {"on_node_loss": "restore", "checkpoint_every_s": 0}, 400, "needs checkpoints"),
            ("POST", "sandboxes", b"\xef\xbb\xbf" + json.dumps(SHAPE | {"image": "no:1"}).encode(), 404, "no:1"),
            ("POST", "sandboxes", b" " * (257 << 10), 413, "256 KiB"),
            ("GET", "sandboxes?limit=501", None, 400, "1 to 500"),
            ("GET", "sandboxes?phase=asleep", None, 400, "`phase`"),
            ("GET", "sandboxes?after=x", None, 400, "`after`"),
            ("GET", "sandboxes/%1b%5b2J", None, 404, "no sandbox"),
            ("GET", f"nodes?q={'a' * 201}", None, 400, "200 bytes"),
            ("PUT", "nodes", None, 405, "method not allowed"),
            ("GET", "nothing", None, 404, "no route"),
        ]:
            answer = operator().call(method, path, body)
            self.assertEqual(answer[0], status, answer)
            self.assertIn(text, answer[1]["message"])
            self.assertNotIn("\x1b", answer[1]["message"])
        self.assertEqual(operator().status("GET", "session", headers={"X-Long": "a" * (33 << 10)}), 431)

    def test_pages_are_served_compressed_with_a_strict_policy(self):
        stranger = Api(operator().url)
        with stranger.open("GET", "/nodes/x", headers={"Accept-Encoding": "gzip"}) as response:
            page, headers = gzip.decompress(response.read()), response.headers
        self.assertRegex(headers["Content-Security-Policy"], "^default-src 'none'.*frame-ancestors 'none'")
        self.assertNotIn("unsafe", headers["Content-Security-Policy"])
        with stranger.open("GET", "/", headers={"Sec-Fetch-Site": "cross-site"}) as response:
            self.assertEqual(response.read(), page)
        self.assertEqual(stranger.status("GET", "/", headers={"If-None-Match": headers["ETag"]}), 304)
        self.assertEqual(stranger.status("GET", "/assets/../Cargo.toml"), 404)


@long_only
class Features(Case):
    def test_the_lifecycle_and_its_changes(self):
        api = operator()
        box = self.create(api)
        self.assertEqual(api.sh(box, "echo kept > /file; sleep 600", timeout_s=1)["signal"], 9)
        flood = api.sh(box, "yes | head -c 5000000")
        self.assertEqual((flood["code"], len(flood["stdout"]), flood["truncated"]), (0, 256 << 10, True))
        self.assertGreater(api.get(f"{box}/stats")["clock_us"], 0)
        wait_for("a measurement", lambda: api.status("GET", f"{box}/usage") == 200)
        self.assertIn(api.get(box)["name"], [it["name"] for it in api.get("usage")["sandboxes"]])
        with api.stream("watch") as changes:
            before = next(changes)["data"]["revision"]
            for verb, phase in [("pause", "paused"), ("start", "running"), ("stop", "stopped")]:
                api.ok("POST", f"{box}/{verb}")
                api.until_phase(box, phase)
            self.assertGreater(next(changes)["data"]["revision"], before)
        self.assertEqual([api.status("GET", f"{box}/stats"), api.status("GET", f"{box}/events")], [409, 200])
        api.ok("POST", f"{box}/start")
        api.until_phase(box, "running")
        self.assertEqual(api.sh(box, "cat /file")["stdout"], "kept\n")
        with api.stream(f"{box}/events/stream") as events:
            api.ok("DELETE", box)
            self.assertEqual(first(events, lambda it: it.get("event"))["data"]["reason"], "NOT_FOUND")

    def test_a_stream_resumes_without_gaps(self):
        api = operator()
        box = self.create(api, policy="none")

        def add_events():
            api.sh(box, f"for i in $(seq 20); do nslookup {unique()}$i.corp.example; done")
            sequences = [event["sequence"] for event in api.get(f"{box}/events?limit=10000")["items"]]
            return len(sequences) > 300 and sequences

        # The feed limits the rate of events, so their number depends on time.
        stored = wait_for("more than a page of events", add_events, 120)
        with api.stream(f"{box}/events/stream", {"Last-Event-ID": str(stored[0])}) as events:
            self.assertEqual([int(next(events)["id"]) for _ in stored[1:]], stored[1:])
        self.assertEqual(len(api.get(f"{box}/events?limit=2")["items"]), 2)

    def test_a_held_connection_is_listed_and_approved(self):
        client, host = new_user()[1], f"{unique()}.storage.example"
        api, policy = Api.of(client), client.policy('[egress]\nask = ["*.storage.example"]\ndeny = ["outside.example"]')
        box = self.create(api, policy=policy)
        Sandbox(client, api.get(box)["name"]).background(f"curl -s https://{host}/ > /tmp/answer")
        [held] = wait_for("the hold", lambda: api.get("approvals")["items"])
        self.assertEqual((held["pattern"], f"sandboxes/{held['sandbox_id']}"), (f"{host}:443", box))
        self.assertEqual([operator().get(f"approvals{query}")["items"] for query in ["", "?all=true"]], [[], [held]])
        self.assertEqual(Api.of(new_user()[1]).get("approvals?all=true"), {"items": [], "unread": 0})
        api.ok("POST", f"{box}/allowances", {"pattern": held["pattern"]})
        wait_for("the answer", lambda: api.sh(box, "cat /tmp/answer")["stdout"] == "hello")
        self.assertEqual(api.get("approvals")["items"], [])
        self.assertEqual(api.ok("DELETE", f"{box}/allowances?pattern={host}:443")["allowances"], [])
        api.sh(box, "curl -s https://outside.example/")
        blocked = wait_for("the denial", lambda: api.get(f"{box}/connections")["blocked"])
        self.assertEqual({(it["target"], it["pattern"]) for it in blocked}, {("outside.example", None)})

    def test_pages_nodes_and_images(self):
        api, word = Api.of(new_user()[1]), unique()
        boxes = [self.create(api, name=f"{word}-{number}") for number in range(3)]
        page = api.get("sandboxes?limit=2")
        self.assertEqual((page["total"], [it["name"] for it in page["items"]]), (3, [f"{word}-2", f"{word}-1"]))
        self.assertEqual(api.names(f"sandboxes?limit=2&after={page['next']}"), [f"{word}-0"])
        self.assertEqual(api.names(f"sandboxes?q={boxes[1].removeprefix('sandboxes/')}"), [f"{word}-1"])
        self.assertEqual(api.names("sandboxes?node=other"), [])
        self.assertEqual(operator().get(f"sandboxes/default%2F{word}-0")["node_name"], "embedded")
        self.addCleanup(operator().ok, "POST", "nodes/embedded/uncordon")
        self.assertEqual(operator().ok("POST", "nodes/embedded/cordon")["status"], "cordoned")
        self.assertEqual(api.call("POST", "sandboxes", SHAPE)[1]["reason"], "NO_CAPACITY")
        self.assertEqual(operator().ok("POST", "nodes/embedded/drain", {"at_once": 2})["drain"]["at_once"], 2)
        self.assertEqual([api.names(f"nodes?status={it}") for it in ["draining", "ready"]], [["embedded"], []])
        self.assertEqual([api.get("pools")["items"][0]["nodes"], api.get("overview")["nodes"]["draining"]], [1, 1])
        self.assertEqual([api.names("projects"), api.names("members"), api.names("run-sets")], [["default"], ["embedded"], []])
        image = next(it for it in api.get("images")["items"] if it["name"] == "base:1")
        findings = api.get("images/findings?name=base:1&project=")
        self.assertEqual((image["trust"]["scan"], findings["counts"], len(findings["sandboxes"])), ("never", None, 3))

    def test_a_run_set_is_listed_and_cancelled(self):
        client, name = embedded(), unique()
        # Images exclude /tmp.
        api, folder = Api.of(client), self.enterContext(tempfile.TemporaryDirectory(dir="/var/tmp"))
        client.tow("run", "--name", name, *client.flags(), "--", "true", cwd=folder)
        self.addCleanup(Sandbox(client, name).remove)
        client.tow("fan", name, "-n", 2, "--detach", "--cmd", "sleep 600", cwd=folder)
        self.addCleanup(client.tow, "fan", "rm", name)
        self.assertEqual([api.names(f"run-sets?q={name}"), api.names("run-sets?q=other")], [[name], []])
        wait_for("the attempts", lambda: f"{name}-2" in api.names(f"sandboxes?run_set={name}"))
        self.assertEqual(Api.of(new_user()[1]).status("POST", f"run-sets/{name}/cancel"), 404)
        api.ok("POST", f"run-sets/{name}/cancel")
        wait_for("the end", lambda: api.get(f"run-sets/{name}")["state"] == "cancelled")

    def test_a_scoped_token_keeps_its_limits_until_it_is_revoked(self):
        own, [token] = self.create(operator()), embedded().json("token", "create", "--verbs=create", "--max-sandboxes=1")
        job = Api(operator().url, token["token"])
        box = self.create(job)
        self.assertEqual((job.get("session")["role"], job.get("sandboxes")["total"]), ("user", 1))
        for method, path, status in [("GET", own, 404), ("GET", f"{box}/events/stream", 403), ("DELETE", box, 403),
                                     ("POST", "nodes/embedded/cordon", 403), ("GET", "audit", 403)]:
            self.assertEqual(job.status(method, path), status, path)
        holder = Client(unique())
        holder.env["TOWLINE_TOKEN"] = token["token"]
        self.assertIn("a scoped token may not", holder.tow("console", "--print-token", check=False).err)
        join = embedded().tow("token", "create", "--role=operator").out
        for wrong in [join, token["token"].replace(".", ".0", 2), "x" * 40, "tows_0"]:
            self.assertEqual(Api(job.url, wrong).status("GET", "session"), 401)
        embedded().tow("token", "revoke", token["id"])
        self.assertEqual(job.status("GET", "sandboxes"), 401)

    def test_sessions_follow_roles_and_revocation(self):
        name, client = new_user()
        api, code = Api.of(client), code_of(client)
        for role, status in [("operator", 200), ("user", 403)]:
            embedded().tow("access", "set-role", name, role)
            self.assertEqual((api.get("session")["role"], api.status("POST", "nodes/embedded/uncordon")), (role, status))
        with api.stream("watch") as changes:
            embedded().tow("access", "revoke", name)
            self.assertEqual(list(changes)[-1]["data"]["reason"], "NOT_LOGGED_IN")
        self.assertEqual([api.status("GET", "overview"), api.status("POST", "session", {"code": code})], [401, 401])

    def test_one_user_cannot_take_all_streams(self):
        api = Api.of(new_user()[1])
        with contextlib.ExitStack() as streams:
            for _ in range(32):
                streams.enter_context(api.stream("watch"))
            self.assertEqual([api.status("GET", "watch"), api.status("GET", "overview")], [429, 200])
            with operator().stream("watch") as changes:
                self.assertEqual(next(changes)["event"], "changed")

        def is_open():
            with api.open("GET", "watch") as response:
                return response.status == 200
        wait_for("a free stream", is_open)

    def test_the_browser_gets_the_link_in_a_private_file(self):
        client = new_user()[1]
        self.assertRegex(client.tow("console").out, "^http://127.0.0.1:[0-9]+/#code=")
        browser = client.root / "browser"
        browser.write_text(f'#!/bin/sh\n{{ echo "$@"; stat -c %a "$1"; cat "$1"; }} > {client.root}/opened\n')
        browser.chmod(0o755)
        client.env["BROWSER"] = str(browser)
        self.assertEqual(client.tow("console").out, "")
        arguments, mode, page = (client.root / "opened").read_text().split("\n", 2)
        self.assertEqual(("code" in arguments, mode), (False, "600"))
        code = re.search('#code=([^"]+)', page)[1]
        self.assertEqual(Api(operator().url).status("POST", "session", {"code": code}), 200)

    def test_under_wsl_the_file_goes_to_explorer(self):
        client = new_user()[1]
        scripts = {"wslpath": 'echo "W:$1$2"', "explorer.exe": f'printf %s "$1" > {client.root}/opened; exit 1'}
        for name, script in scripts.items():
            (client.root / name).write_text(f"#!/bin/sh\n{script}\n")
            (client.root / name).chmod(0o755)
        client.env |= {"WSL_DISTRO_NAME": "Debian", "PATH": f"{client.root}:{client.env['PATH']}"}
        self.assertEqual(client.tow("console").out, "")
        self.assertEqual((client.root / "opened").read_text(), f"W:-w{client.root}/state/towline/redirect.html")


@long_only
class Members(unittest.TestCase):
    def test_a_session_works_on_every_member_through_a_leader_change_and_a_key_rotation(self):
        group = Group(5400)
        leader, follower, code = group.leader(), group.follower(), code_of(group.operator)
        token = Api(group.urls[follower]).ok("POST", "session", {"code": code})["token"]
        apis = {name: Api(url, token) for name, url in group.urls.items()}
        for api in apis.values():
            self.assertEqual([api.status("POST", "session", {"code": code}), api.status("GET", "members")], [401, 200])
        group.operator.tow("keys", "rotate")
        group.kill(leader)
        wait_for("a new leader", lambda: apis[follower].status("GET", "members") == 200)
        apis[follower].ok("DELETE", "session")
        group.start(leader)
        for name, api in apis.items():
            def status(api=api):
                with contextlib.suppress(OSError):
                    return api.status("GET", "overview")
            wait_for(f"{name} to refuse the session", lambda: status() == 401)
        api = Api.of(group.operator)
        group.operator.tow("keys", "retire", "--force")
        self.assertEqual([api.status("GET", "members"), Api.of(group.operator).status("GET", "members")], [401, 200])

    def test_a_session_outlives_a_restart_of_the_embedded_cluster(self):
        client = Embedded(unique())
        api = Api.of(client)
        client.tow("down")
        client.tow("up", "--detach")
        self.assertEqual(api.get("session")["role"], "user")

    def test_only_tls_leaves_loopback(self):
        group = Group(5500, size=1)
        group.kill("m0")
        config, cert, key = (group.root / name for name in ["m0.toml", "cert.pem", "key.pem"])
        base = config.read_text().partition("[http]")[0]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=console",
            "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", cert)
        files = f'cert_file = "{cert}"\nkey_file = "{key}"\n'
        for keys, text in [('listen = "0.0.0.0:5510"\n', "not a loopback address"),
                           (f'listen = "0.0.0.0:5510"\n{files}', "set http.url"),
                           (f'listen = "127.0.0.1:5510"\ncert_file = "{key}"\nkey_file = "{key}"\n', "expected PEM cert")]:
            config.write_text(f"{base}[http]\n{keys}")
            done = run(harness.binaries / "towline-control-plane", "--config", config, check=False)
            self.assertIn(text, done.err)

        config.write_text(base)
        group.start("m0")
        refusal = lambda: group.operator.tow("console", "--print-url", check=False).err
        wait_for("the refusal", lambda: "does not serve the console" in refusal())
        group.kill("m0")
        config.write_text(f'{base}[http]\nlisten = "0.0.0.0:5510"\nurl = "https://127.0.0.1:5510"\n{files}')
        group.start("m0")
        api = Api.of(group.operator)
        api.tls = ssl.create_default_context(cafile=cert)
        self.assertEqual((api.url, api.get("session")["user"]), ("https://127.0.0.1:5510", "root"))
        api.tls = None
        self.assertRaises((OSError, http.client.HTTPException), api.get, "session")
