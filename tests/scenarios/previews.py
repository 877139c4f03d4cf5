"""A program that opens previews, and sandboxes that serve them."""
import http.client
import json
import socket
import ssl
from urllib.parse import urlsplit

from harness import HERE, PYTHON, TIMEOUT, wait_for
from network import network


def serve(client, *flags, ports=(8000, 8001), **shape):
    """Returns a new sandbox in which preview_server.py listens."""
    box = client.create(*flags, image="local", **shape)
    source = (HERE / "preview_server.py").read_text()
    client.tow("exec", "--no-sync", "--detach", box.name, "--", PYTHON, "-Ic", source, *ports)
    wait_for("the server", lambda: f":{ports[-1]:04X} " in box.sh("cat /proc/net/tcp"))
    return box


class Preview:
    """A new share of a sandbox's port, which is reached at the ingress on `address`."""

    def __init__(self, box, port=8000, *flags, client=None):
        [self.view] = (client or box.client).json("share", box.name, port, *flags)
        self.id = self.view["id"]
        self.url = self.view["url"]
        self.token = self.view["token"]
        self.parts = urlsplit(self.url)
        self.origin = f"{self.parts.scheme}://{self.parts.netloc}"
        self.address = "127.0.0.1"

    def connect(self):
        tcp = socket.create_connection((self.address, self.parts.port), TIMEOUT)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.parts.scheme == "http":
            return tcp
        return ssl.create_default_context(cafile=network().ca).wrap_socket(tcp, server_hostname=self.parts.hostname)

    def send(self, line, headers=(), body=b""):
        """Sends a request on a new connection, with the token unless a header replaces it."""
        sent = {"Host": self.parts.netloc, "X-Towline-Token": self.token, "Content-Length": len(body) or None}
        lines = [f"{name}: {value}\r\n" for name, value in (sent | dict(headers)).items() if value is not None]
        connection = self.connect()
        connection.sendall(f"{line} HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + body)
        return connection

    def open(self, line="GET /", headers=(), body=b""):
        """Returns the response, whose body is in `text`."""
        with self.send(line, headers, body) as connection, response_on(connection) as response:
            response.text = response.read().decode()
            return response

    def status(self, token=None):
        return self.open(headers={"X-Towline-Token": self.token if token is None else token}).status

    def json(self, *request, **options):
        response = self.open(*request, **options)
        assert response.status == 200, f"{response.status} {response.text}"
        return json.loads(response.text)

    def upgrade(self):
        """Returns the status of a WebSocket's handshake, and its connection."""
        connection = self.send("GET /upgrade", {"Connection": "Upgrade", "Upgrade": "websocket"})
        with response_on(connection) as response:
            return response.status, connection


def response_on(connection):
    response = http.client.HTTPResponse(connection)
    response.begin()
    return response


def echoes(connection):
    """Returns whether an upgraded connection is still open."""
    try:
        connection.sendall(b"ping")
        return connection.recv(4) == b"ping"
    except (ConnectionError, ssl.SSLError):
        return False
