"""SeaweedFS, behind a proxy that makes the bucket slow, full, forbidden or unfaithful."""
import functools
import http.client
import http.server
import subprocess
import threading
from urllib.parse import urlsplit

import harness
from harness import HERE

REFUSALS = {"full": (507, b"InsufficientStorage"), "forbidden": (403, b"AccessDenied")}


class Proxy(http.server.BaseHTTPRequestHandler):
    def forward(self):
        fault = self.server.fault
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if fault == "slow":
            # Waits until the client gives up.
            self.rfile.read(1)
            return

        if fault in REFUSALS:
            status, code = REFUSALS[fault]
            headers = []
            body = b"<Error><Code>%s</Code></Error>" % code
        else:
            server = http.client.HTTPConnection(self.server.target)
            server.request(self.command, self.path, body, dict(self.headers))
            response = server.getresponse()
            status = response.status
            headers = response.getheaders()
            body = response.read()
            server.close()

        # The fault "alters DIRECTORY" flips a bit of each object that is read from that directory.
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
def start_bucket():
    """Returns the configuration keys of the bucket, and its proxy."""
    command = [HERE.parent / "support/seaweedfs.sh", harness.root]
    seaweedfs = harness.cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    url = urlsplit(seaweedfs.stdout.read().strip())
    assert url.path, "SeaweedFS did not start"

    proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
    proxy.target = url.netloc
    proxy.fault = None
    threading.Thread(target=proxy.serve_forever, daemon=True).start()

    credentials = harness.root / "bucket.toml"
    credentials.write_text('access_key_id = "writer"\nsecret_access_key = "writer-secret"\n')
    credentials.chmod(0o600)
    keys = f'url = "http://127.0.0.1:{proxy.server_port}{url.path}"\ncredentials_file = "{credentials}"\ntimeout_s = 3\n'
    return keys, proxy
