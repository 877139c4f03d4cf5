"""An HTTP server for the tests of previews, which runs in a sandbox.

    preview_server.py PORT...

/upgrade  switches protocols, and then echoes bytes
/chunks   echoes each chunk of the request's body as it arrives
/zeros    sends `length` zeros
/raw      sends `text` instead of a response, and closes the connection
/last     answers, and closes the connection as soon as it has read another request
/slow     answers after `seconds`
/count    returns the number of requests that `/last` has dropped, and of open upgrades
Any other path returns a description of the request. `header=NAME:VALUE` adds a header.
"""
import contextlib
import hashlib
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

BLOCK = memoryview(bytes(1 << 20))
dropped = []
upgrades = set()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    is_spent = False

    def log_message(self, *_):
        pass

    def chunks(self):
        if "Transfer-Encoding" not in self.headers:
            yield self.rfile.read(int(self.headers.get("Content-Length", 0)))
            return
        while length := int(self.rfile.readline(), 16):
            yield self.rfile.read(length + 2)[:-2]
        self.rfile.readline()

    def head(self, status, *lines):
        self.wfile.write("\r\n".join([f"HTTP/1.1 {status} Status", *lines, "", ""]).encode())

    def upgrade(self):
        upgrades.add(self)
        with contextlib.suppress(OSError):
            self.head(101, "Connection: Upgrade", "Upgrade: websocket")
            while data := self.rfile.read1():
                self.wfile.write(data)
        upgrades.remove(self)
        self.close_connection = True

    def do_GET(self):
        path, _, query = self.path.partition("?")
        query = parse_qs(query)
        if self.is_spent:
            dropped.append(self.command)
            self.close_connection = True
        elif path == "/upgrade":
            self.upgrade()
        elif path == "/chunks":
            self.head(200, "Transfer-Encoding: chunked")
            for chunk in self.chunks():
                self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
            self.wfile.write(b"0\r\n\r\n")
        elif path == "/zeros":
            length = int(query["length"][0])
            self.head(200, f"Content-Length: {length}")
            for start in range(0, length, len(BLOCK)):
                self.wfile.write(BLOCK[:length - start])
        elif path == "/slow":
            time.sleep(float(query["seconds"][0]))
            self.head(200, "Content-Length: 0")
        elif path == "/raw":
            self.wfile.write(query["text"][0].encode())
            self.close_connection = True
        else:
            self.is_spent = path == "/last"
            seen = {"method": self.command, "path": self.path, "peer": self.client_address[1],
                    "headers": {name.lower(): value for name, value in self.headers.items()},
                    "sha256": hashlib.sha256(b"".join(self.chunks())).hexdigest()}
            body = json.dumps({"dropped": dropped, "upgrades": len(upgrades)} if path == "/count" else seen).encode()
            self.head(200, f"Content-Length: {len(body)}", *query.get("header", []))
            self.wfile.write(body)

    do_POST = do_GET


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


for port in sys.argv[1:]:
    threading.Thread(target=Server(("127.0.0.1", int(port)), Handler).serve_forever).start()
