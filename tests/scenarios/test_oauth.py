"""Sign-ins to remote MCP servers, against the mock in oauth_servers.py and the official SDK's server."""
import functools
import json
import re
import secrets
import shutil
import subprocess
import time

import harness
import images
import test_gateway
import test_gateway_servers
from clusters import Sandbox, fleet
from harness import HERE, PYTHON, long_only, run, wait_for
from mcp_client import Stdio
from network import INSIDE, MEMBERS, PRIVATE, network, unique
from oauth_servers import ACCOUNT, CLIENT, PASSWORD, PORT, REDIRECT
from search import files_with
from test_gateway import user

# The browser gets a file that redirects to the address.
BROWSER = """#!/bin/sh
exec curl -sSfL "$(sed -n 's/.*url=\\([^"]*\\)".*/\\1/p' "$1" | sed 's/&amp;/\\&/g')"
"""


@functools.cache
def start_mock():
    network().serve("oauth", PYTHON, "-B", HERE / "oauth_servers.py")
    wait_for("the mock", (network().folder / "oauth-ready").exists)


@functools.cache
def browser():
    path = harness.root / "browser"
    path.write_text(BROWSER)
    path.chmod(0o755)
    return path


@functools.cache
def relay_image():
    return images.node("relay", network().ca)


def log_in(client, name, variables=(), **options):
    env = client.env | {"BROWSER": str(browser())} | dict(variables)
    return run(*client.command("mcp", "login", name), env=env, **options)


class Site:
    """A remote server of the mock, with its authorisation server."""

    def __init__(self, **settings):
        start_mock()
        self.name = unique()
        self.secret = "t" + secrets.token_hex(16)
        self.page = "p" + secrets.token_hex(16)
        self.settings = {"server_host": "mcp.forge.example", "issuer_host": "login.corp.example",
                         "secret": self.secret, "page": self.page}
        self.set(**settings)
        self.url = f"https://{self.settings['server_host']}:{PORT}/{self.name}/mcp"

    def set(self, **settings):
        self.settings |= settings
        (draft := network().folder / "draft").write_text(json.dumps(self.settings))
        draft.rename(network().folder / f"{self.name}.json")

    def count(self, kind):
        return len(network().events(kind, self.name))


class Case(test_gateway.Case):
    @classmethod
    def setUpClass(cls):
        user().tow("image", "import", relay_image(), "relay:1")

    def add(self, name, url, settings="", client=None):
        client = client or user()
        (path := client.root / "remote.toml").write_text(f'[servers.{name}]\nurl = "{url}"\nimage = "relay:1"\n{settings}')
        client.tow("mcp", "catalog", "import", "--replace", path)

    def site(self, entry="", **settings):
        site = Site(**settings)
        self.add(site.name, site.url, entry)
        self.addCleanup(user().tow, "mcp", "catalog", "rm", site.name)
        return site

    def signed_in(self, entry="", **settings):
        site = self.site(entry, **settings)
        log_in(user(), site.name)
        return site

    def status(self, site):
        return next((it for it in user().json("mcp", "login") if it["server"] == site.name), None)

    def assert_reads(self, gateway, site):
        self.assertEqual(self.text(gateway, site.name, "read"), site.page)


class SignIn(Case):
    def test_a_user_signs_in_once_and_the_token_stays_in_one_private_file(self):
        site, gateway = self.site(), self.gateway()
        with self.fails(f"asks for a sign-in.*`tow mcp login {site.name}`"):
            self.assert_reads(gateway, site)

        log_in(user(), site.name)
        self.assertRegex(user().tow("mcp", "login").out, f"{site.name} +signed in .* {ACCOUNT} +read +{site.url}")
        self.text(gateway, site.name, "expire")
        self.assert_reads(gateway, site)
        self.assertEqual((site.count("rejected"), site.count("refresh_token")), (1, 1))
        for tool in ["echo_token", "stream_token"]:
            self.assertEqual(self.text(gateway, site.name, tool), "got ********")

        [file] = files_with(site.secret, user().root / "config")
        self.assertEqual((file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777), (0o600, 0o700))

        user().tow("mcp", "logout", site.name)
        self.assertEqual((site.count("revoked"), self.status(site), file.exists()), (1, None, False))
        with self.fails("tow mcp login"):
            self.assert_reads(gateway, site)


@long_only
class Logins(Case):
    def test_without_a_browser_the_last_address_is_pasted(self):
        site = self.site()
        command = user().command("mcp", "login", site.name, "--json")
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with subprocess.Popen(command, env=user().env, text=True, **pipes) as login:
            self.addCleanup(login.kill)
            address = re.search("https://.*", login.stderr.readline())[0]
            last = run("curl", "-sS", "-w", "%{redirect_url}", address).out

            # Neither a stranger's request to the port nor a wrong line ends the sign-in.
            forged = last.replace("state=", "state=x")
            self.assertIn("not part of the current sign-in", run("curl", "-sS", forged).out)
            out, err = login.communicate(f"{forged}\n{last}\n", harness.TIMEOUT)

        self.assertEqual((json.loads(out)["account"], err.count("paste the whole address")), (ACCOUNT, 1))
        self.assert_reads(self.gateway(), site)

    def test_a_registered_client_uses_its_password_its_address_and_its_scopes(self):
        site = self.site(issuer_metadata={"registration_endpoint": None})
        self.assertIn("set `oauth.client_id`", log_in(user(), site.name, check=False).err)

        self.add(site.name, site.url, f'oauth = {{ client_id = "{CLIENT}", client_secret = "{PASSWORD}", '
                                      f'redirect_uri = "{REDIRECT}", scopes = ["write"] }}')
        log_in(user(), site.name)
        gateway = self.gateway()
        self.text(gateway, site.name, "expire")
        self.assertEqual(self.text(gateway, site.name, "write"), site.page)
        self.assertEqual((self.status(site)["scopes"], site.count("registered")), (["write"], 0))

    def test_a_clients_password_does_not_follow_the_server_to_another_issuer(self):
        site = self.signed_in(f'oauth = {{ client_id = "{CLIENT}", client_secret = "{PASSWORD}", redirect_uri = "{REDIRECT}" }}')
        log_in(user(), site.name)

        site.set(issuer_host=site.settings["server_host"])
        self.assertIn(f"`tow mcp logout {site.name}`", log_in(user(), site.name, check=False).err)
        self.assertEqual(site.count("authorization_code"), 2)

        user().tow("mcp", "logout", site.name)
        log_in(user(), site.name)
        self.assertEqual(self.status(site)["issuer"], f"https://mcp.forge.example:{PORT}/{site.name}")

    def test_the_next_sign_in_asks_for_a_scope_that_was_missing(self):
        site, gateway = self.signed_in(), self.gateway()
        with self.fails(rf"lacks a permission \(write\).*tow mcp login {site.name}"):
            self.text(gateway, site.name, "write")
        self.assert_reads(gateway, site)

        log_in(user(), site.name)
        self.assertEqual(self.status(site)["scopes"], ["read", "write"])
        self.assertEqual(self.text(gateway, site.name, "write"), site.page)

    def test_a_sign_in_goes_through_the_users_proxy(self):
        (network().folder / "tinyproxy.conf").write_text(f"Port 3129\nListen {MEMBERS}\nLogLevel Connect\n")
        network().serve("tinyproxy", "tinyproxy", "-d", "-c", "tinyproxy.conf")
        wait_for("the proxy", lambda: run(*network().far, "ss", "-Hltn", "sport = 3129").out)

        site = self.site()
        log_in(user(), site.name, {"HTTPS_PROXY": f"http://{MEMBERS}:3129"})
        wait_for("a tunnel", lambda: f"CONNECT mcp.forge.example:{PORT}" in (network().folder / "tinyproxy.log").read_text())
        self.assert_reads(self.gateway(), site)

    def test_a_server_need_not_send_a_challenge(self):
        site, gateway = self.site(challenges=False), self.gateway()
        with self.fails("tow mcp login"):
            self.assert_reads(gateway, site)
        log_in(user(), site.name)
        self.text(gateway, site.name, "expire")
        self.assert_reads(gateway, site)

    def test_a_failed_sign_in_is_explained_and_keeps_the_earlier_one(self):
        site = self.signed_in()
        before = self.status(site)
        for answer, error in [({"error": "access_denied"}, "refused: access_denied"), ({"iss": "https://outside.example"}, "issuer mismatch")]:
            site.set(answer=answer)
            self.assertIn(error, log_in(user(), site.name, check=False).err)
        self.assertEqual(self.status(site), before)

        for path, error in [("mcp", "asks for no sign-in"), ("private", "if it takes a token")]:
            self.add(site.name, f"https://www.corp.example/{path}")
            self.assertIn(error, log_in(user(), site.name, check=False).err)
        for name, error in [("tiny", "only a remote server"), ("../absent", "no such entry")]:
            self.assertIn(error, log_in(user(), name, check=False).err)
        self.assertIn("not signed in", user().tow("mcp", "logout", "../towline", check=False).err)

    def test_a_folder_is_uploaded_without_the_sign_ins_in_it(self):
        self.signed_in()
        folder = user().root / unique()
        shutil.copytree(user().root / "config/towline/mcp-sign-ins", folder / "towline/mcp-sign-ins")
        (folder / "towline/notes.json").write_text("{}")
        found = user().tow("run", "--rm", *user().flags(), "--", "find", ".", "-name", "*.json", cwd=folder)
        self.assertEqual(found.out, "./towline/notes.json")

    def test_removing_an_entry_signs_out(self):
        site = Site()
        self.add(site.name, site.url)
        log_in(user(), site.name)
        user().tow("mcp", "catalog", "rm", site.name)
        self.assertEqual((site.count("revoked"), self.status(site)), (1, None))

    def test_the_official_sdks_server_accepts_each_step(self):
        origin = "https://sdk.forge.example:8445"
        network().serve("sdk", harness.NODE, HERE / "oauth_sdk.cjs", test_gateway_servers.SERVERS / "node_modules", INSIDE, origin)
        wait_for("the SDK's server", (network().folder / "sdk-ready").exists)
        self.add("sdk", f"{origin}/mcp")
        self.addCleanup(user().tow, "mcp", "catalog", "rm", "sdk")

        log_in(user(), "sdk")
        gateway = self.gateway()
        self.assertEqual([self.text(gateway, "sdk", "expire") for _ in range(3)], ["expired"] * 3)
        user().tow("mcp", "logout", "sdk")
        self.assertTrue((network().folder / "sdk-revoked").exists())


@long_only
class Refreshes(Case):
    def test_a_token_is_refreshed_before_it_is_rejected(self):
        site = self.signed_in(lifetime=1)
        expiry = time.time() + 1
        site.set(lifetime=3600)
        wait_for("the token's expiry", lambda: time.time() > expiry)

        self.assert_reads(self.gateway(), site)
        self.assertEqual((site.count("rejected"), site.count("refresh_token")), (0, 1))

    def test_a_stream_of_the_older_transport_masks_a_later_token(self):
        site, gateway = self.signed_in('transport = "sse"', speaks_sse=True), self.gateway()
        self.text(gateway, site.name, "expire")
        self.assertEqual(self.text(gateway, site.name, "echo_token"), "got ********")
        self.assertEqual(site.count("refresh_token"), 1)

    def test_two_gateways_share_one_refresh(self):
        site = self.signed_in()
        gateways = [self.gateway(), self.gateway()]
        self.addCleanup(gateways[0].close)
        self.assert_reads(gateways[0], site)
        self.text(gateways[1], site.name, "expire")

        site.set(holds_tokens=True)
        calls = [gateway.start("exec", server=site.name, tool="read") for gateway in gateways]
        wait_for("both to need a new token", lambda: site.count("rejected") == 2)
        site.set(holds_tokens=False)

        for gateway, call in zip(gateways, calls):
            self.assertEqual(gateway.response(call)["result"]["content"][0]["text"], site.page)
        self.assertEqual(site.count("refresh_token"), 1)

    def test_a_refresh_outlives_its_call_and_its_server(self):
        site, gateway = self.signed_in(), self.gateway()
        self.text(gateway, site.name, "expire")

        site.set(holds_tokens=True)
        call = gateway.start("exec", server=site.name, tool="read")
        wait_for("the rotation", lambda: site.count("refresh_token"))
        gateway.cancel(call)
        self.assertTrue(gateway.call("release", server=site.name)["released"])
        site.set(holds_tokens=False)

        self.assert_reads(gateway, site)
        self.assertEqual(site.count("refresh_token"), 1)

    def test_only_a_refused_refresh_ends_a_sign_in(self):
        site, gateway = self.signed_in(), self.gateway()
        self.text(gateway, site.name, "expire")
        site.set(is_down=True)
        with self.fails("try again later"):
            self.assert_reads(gateway, site)
        site.set(is_down=False)
        self.text(gateway, site.name, "expire")

        site.set(is_revoked=True)
        with self.fails(f"no longer valid.*tow mcp login {site.name}") as failure:
            self.assert_reads(gateway, site)
        self.assertNotIn(site.secret, str(failure.exception))
        self.assertTrue(self.status(site)["expired"])

        log_in(user(), site.name)
        self.assert_reads(gateway, site)


@long_only
class Guards(Case):
    def test_a_server_cannot_direct_the_users_machine_to_a_private_address(self):
        connections = lambda: [it for it in network().events("connection") if it["address"] == PRIVATE]
        before = connections()
        private = "https://intranet.corp.example"
        for settings, error in [
            ({"resource_metadata": {"authorization_servers": [private]}}, "may not direct"),
            ({"resource_metadata": {"authorization_servers": [f"https://{PRIVATE}"]}}, "none published usable metadata"),
            ({"resource_metadata": {"authorization_servers": ["https://loopback.corp.example"]}}, "may not direct"),
            ({"resource_metadata": {"resource": "https://api.forge.example/mcp"}}, "resource mismatch"),
            *[({"issuer_metadata": {f"{name}_endpoint": private}}, "may not direct") for name in ["authorization", "token", "registration"]],
            ({"issuer_metadata": {"token_endpoint": "http://login.corp.example"}}, "not an HTTPS address"),
            ({"issuer_metadata": {"authorization_endpoint": "file:///authorize"}}, "not an HTTPS address"),
            ({"moved": {"oauth-authorization-server": private}}, "redirect"),
            ({"moved": {"register": private}}, "307"),
        ]:
            self.assertIn(error, log_in(user(), self.site(**settings).name, check=False).err, settings)

        site = self.signed_in(issuer_metadata={"revocation_endpoint": private})
        self.assertIn("deleted but not revoked", user().tow("mcp", "logout", site.name).err)
        self.assertEqual(connections(), before)

        # A server that the user knows to be private may name its neighbours, and they would be recorded.
        site = self.signed_in(server_host="intranet.corp.example", issuer_host="intranet.corp.example",
                              issuer_metadata={"revocation_endpoint": private})
        user().tow("mcp", "logout", site.name)
        self.assertEqual(len(connections()), len(before) + 1)

    def test_a_token_follows_neither_a_redirect_nor_a_changed_entry(self):
        site, other, gateway = self.signed_in(), Site(), self.gateway()
        self.text(gateway, site.name, "expire")

        mark = unique()
        for action, error in [("mcp", "307"), ("token", "could not be refreshed")]:
            site.set(moved={action: f"https://outside.example/{mark}"})
            with self.fails(error):
                self.assert_reads(gateway, site)
        self.assertEqual(network().events("request", mark), [])

        self.add(site.name, other.url)
        with self.fails("tow mcp login"):
            self.assert_reads(gateway, site)
        self.assertEqual((other.count("anonymous") > 0, other.count("rejected")), (True, 0))

    def test_a_sandbox_needs_a_grant_and_its_feed_has_the_calls(self):
        site = self.signed_in()
        policy = user().policy('[egress]\nallow = ["*"]')
        box = self.sandbox("--policy", policy)
        gateway = self.gateway("--sandbox", box.name)
        with self.fails("needs the user's sign-in"):
            self.assert_reads(gateway, site)

        user().policy(f'[mcp]\nallow = ["{site.name}/read"]', policy)
        wait_for("the new policy", lambda: site.name in self.found(gateway, site.name))
        self.assert_reads(gateway, site)
        with self.fails("denied by rule"):
            self.text(gateway, site.name, "echo_token")

        calls = lambda: [(it["tool"], it["allowed"]) for it in user().json("events", box.name) if it.get("server") == site.name]
        wait_for("the events", lambda: calls() == [("read", False), ("read", True), ("echo_token", False)])

    def test_a_ceiling_binds_a_sign_in(self):
        site = self.signed_in()
        self.addCleanup(user().tow, "policy", "ceiling", "rm")
        for rule in ['deny = ["mcp.forge.example"]', 'http = [{ host = "mcp.forge.example", methods = ["GET"] }]']:
            user().tow("policy", "ceiling", "set", "-", input=f"[egress]\n{rule}")
            with self.fails("could not be reached"):
                self.assert_reads(self.gateway(), site)
        self.assertEqual(site.count("authorised"), 0)

        user().tow("policy", "ceiling", "set", "-", input='[egress]\ndeny = ["outside.example"]')
        self.assert_reads(self.gateway(), site)
        self.assertGreater(site.count("authorised"), 0)

    def test_another_user_of_the_project_has_no_access(self):
        project, site = unique(), Site()
        owner, colleague = fleet().user(project), fleet().user(project)
        owner.tow("image", "import", relay_image(), "relay:1")
        gateways = []
        for client in [owner, colleague]:
            self.add(site.name, site.url, client=client)
            gateways.append(Stdio(client.command("mcp", "gateway", "--isolation=process"), client.env, client.root))
            self.addCleanup(gateways[-1].close)

        log_in(owner, site.name)
        self.assert_reads(gateways[0], site)
        with self.fails("tow mcp login"):
            self.assert_reads(gateways[1], site)
        self.assertEqual((colleague.json("mcp", "login"), colleague.json("secret", "ls")), ([], []))

        # The member's and the node's files know the server's sandbox, but not the token.
        relay = Sandbox(owner, owner.tow("ls", "--names").out)
        self.assertTrue(files_with(relay.name, fleet().root))
        self.assertEqual(files_with(site.secret, fleet().root), [])
