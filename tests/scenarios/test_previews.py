"""A preview opens one port of a sandbox to the holders of its link, and to nobody else."""
import contextlib
import functools
import hashlib
import http.client
import json
import os
import resource
import socket
import ssl
import unittest
from pathlib import Path
from urllib.parse import quote

import harness
import images
from browser import BrowserTest, expect, playwright
from clusters import Client, Embedded, Sandbox, embedded
from group import Group
from harness import long_only, run, wait_for
from network import network, unique
from previews import Preview, echoes, response_on, serve
from test_http import Api, new_user

VITE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-vite")
ANONYMOUS = {"X-Towline-Token": None}
BROWSER = ANONYMOUS | {"Accept": "text/html,*/*"}
APP = {
    "/app/index.html": '<!doctype html><h1></h1><p></p><script type="module" src="/main.js"></script>',
    "/app/main.js": """document.querySelector("h1").textContent = "first";
        fetch("/visits", {method: "POST"}).then(it => it.text()).then(it => document.querySelector("p").append(it));""",
    # It changes none of Vite's settings. The count is only in the server's memory.
    "/app/vite.config.mjs": """let visits = 0;
        const count = (server) => void server.middlewares.use("/visits", (_, it) => it.end(`visit ${++visits}`));
        export default {plugins: [{name: "visits", configureServer: count}]};""",
}


class Members(Group):
    """Three members, each with an ingress for `*.previews.example` on its own address."""

    def __init__(self):
        self.folder, self.public = network().folder, {}
        self.certify()
        super().__init__(7600)
        self.add_node()

    def certify(self, serial=1):
        names = "subjectAltName=DNS:*.previews.example"
        for words in [f"req -new -key key.pem -subj /CN=previews -addext {names} -out previews.csr",
                      f"x509 -req -in previews.csr -copy_extensions copy -CA ca.pem -CAkey ca.key -set_serial {serial} -out previews.pem"]:
            run("openssl", *words.split(), cwd=self.folder)

    @staticmethod
    def address(name):
        return f"127.0.0.{int(name[1:]) + 1}"

    def start(self, name):
        if name in self.endpoints:
            config = self.root / f"{name}.toml"
            config.write_text(
                f'{config.read_text().partition("[ingress]")[0]}[ingress]\nlisten = "{self.address(name)}:8443"\n'
                f'domain = "previews.example:8443"\npublic_previews = {self.public.get(name, "true")}\n'
                f'cert_file = "{self.folder}/previews.pem"\nkey_file = "{self.folder}/key.pem"\n')
        super().start(name)

    def statuses(self, preview, token=None):
        """Returns the status at each member, or None if it does not listen."""
        def at(name):
            preview.address = self.address(name)
            with contextlib.suppress(ConnectionError):
                return preview.status(token)
        return [at(name) for name in self.endpoints]


members = functools.cache(Members)


class Case(unittest.TestCase):
    def serve(self, client=None, *flags):
        box = serve(client or embedded(), *flags)
        self.addCleanup(box.client.tow, "rm", "--force", box.name, check=False)
        return box

    def upgraded(self, preview):
        status, connection = preview.upgrade()
        self.addCleanup(connection.close)
        self.assertEqual((status, echoes(connection)), (101, True))
        return connection

    def until_closed(self, connection):
        wait_for("the connection to close", lambda: not echoes(connection))


class Previews(Case):
    def test_a_link_opens_one_port_until_it_is_revoked(self):
        box = self.serve()
        preview, other = Preview(box), Preview(box, 8001)
        link = preview.open(f"GET /page?a=1&{preview.parts.query}", BROWSER)
        self.assertEqual((link.status, link.headers["Location"]), (303, f"{preview.origin}/page?a=1"))
        cookie = ANONYMOUS | {"Cookie": f"own=1; {link.headers['Set-Cookie'].partition(';')[0]}"}
        seen = preview.json("POST /page", cookie | {"Origin": preview.origin}, b"body")
        self.assertEqual([seen["headers"][name] for name in ["cookie", "host", "origin"]],
                         ["own=1", "localhost:8000", "http://localhost:8000"])
        self.assertEqual(seen["sha256"], hashlib.sha256(b"body").hexdigest())
        self.assertEqual(preview.open("POST /page", cookie | {"Origin": "http://other.example"}).status, 403)
        self.assertEqual([preview.status(""), preview.status(other.token), other.status()], [403, 403, 200])
        self.upgraded(preview)
        listed = embedded().json("share", "ls", box.name)
        self.assertEqual([(it["url"], it["token"]) for it in listed], [(f"{it.origin}/", None) for it in [preview, other]])
        embedded().tow("share", "rm", preview.id)
        self.assertEqual([preview.status(), other.status()], [403, 200])

    def test_a_page_calls_another_port_of_its_sandbox(self):
        box = self.serve()
        page, api = Preview(box), Preview(box, 8001)
        foreign = page.origin[:page.origin.index(".") - 4] + "0000" + page.origin[page.origin.index("."):]
        preflight = ANONYMOUS | {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "x-a"}
        # The server knows no OPTIONS, so only the ingress can have answered.
        answer = api.open("OPTIONS /", preflight | {"Origin": page.origin})
        allowed = [answer.headers[f"Access-Control-Allow-{name}"] for name in ["Origin", "Methods", "Headers"]]
        self.assertEqual((answer.status, allowed), (204, [page.origin, "PUT", "x-a"]))
        self.assertEqual(api.open("OPTIONS /", preflight | {"Origin": foreign}).status, 403)

        def call(origin, token):
            headers = ANONYMOUS | {"Origin": origin, "Cookie": f"towline_preview={token}"}
            return api.open("POST /?header=Access-Control-Allow-Origin:http://localhost:8000", headers)

        answer = call(page.origin, api.token)
        self.assertEqual(json.loads(answer.text)["headers"]["origin"], "http://localhost:8000")
        self.assertEqual(answer.headers["Access-Control-Allow-Origin"], page.origin)
        self.assertEqual([call(foreign, api.token).status, call(page.origin, page.token).status], [403, 403])


@long_only
class Proxy(Case):
    def test_bodies_stream_in_both_directions(self):
        preview = Preview(self.serve())
        with preview.send("POST /chunks", {"Transfer-Encoding": "chunked"}) as connection, response_on(connection) as response:
            for word in [b"one", b"two"]:
                connection.sendall(b"3\r\n%s\r\n" % word)
                self.assertEqual(response.read1(), word)
            connection.sendall(b"0\r\n\r\n")
            self.assertEqual(response.read(), b"")
        body = os.urandom(24 << 20)
        self.assertEqual(preview.json("POST /", body=body)["sha256"], hashlib.sha256(body).hexdigest())
        self.assertEqual(len(preview.open(f"GET /zeros?length={len(body)}").text), len(body))

    def test_connections_are_reused_and_only_harmless_requests_are_repeated(self):
        preview = Preview(self.serve())
        self.assertLess(len({preview.json()["peer"] for _ in range(20)}), 5)
        preview.json("GET /last")
        self.assertEqual(preview.json("GET /count")["dropped"], ["GET"])

        def is_dropped():
            preview.json("GET /last")
            return preview.open("POST /", body=b"order").status == 502
        wait_for("a POST on a spent connection", is_dropped)
        self.assertEqual(preview.json("GET /count")["dropped"].count("POST"), 1)

    def test_a_sandbox_sees_no_token_and_cannot_affect_other_previews(self):
        preview = Preview(self.serve())
        hostile = ["Set-Cookie:a=1; Domain=tow.localhost", "Set-Cookie:towline_preview=1", "Clear-Site-Data:*"]
        query = "&".join([*(f"header={quote(it)}" for it in hostile), preview.parts.query])
        response = preview.open(f"GET /?{query}", {"Cookie": f"towline_preview={preview.token}",
                                                   "E2B-Traffic-Access-Token": preview.token})
        self.assertEqual((response.status, preview.token in response.text), (200, False))
        self.assertEqual([response.headers["Set-Cookie"], response.headers["Clear-Site-Data"]], ["a=1", None])
        raw = lambda text: preview.open(f"GET /raw?text={quote(text)}")
        self.assertEqual(raw("HTTP/1.0 200 OK\r\n\r\nuntil the end").text, "until the end")
        self.assertEqual(raw("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nxHTTP/1.1 418 Next\r\n\r\n").text, "x")
        self.assertEqual(preview.status(), 200)
        for text in ["SSH-2.0\r\n", "HTTP/1.1 101 Unasked\r\nUpgrade: websocket\r\n\r\n"]:
            self.assertEqual(raw(text).status, 502, text)
        with self.assertRaises(http.client.IncompleteRead):
            raw("HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n" + "x" * 9000)

    def test_refusals_explain_themselves_only_to_a_holder(self):
        box = self.serve()
        preview, closed = Preview(box), Preview(box, 9)
        answer = json.loads(closed.open().text)
        self.assertEqual((answer["code"], answer["port"], "port is not open" in answer["message"]), (502, 9, True))
        self.assertIn("Nothing listens on port 9", closed.open(headers={"Accept": "text/html"}).text)

        def stranger(it, headers=BROWSER):
            response = it.open(headers=headers)
            return response.status, response.text
        refused = [stranger(preview), stranger(preview, ANONYMOUS)]
        self.assertEqual([stranger(closed), stranger(closed, ANONYMOUS)], refused)
        self.assertEqual(preview.open(headers={"Host": "other.example"}).status, 404)
        self.assertEqual(preview.open("POST /", {"Content-Length": 17 << 30}).status, 413)
        self.assertEqual(preview.open(headers={"X-Long": "x" * (65 << 10)}).status, 431)
        embedded().tow("stop", box.name)
        self.assertIn("stopped or paused", preview.open().text)
        self.assertEqual([stranger(preview), stranger(preview, ANONYMOUS)], refused)
        box.remove()
        self.assertEqual(stranger(preview), refused[0])
        self.assertEqual(json.loads(preview.open().text)["message"], "The sandbox was not found")

    def test_a_sandbox_and_a_user_leave_connections_for_others(self):
        resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
        first, second, third = [Preview(self.serve()) for _ in range(3)]
        held = [self.upgraded(first) for _ in range(512)]
        self.assertEqual([first.status(), second.status()], [429, 200])
        held += [self.upgraded(second) for _ in range(512)]
        self.assertIn("owner has reached its limit", third.open().text)
        self.assertEqual(Preview(self.serve(new_user()[1])).status(), 200)
        for connection in held:
            connection.close()
        wait_for("room", lambda: first.status() == 200)
        wait_for("the sandbox's connections to close", lambda: first.json("GET /count")["upgrades"] == 0)


@long_only
class Access(Case):
    def test_an_open_connection_ends_with_its_share(self):
        name, client = new_user()
        box = self.serve(client)
        [token] = client.json("token", "create", "--verbs=exec", "--sandbox", box.name)
        holder = Client(unique())
        holder.env["TOWLINE_TOKEN"] = token["token"]
        lasting, removed, scoped = Preview(box), Preview(box, 8001), Preview(box, client=holder)
        kept = self.upgraded(lasting)
        for preview, end in [(removed, ["share", "rm", "--sandbox", box.name, 8001]),
                             (scoped, ["token", "revoke", token["id"]]),
                             (None, ["share", "ls"])]:
            preview = preview or Preview(box, 8000, "--ttl=10s")
            connection = self.upgraded(preview)
            client.tow(*end)
            self.until_closed(connection)
            self.assertEqual((preview.status(), echoes(kept)), (403, True), end)
        embedded().tow("access", "revoke", name)
        self.until_closed(kept)
        self.assertNotEqual(lasting.status(), 200)

    def test_only_the_owner_shares_and_mistakes_are_explained(self):
        box, (_, other) = self.serve(), new_user()
        preview = Preview(box)
        self.assertEqual(other.json("share", "ls"), [])
        for client, words, text in [
            (other, [box.name, 8000], "no sandbox"), (other, ["rm", preview.id], "no preview"),
            (embedded(), [box.name, 8000, "--public"], "public"), (embedded(), [box.name, 49983], "reserved"),
            (embedded(), [box.name, 80, "--ttl=never"], "must expire"), (embedded(), [box.name, 80, "--ttl=31d"], "30 days"),
            (embedded(), [box.name, 0], "PORT"), (embedded(), ["rm"], "tow share ls"),
            (embedded(), ["rm", "--sandbox", box.name, preview.id, 81], "no preview of port 81"),
        ]:
            self.assertIn(text, client.tow("share", *words, check=False).err, words)
        self.assertEqual(preview.status(), 200)

        api, path = Api.of(embedded()), f"sandboxes/{preview.view['sandbox_id']}/shares"
        made = api.ok("POST", path, {"port": 8000, "ttl_s": 60})
        self.assertEqual([it["id"] for it in api.get(path)["items"]], [preview.id, made["id"]])
        self.assertEqual((preview.status(made["token"]), api.status("POST", path, {"port": 0})), (200, 400))
        self.assertEqual([Api.of(other).status(method, path, {"port": 80}) for method in ["GET", "POST"]], [404, 404])
        api.ok("DELETE", f"{path}/{made['id']}")
        self.assertEqual(preview.status(made["token"]), 403)

    def test_only_a_holder_wakes_a_sandbox(self):
        box = self.serve()
        preview = Preview(box)
        preview.json()
        embedded().tow("sleep", box.name)
        self.assertEqual((preview.status("0" * 64), box.inspect()["state"]), (403, "asleep"))
        self.assertEqual(preview.json("POST /", body=b"wake")["method"], "POST")

    def test_an_unanswered_request_is_use_and_a_silent_websocket_is_not(self):
        box = Sandbox(embedded(), unique())
        source = (harness.HERE / "preview_server.py").read_text()
        embedded().tow("run", "--no-sync", "--detach", "--restart", "--name", box.name, *embedded().flags(image="local"),
                       "--", harness.PYTHON, "-Ic", source, 8000)
        self.addCleanup(box.remove)
        preview = Preview(box)
        wait_for("the server", lambda: preview.status() == 200)
        self.upgraded(preview)
        with preview.send("GET /slow?seconds=10") as connection:
            Api.of(embedded()).ok("POST", f"sandboxes/{box.name}/idle", {"idle_s": 2})
            generation = box.inspect()["generation"]
            self.assertEqual((response_on(connection).status, box.inspect()["generation"]), (200, generation))
        wait_for("the sandbox to fall asleep", lambda: box.inspect()["state"] == "asleep")

    def test_a_request_waits_for_a_server_that_starts_again(self):
        box = Sandbox(embedded(), unique())
        server = "echo hello >/index.html; sleep 1; exec httpd -f -p 8000 -h /"
        embedded().tow("run", "--detach", "--restart", "--no-sync", "--name", box.name, *embedded().flags(),
                       "--", "sh", "-c", server)
        self.addCleanup(box.remove)
        preview = Preview(box)
        embedded().tow("sleep", "--discard-memory", box.name)
        self.assertEqual(preview.open().text, "hello\n")

    def test_the_embedded_ingress_keeps_its_port_unless_it_is_taken(self):
        client = Embedded(unique())
        box = client.create()
        port = lambda: Preview(box).parts.port

        def restart(while_down=lambda: None):
            client.tow("down")
            while_down()
            client.tow("up", "--detach")
        first = port()
        restart()
        self.assertEqual(port(), first)
        restart(lambda: self.enterContext(socket.create_server(("127.0.0.1", first))))
        self.assertNotEqual(port(), first)


@long_only
class Fleet(Case):
    def test_every_member_serves_and_revokes_a_preview(self):
        group = members()
        box = self.serve(group.user(unique()))
        preview = Preview(box)
        self.assertEqual((group.statuses(preview), group.statuses(preview, "")), ([200] * 3, [403] * 3))
        cookie = preview.open(f"GET /?{preview.parts.query}", BROWSER).headers["Set-Cookie"]
        self.assertRegex(cookie, "^__Host-.*; HttpOnly; SameSite=Lax; Secure")
        leader = group.leader()
        preview.address = group.address(group.follower())
        connection = self.upgraded(preview)
        group.kill(leader)
        wait_for("the other members", lambda: group.statuses(preview).count(200) == 2)
        self.assertTrue(echoes(connection))
        box.client.tow("share", "rm", preview.id)
        self.until_closed(connection)
        group.start(leader)
        wait_for("all members to refuse", lambda: group.statuses(preview) == [403] * 3)

    def test_a_public_preview_needs_the_members_permission(self):
        group = members()
        box = self.serve(group.user(unique()))
        public, private = Preview(box, 8000, "--public"), Preview(box, 8001)
        self.assertEqual(public.url, f"{public.origin}/")
        self.assertEqual((group.statuses(public, ""), group.statuses(private, "")), ([200] * 3, [403] * 3))
        for setting, status in [("false", 403), ("true", 200)]:
            group.kill("m1")
            group.public["m1"] = setting
            group.start("m1")
            wait_for("the setting", lambda status=status: group.statuses(public, "") == [200, status, 200])

    def test_a_renewed_certificate_needs_no_restart(self):
        preview = Preview(self.serve(members().user(unique())))
        members().certify(serial=2)

        def serial():
            with contextlib.suppress(ssl.SSLError), preview.connect() as connection:
                return connection.getpeercert()["serialNumber"]
        wait_for("the new certificate", lambda: serial() == "02")

    def test_the_console_cannot_be_under_the_domain(self):
        config = harness.root / "overlap.toml"
        config.write_text(
            f'data_dir = "{harness.root}/overlap"\nlisten = "127.0.0.1:0"\nmember_name = "m1"\n'
            '[http]\nlisten = "127.0.0.1:0"\nurl = "https://console.corp.example"\n'
            '[ingress]\nlisten = "127.0.0.1:0"\ndomain = "corp.example"\n')
        refused = run(harness.binaries / "towline-control-plane", "--config", config, check=False)
        self.assertIn("give the ingress a separate domain", refused.err)


@long_only
class Browser(Case, BrowserTest):
    def visit(self, url):
        """Returns the status and the page that a new browser profile gets."""
        window = self.window("about:blank", ignore_https_errors=True)
        window.origins.append("/".join(url.split("/")[:3]))
        return window.page.goto(url).status, window.page

    def test_a_vite_app_reloads_falls_asleep_and_wakes_with_its_state(self):
        playwright()
        user, node = members().user(unique()), harness.NODE
        addons = VITE.glob("node_modules/**/*-gnu/*.node")
        trees = [VITE / "node_modules"]
        user.tow("image", "import", images.build("vite", [node, *addons], trees, APP), "vite:1")
        box = user.create(image="vite:1", isolation="vm", memory="512m")
        self.addCleanup(box.remove)
        box.background(f"cd /app && exec {node} {VITE}/node_modules/vite/bin/vite.js")
        preview = Preview(box, 5173)
        wait_for("Vite", lambda: preview.status() == 200, 300)

        window = self.window("about:blank", ignore_https_errors=True)
        window.origins, page = [preview.origin], window.page
        with page.expect_console_message(lambda message: message.text == "[vite] connected."):
            page.goto(preview.url)
        expect(page.locator("body")).to_have_text("firstvisit 1")
        self.assertEqual(page.url, f"{preview.origin}/")
        box.sh("sed -i s/first/second/ /app/main.js")
        expect(page.locator("body")).to_have_text("secondvisit 2")

        # Vite's page would reconnect its WebSocket, which is a use.
        page.goto("about:blank")
        brief, other_port = Preview(box, 5173, "--ttl=1s"), Preview(box, 5174)
        Api.of(user).ok("POST", f"sandboxes/{box.name}/idle", {"idle_s": 3})
        wait_for("the sandbox to fall asleep", lambda: box.inspect()["state"] == "asleep", 180)
        self.assertTrue(box.inspect()["sleep"]["memory_kept"])
        stranger = members().user(unique())
        own = Preview(stranger.create(), 5173)
        for url in [f"{preview.origin}/", f"{preview.origin}/?{own.parts.query}", brief.url,
                    f"{other_port.origin}/?{preview.parts.query}"]:
            status, refused = self.visit(url)
            self.assertEqual(status, 403, url)
            expect(refused.locator("body")).to_contain_text("This preview is private")
        self.assertEqual(box.inspect()["state"], "asleep")

        page.goto(preview.origin)
        woken = box.inspect()
        self.assertEqual(woken["start"], "resumed", woken["reason"])
        expect(page.locator("body")).to_have_text("secondvisit 3")
        page.goto("about:blank")

    def test_a_preview_cannot_use_the_cookie_of_another_sandbox(self):
        playwright()
        victim, hostile = Preview(self.serve()), Preview(self.serve())
        window = self.window("about:blank")
        window.origins, page = [victim.origin, hostile.origin], window.page
        self.assertEqual([page.goto(it.url).status for it in [victim, hostile]], [200, 200])
        url = f"{victim.origin}/secret"
        for script in ["url => fetch(url, {mode: 'no-cors', credentials: 'include'}).catch(() => {})",
                       "url => fetch(url, {mode: 'no-cors', credentials: 'include', method: 'POST'}).catch(() => {})",
                       "url => document.body.append(Object.assign(document.createElement('iframe'), {src: url}))"]:
            with page.expect_response(url) as response:
                page.evaluate(script, url)
            self.assertEqual(response.value.status, 403, script)
        opens = """url => new Promise(done => Object.assign(new WebSocket(url.replace("http", "ws") + "/upgrade"),
                                                            {onopen: () => done(true), onerror: () => done(false)}))"""
        self.assertFalse(page.evaluate(opens, victim.origin))
        self.assertRegex(window.problems.pop(), "response code: 403")
        with page.expect_navigation() as followed:
            page.evaluate("url => location = url", url)
        self.assertEqual(followed.value.status, 200)

    def test_the_console_lists_and_revokes_previews(self):
        playwright()
        box = self.serve(None, "--metadata", "team=<b>search</b>")
        window = self.console(embedded(), f"/sandboxes/{box.name}")
        expect(window.role("region", "Details")).to_contain_text("team=<b>search</b>")
        preview = Preview(box)
        expect(window.role("link", "8000", window.row("Previews", "With a token"))).to_have_attribute("href", f"{preview.origin}/")
        embedded().tow("sleep", box.name)
        expect(window.role("button", "Wake")).to_be_visible()
        expect(window.page.get_by_role("main")).to_contain_text("Asleep")
        self.assertEqual(window.accessibility_violations(), [])
        window.screenshot("previews")
        window.role("button", "Revoke", window.row("Previews", "8000")).click()
        expect(window.role("table", "Previews")).to_have_count(0)
        for key in ("state", "phase"):
            window.visit(f"/sandboxes?{key}=asleep")
            expect(window.row("Sandboxes", box.name)).to_contain_text("Asleep")
        self.assertEqual(preview.status(), 403)
