"""The cluster refreshes its vulnerability database from a mirror of Grype's listing."""
import contextlib
import hashlib
import http.server
import json
import select
import socket
import sqlite3
import ssl
import tarfile
import threading
import unittest

import harness
import supply_chain
from clusters import Embedded, Fleet
from harness import long_only, run, wait_for
from network import network, unique
from supply_chain import Advisory, database
from test_scans import ADVISORIES, FOUND, flawed, ids

LISTING = "/databases/v6/latest.json"
# A published archive has colons in its name.
ARCHIVE = "vulnerability-db_v6.1.4_2030-01-31T01:31:56Z_1896053516.tar.zst"
# A new database is tried with this package. Its exploitation has no due date, which crashes `grype db search`.
DJANGO = Advisory("TEST-2030-0300", "django", "2.0", ecosystem="python", aliases=("CVE-2099-0300",), exploited=True)


def serve(handler, context=None):
    """Starts a server on the loopback interface, and returns its port."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    if context:
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    harness.cleanup.callback(server.shutdown)
    return server.server_port


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass


class Mirror:
    """Serves `files`, each a body and its announced length, and records the paths of the requests."""

    def __init__(self, context=None):
        self.files, self.requests = {}, []
        mirror = self

        class Files(Handler):
            def do_GET(self):
                mirror.requests.append(self.path)
                if self.path not in mirror.files:
                    return self.send_error(404)
                body, length = mirror.files[self.path]
                self.send_response(200)
                self.send_header("Content-Length", length)
                self.end_headers()
                with contextlib.suppress(OSError):
                    self.wfile.write(body)

        self.port = serve(Files, context)
        self.url = f"http://127.0.0.1:{self.port}/databases"

    def publish(self, archive, body=None, length=None, **fields):
        """Lists an archive of `database`. The other arguments replace its bytes and the listing's fields."""
        with contextlib.closing(sqlite3.connect(archive.parent / "vulnerability.db")) as db:
            [built] = db.execute("select build_timestamp from db_metadata").fetchone()
        body = body or archive.read_bytes()
        listing = {"status": "active", "schemaVersion": "v6.1.4", "built": built.replace(" ", "T"),
                   "path": f"{unique()}_{ARCHIVE}", "checksum": f"sha256:{hashlib.sha256(body).hexdigest()}"} | fields
        self.files[f"/databases/v6/{listing['path']}"] = body, length or len(body)
        text = json.dumps(listing).encode()
        self.files[LISTING] = text, len(text)

    def downloads(self):
        return [path for path in self.requests if path != LISTING]


def cluster(**options):
    supply_chain.tool("grype")
    client = Embedded(f"refresh-{unique()}", **options)
    supply_chain.install(client.root / "cache")
    return client


def status(client):
    return client.json("image", "db", "status")[0]


def problems(client):
    return [it["alert"] for it in json.loads(client.tow("status", "--json", check=False).out)["health"]["problems"]]


class Refresh(unittest.TestCase):
    def test_the_cluster_follows_its_mirror_until_the_refresh_is_turned_off(self):
        client, mirror = cluster(), Mirror()
        mirror.publish(database([DJANGO], age_days=1))
        [first] = client.json("image", "db", "refresh", mirror.url, "--every=1s")
        self.assertEqual((first["refresh"]["url"], first["refresh"]["error"]), (mirror.url, None))

        mirror.publish(database(ADVISORIES))
        wait_for("the newer database", lambda: status(client)["built_ms"] > first["built_ms"])
        checks = len(mirror.requests)
        wait_for("another check", lambda: len(mirror.requests) > checks)
        client.tow("image", "db", "refresh", "--off")
        self.assertIsNone(status(client)["refresh"])
        self.assertEqual(len(mirror.downloads()), 2)


@long_only
class BadSources(unittest.TestCase):
    def test_the_last_good_database_stays_and_the_failure_shows(self):
        client, mirror = cluster(), Mirror()
        client.tow("image", "import", flawed(), "app:1")
        self.assertIn("HTTP 404", client.tow("image", "db", "refresh", mirror.url, check=False).err)
        self.assertIn("HTTP 404", client.tow("image", "scan", "app:1", check=False).err)

        # A published archive is compressed with zstd.
        good = database(ADVISORIES, age_days=1)
        with tarfile.open(good.with_name("plain.tar"), "w") as plain:
            plain.add(good.with_name("vulnerability.db"), "vulnerability.db")
        run("zstd", "-q", good.with_name("plain.tar"))
        mirror.publish(good, body=good.with_name("plain.tar.zst").read_bytes())
        digest = client.json("image", "db", "refresh")[0]["digest"]

        newer = database([DJANGO])
        whole = newer.read_bytes()
        for expected, archive, changes in [
            ("but the listing has", newer, {"checksum": "sha256:" + "0" * 64}),
            ("could not download", newer, {"length": len(whole) + 1}),
            ("larger than the limit of 4 GiB", newer, {"length": 5 << 30}),
            ("invalid vulnerability database", newer, {"body": whole[:len(whole) // 2]}),
            ("older database than the listing says", newer, {"body": database([DJANGO], age_days=2).read_bytes()}),
            ("in the future", database([DJANGO], age_days=-3), {}),
            ("has no advisories", database([]), {}),
            ("cannot be read", database([DJANGO], damage="update blobs set value = 'x'"), {}),
            ("cannot be read", database([DJANGO], damage="drop table blobs"), {}),
            ("needs schema 6", newer, {"schemaVersion": "v7.0.0"}),
            ("`path` is not", newer, {"path": "../other.tar.zst"}),
            ("exceeds 65536 bytes", newer, {"padding": "x" * 70_000}),
            ("no longer publishes", good, {"status": "eol"}),
        ]:
            with self.subTest(expected):
                mirror.publish(archive, **changes)
                done = client.tow("image", "db", "refresh", check=False)
                self.assertNotEqual(done.returncode, 0)
                self.assertIn(expected, done.err)
                after = status(client)
                self.assertEqual(after["digest"], digest)
                self.assertIn(expected, after["refresh"]["error"])

        self.assertIn("the refresh failed", client.tow("image", "db", "status").err)
        self.assertIn("TowlineDatabaseRefreshFailed", problems(client))
        self.assertEqual(ids(client), FOUND)

        # A mirror that lags behind is no failure, and its archive is not even downloaded.
        downloads = mirror.downloads()
        mirror.publish(database([DJANGO], age_days=2))
        self.assertEqual(client.json("image", "db", "refresh")[0]["digest"], digest)
        self.assertEqual(mirror.downloads(), downloads)
        self.assertNotIn("TowlineDatabaseRefreshFailed", problems(client))

    def test_the_download_goes_through_the_nodes_proxy(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(network().folder / "server.pem", network().folder / "key.pem")
        mirror, tunnels = Mirror(context), []

        class Proxy(Handler):
            def do_CONNECT(self):
                tunnels.append(self.path)
                with socket.create_connection(("127.0.0.1", mirror.port)) as server, contextlib.suppress(OSError):
                    self.send_response(200)
                    self.end_headers()
                    peers = {server: self.connection, self.connection: server}
                    while data := (ready := select.select(list(peers), [], [])[0][0]).recv(65536):
                        peers[ready].sendall(data)

        client = cluster(env={"HTTPS_PROXY": f"http://127.0.0.1:{serve(Proxy)}"})
        mirror.publish(database([DJANGO]))
        self.assertIn("use HTTPS", client.tow("image", "db", "refresh", "http://mirror.corp.example", check=False).err)
        self.assertEqual(tunnels, [])
        client.tow("image", "db", "refresh", f"https://mirror.corp.example{LISTING}")
        self.assertEqual(tunnels, ["mirror.corp.example:443"] * 2)


@long_only
class InFleet(unittest.TestCase):
    def test_a_shared_node_with_grype_supplies_the_database_and_a_dedicated_one_never_does(self):
        fleet, mirror = Fleet("refresh-fleet", 7660), Mirror()
        operator, user = fleet.operator, fleet.user("owners")
        user.tow("image", "import", flawed(), "app:1")
        archive = database(ADVISORIES, age_days=1)
        mirror.publish(archive)
        self.assertIn("only an operator", user.tow("image", "db", "refresh", mirror.url, check=False).err)

        operator.tow("pool", "create", "rented", "--isolation=process")
        fleet.add_node("machine", pool="rented")
        supply_chain.install(fleet.root / "machine-cache")
        for words in [["refresh", mirror.url], ["import", archive]]:
            self.assertIn("grype is not installed", operator.tow("image", "db", *words, check=False).err)
        self.assertEqual(mirror.requests, [])

        fleet.add_node("n2")
        supply_chain.install(fleet.root / "n2-cache")
        operator.tow("image", "db", "refresh", "--every=1s")
        self.assertEqual(ids(user), FOUND)
        self.assertEqual(len(mirror.downloads()), 1)

        # The setting outlasts the member, and another node takes over although it never had a copy.
        fleet.restart("member")
        fleet.power_off("n2")
        fleet.power_off("machine")
        supply_chain.install(fleet.root / "node-cache")
        wait_for("a second download", lambda: len(mirror.downloads()) > 1, 120)
        wait_for("a scan", lambda: user.tow("image", "scan", "app:1", check=False).returncode == 0)

        mirror.publish(database(ADVISORIES[:1]))
        wait_for("the newer database", lambda: "1 finding " in user.tow("image", "scan", "app:1", check=False).out)
        self.assertRegex(operator.tow("audit", "ls").out, r"n1 .*scan-database\.put")
