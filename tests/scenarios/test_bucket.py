"""Checkpoints in SeaweedFS, behind a proxy that makes the bucket slow, full, forbidden or unfaithful."""
import functools
import http.client
import http.server
import subprocess
import threading
import unittest
from urllib.parse import urlsplit

import harness
from clusters import Fleet
from harness import HERE, long_only, wait_for
from network import unique

REFUSALS = {"full": (507, b"InsufficientStorage"), "forbidden": (403, b"AccessDenied")}


class Proxy(http.server.BaseHTTPRequestHandler):
    def forward(self):
        fault = self.server.fault
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if fault == "slow":
            # Waits until the node gives up.
            self.rfile.read(1)
            return
        if fault in REFUSALS:
            status, headers, body = REFUSALS[fault][0], [], b"<Error><Code>%s</Code></Error>" % REFUSALS[fault][1]
        else:
            server = http.client.HTTPConnection(self.server.target)
            server.request(self.command, self.path, body, dict(self.headers))
            response = server.getresponse()
            status, headers, body = response.status, response.getheaders(), response.read()
            server.close()
        if self.command == "GET" and fault and fault.startswith("alters ") and f"/{fault.split()[1]}/" in self.path:
            body = body[:-1] + bytes([body[-1] ^ 1])
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ["content-length", "transfer-encoding", "connection"]:
                self.send_header(name, value)
        self.send_header("content-length", str(len(body)))
        self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = forward


@functools.cache
def cluster():
    """Returns a fleet with two nodes in the pool `work`, and the proxy of its bucket."""
    script, pipe = HERE.parent / "support/seaweedfs.sh", subprocess.PIPE
    seaweedfs = harness.cleanup.enter_context(subprocess.Popen([script, harness.root], stdin=pipe, stdout=pipe, text=True))
    url = urlsplit(seaweedfs.stdout.read().strip())
    assert url.path, "SeaweedFS did not start"
    proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
    proxy.target, proxy.fault = url.netloc, None
    threading.Thread(target=proxy.serve_forever, daemon=True).start()

    credentials = harness.root / "bucket.toml"
    credentials.write_text('access_key_id = "writer"\nsecret_access_key = "writer-secret"\n')
    credentials.chmod(0o600)
    bucket = (f'[checkpoints.bucket]\nurl = "http://127.0.0.1:{proxy.server_port}{url.path}"\n'
              f'credentials_file = "{credentials}"\ntimeout_s = 3\n')
    fleet = Fleet("bucket", port=7620, node=bucket)
    for name in ["n2", "n3"]:
        fleet.add_node(name, f'pool = "work"\n{bucket}')
    return fleet, proxy


@long_only
class Bucket(unittest.TestCase):
    def setUp(self):
        self.fleet, self.proxy = cluster()
        self.client = self.fleet.operator
        # The interval is long, so that the test decides when checkpoints are taken.
        self.box = self.client.create("--pool=work", "--on-node-loss=restore", "--checkpoint-every=1h")
        self.addCleanup(self.box.remove)
        self.addCleanup(setattr, self.proxy, "fault", None)

    def write(self):
        """Adds a file to the sandbox, and returns the digests of all that were added."""
        self.box.sh(f"mkdir -p /data; head -c 1000000 /dev/urandom >/data/{unique()}")
        return self.files()

    def files(self):
        return self.box.exec("sh", "-c", "sha256sum /data/*", check=False).out

    def checkpoint(self):
        """Takes a checkpoint, and returns its record once it has a copy off the node."""
        name = unique()
        self.client.tow("checkpoint", self.box.name, "--name", name)
        copied = lambda: [it for it in self.client.json("checkpoint", "ls") if it["name"] == name and it["off_node"]]
        return wait_for("a copy off the node", copied)[0]

    def lose_node(self):
        def bring_back():
            self.fleet.start(node)
            wait_for("the node", lambda: self.fleet.nodes()[node]["state"] == "ready")

        node = self.fleet.node_of(self.box.inspect())
        self.fleet.power_off(node)
        self.addCleanup(bring_back)
        wait_for("another node", lambda: self.fleet.node_of(self.box.inspect()) != node)

    def test_a_sandbox_is_recovered_from_the_bucket_alone(self):
        for _ in range(2):
            files, checkpoint = self.write(), self.checkpoint()
            self.assertEqual((checkpoint["in_bucket"], len(checkpoint["nodes"])), (True, 1))
        self.lose_node()
        self.box.until_phase("running")
        self.assertEqual(self.files(), files)

    def test_a_failed_upload_is_reported_and_a_node_keeps_the_copy(self):
        for fault, problem in [
            ("slow", "the bucket did not respond in time"),
            ("full", "no space left in the bucket"),
            ("alters manifests", "is corrupt in the bucket"),
            ("forbidden", "the bucket denied access (HTTP 403 AccessDenied)"),
        ]:
            self.proxy.fault = fault
            files, checkpoint = self.write(), self.checkpoint()
            self.assertEqual((checkpoint["in_bucket"], len(checkpoint["nodes"])), (False, 2), fault)
            self.assertIn(problem, self.box.inspect()["storage"]["problem"] or "")
        self.lose_node()
        self.box.until_phase("running")
        self.assertEqual(self.files(), files)

        self.proxy.fault = None
        self.write()
        self.assertTrue(self.checkpoint()["in_bucket"], self.box.inspect()["storage"]["problem"])
        self.assertIsNone(self.box.inspect()["storage"]["problem"])

    def test_a_failed_download_delays_the_recovery_and_never_gives_an_empty_disk(self):
        files = self.write()
        self.assertTrue(self.checkpoint()["in_bucket"], self.box.inspect()["storage"]["problem"])
        self.proxy.fault = "alters packs"
        self.lose_node()
        why = lambda: self.client.tow("why", self.box.name, check=False).out
        wait_for("the error", lambda: "is corrupt in the bucket" in why())
        self.assertNotEqual(self.box.inspect()["phase"], "running")

        self.proxy.fault = None
        wait_for("a start", lambda: self.client.tow("start", self.box.name, check=False).returncode == 0)
        self.assertEqual(self.files(), files)
