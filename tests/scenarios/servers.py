"""The servers of the test's network: DNS, HTTP, HTTPS, echo and an SSH banner.

Each query, connection and request is appended to `events` as JSON, before it is answered. A request
is authorised if it carries the content of the file `token`. Runs in the directory of these files.
"""
import base64
import contextlib
import gzip
import hashlib
import http.server
import json
import os
import socket
import socketserver
import ssl
import subprocess
import threading
import time
import urllib.parse
from pathlib import Path

from network import ECHO, SERVERS, address_of

EVENTS = os.open("events", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def record(kind, **fields):
    os.write(EVENTS, json.dumps({"kind": kind, **fields}).encode() + b"\n")


def context(name):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(f"{name}.pem", "key.pem")
    tls.set_alpn_protocols(["http/1.1"])
    return tls


TLS = context("server")
BAD = {f"{name}.forge.example": context(name) for name in ["untrusted", "expired", "misnamed"]}


def choose_certificate(stream, name, _):
    record("hello", sni=name)
    stream.context = BAD.get(name, TLS)


TLS.sni_callback = choose_certificate


class Dns(socketserver.BaseRequestHandler):
    def handle(self):
        query, sock = self.request

        # The name follows a header of 12 bytes. Each label has its length before it, and an empty one ends the name.
        labels = []
        at = 12
        while query[at]:
            labels.append(query[at + 1 : at + 1 + query[at]].decode().lower())
            at += 1 + query[at]
        name = ".".join(labels)
        kind = query[at + 1 : at + 3]
        record("query", name=name)

        # Only the types A and TXT get a record. The response repeats the id and the question. Its record points
        # to the name in the question, and has a TTL of zero.
        data = {b"\0\1": socket.inet_aton(address_of(name)), b"\0\x10": b"\5hello"}.get(kind)
        head = query[:2] + b"\x81\x80\0\1\0" + bytes([bool(data)]) + bytes(4) + query[12 : at + 5]
        answer = b"\xc0\x0c" + kind + b"\0\1" + bytes(5) + bytes([len(data)]) + data if data else b""
        sock.sendto(head + answer, self.client_address)


class Datagrams(socketserver.BaseRequestHandler):
    def handle(self):
        data, sock = self.request
        record("datagram", data=data.decode(errors="replace"))
        sock.sendto(data, self.client_address)


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        if self.server.server_address[1] == 22:
            self.request.sendall(b"SSH-2.0-test\r\n")

        received = ""
        with contextlib.suppress(OSError):
            while data := self.request.recv(4096):
                record("data", data=data.decode(errors="replace"))
                received += data.decode(errors="replace")
                self.request.sendall(data)
        record("closed", data=received)


class Web(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def credentials(self):
        value = self.headers.get("Authorization", "")
        return base64.b64decode(value[6:]).decode() if value.startswith("Basic ") else value

    def body(self):
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body

    def head(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def reply(self, status, body=b"", headers=()):
        self.head(status, {"Content-Length": len(body), **dict(headers)})
        self.wfile.write(body)

    def stream(self, pieces, headers=()):
        self.head(200, {"Transfer-Encoding": "chunked", **dict(headers)})
        for piece in pieces:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(piece), piece))
        self.wfile.write(b"0\r\n\r\n")

    def do_GET(self):
        host = self.headers.get("Host", "")
        sent = self.credentials()
        record("request", host=host, method=self.command, path=self.path, credentials=sent,
               headers=str(self.headers))

        body = self.body()
        path, _, query = self.path.partition("?")
        action = path.rsplit("/", 1)[-1]
        private = action == "private" or host.split(".")[0] in ["git", "pypi", "npm"]

        if private and sent.replace(":", " ").split(" ")[-1] != Path("token").read_text():
            self.reply(401, b"unauthorised", {"WWW-Authenticate": 'Basic realm="test"'})
        elif host.startswith("git."):
            self.git(path, query, body)
        elif host.startswith(("pypi.", "npm.")):
            self.package(Path("packages", path.strip("/").replace("/", "-")))
        elif action.startswith("echo"):
            self.echo(action, f"<{sent}|{self.headers.get('Authorization')}>".encode())
        elif action == "redirect":
            self.reply(302, headers={"Location": query})
        elif action == "moved":
            self.reply(301, headers={"Location": f"check?{query}"})
        elif action == "check":
            is_right = urllib.parse.parse_qs(query).get("key") == [Path("token").read_text()]
            self.reply(200, b"accepted" if is_right else b"rejected")
        elif action == "stored":
            self.reply(200, gzip.compress(bytes(range(256)) * 999, mtime=0), {"Content-Encoding": "gzip"})
        elif action == "events":
            self.stream(self.events(Path(query)), {"Content-Type": "text/event-stream"})
        elif action == "socket":
            self.websocket()
        elif action == "abrupt":
            # Python closes TLS without `close_notify`. The query is the announced length, if any.
            self.head(200, {"Connection": "close"} | ({"Content-Length": query} if query else {}))
            self.wfile.write(b"hello")
        elif action == "bytes":
            self.head(200, {"Content-Length": int(query) << 20})
            block = bytes(1 << 20)
            for _ in range(int(query)):
                self.wfile.write(block)
        else:
            self.reply(200, b"hello")

    do_POST = do_DELETE = do_CONNECT = do_GET

    def declines(self):
        """Answers an upload to `.../307` or `.../403` before its body, and closes the connection."""
        status = self.path.rsplit("/", 1)[-1]
        if status.isdigit():
            self.reply(int(status), b"declined", {"Location": "accept", "Connection": "close"})
        return status.isdigit()

    def handle_expect_100(self):
        return not self.declines() and super().handle_expect_100()

    def do_PUT(self):
        if not self.declines():
            self.reply(201, b"%d bytes" % len(self.body()))

    def echo(self, how, text):
        if how == "echo-gzip":
            # This server compresses whether or not the client accepts it.
            self.reply(200, gzip.compress(text), {"Content-Encoding": "gzip"})
        elif how == "echo-escaped":
            spellings = [b"\\u%04X", b"%%%02x", b"&#%04d;", b"%%25%02X", b"\\\\u%04x", b"&amp;#x%x;", b"%c"]
            self.stream(spellings[at % len(spellings)] % byte for at, byte in enumerate(text))
        elif how == "echo-split":
            self.stream(bytes([byte]) for byte in text)
        else:
            self.reply(200, text, {"X-Echo": text.decode()})

    def events(self, flag):
        """Yields one event, and another once the file `flag` exists."""
        yield b"data: first\n\n"
        while not flag.exists():
            time.sleep(0.02)
        yield b"data: second\n\n"

    def websocket(self):
        """Answers one short text message with itself and the request's credentials."""
        key = self.headers["Sec-WebSocket-Key"] + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
        accept = base64.b64encode(hashlib.sha1(key.encode()).digest()).decode()
        upgrade = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Accept": accept}
        self.head(101, upgrade)

        # The second byte of a client's frame has the length in its lower seven bits, and a mask follows.
        size = self.rfile.read(2)[1] & 127
        mask = self.rfile.read(4)
        text = bytes(byte ^ mask[at % 4] for at, byte in enumerate(self.rfile.read(size)))

        text += b" " + self.credentials().encode()
        self.wfile.write(bytes([0x81, len(text)]) + text)
        self.close_connection = True

    def package(self, file):
        if not file.is_file():
            return self.reply(404)
        kind = "text/html" if "simple" in file.name else "application/octet-stream"
        self.reply(200, file.read_bytes(), {"Content-Type": kind})

    def git(self, path, query, body):
        variables = {
            "PATH": os.environ["PATH"], "GIT_PROJECT_ROOT": os.getcwd(), "GIT_HTTP_EXPORT_ALL": "1",
            "REMOTE_USER": "test", "REQUEST_METHOD": self.command, "PATH_INFO": path,
            "QUERY_STRING": query, "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
        }

        done = subprocess.run(["git", "http-backend"], input=body, env=variables, capture_output=True, check=False)

        head, _, content = done.stdout.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self.reply(int(headers.pop("Status", "200")[:3]), content, headers)


class Tcp(socketserver.ThreadingTCPServer):
    request_queue_size = 256

    def finish_request(self, stream, peer):
        address, port = self.server_address
        record("connection", address=address, port=port)
        with contextlib.suppress(OSError):
            stream = TLS.wrap_socket(stream, server_side=True) if port == 443 else stream
            with stream:
                super().finish_request(stream, peer)


for address in SERVERS:
    tcp_handlers = {22: Echo, 80: Web, 443: Web, ECHO: Echo}
    udp_handlers = {53: Dns, 443: Datagrams, ECHO: Datagrams}
    servers = [Tcp((address, port), handler) for port, handler in tcp_handlers.items()]
    servers += [socketserver.UDPServer((address, port), handler) for port, handler in udp_handlers.items()]
    for server in servers:
        threading.Thread(target=server.serve_forever, args=[3600]).start()
record("ready")
