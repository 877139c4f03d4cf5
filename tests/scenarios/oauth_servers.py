"""A mock of remote MCP servers and their authorisation servers, which checks all that a client sends.

A site is a server at `/SITE/mcp` and its issuer at `/SITE`. The file `SITE.json` has its settings, and
is read for each request. Refresh tokens rotate, and using one twice revokes the grant. Every token
starts with the site's `secret`. Runs in the servers' directory.
"""
import base64
import contextlib
import dataclasses
import hashlib
import http.server
import json
import queue
import secrets
import ssl
import threading
import time
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

from network import INSIDE, PRIVATE

PORT = 8444
ACCOUNT = "user@corp.example"
# A client that every site knows, with its password and its redirect address.
CLIENT, PASSWORD, REDIRECT = "registered", "the-clients-password", "http://localhost:8123/back"
TOOLS = ["read", "write", "echo_token", "stream_token", "expire"]


@dataclasses.dataclass
class Grant:
    client: str
    resource: str
    scope: str
    challenge: str
    redirect: str
    access: str | None = None
    refresh: str | None = None


REDIRECTS = {CLIENT: [REDIRECT]}
# The grants, by their codes and by all of their tokens.
GRANTS: dict[str, Grant] = {}
# The messages for the open stream of each site that speaks the older SSE transport.
STREAMS: dict[str, queue.SimpleQueue[object]] = {}


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Site(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None:
        pass

    def setting(self, name: str, default: Any = None) -> Any:
        return json.loads(Path(f"{self.site}.json").read_text()).get(name, default)

    def record(self, kind: str, **fields: object) -> None:
        with open("events", "ab", buffering=0) as events:
            events.write(json.dumps({"kind": kind, "site": self.site, **fields}).encode() + b"\n")

    def reply(self, status: int, body: object = None, headers: dict[str, str] | None = None) -> None:
        content = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in ({"Content-Type": "application/json", "Content-Length": str(len(content))} | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()

        # Both `/SITE/ACTION` and `/.well-known/ACTION/SITE` have the action in the second place.
        parts = [*path.split("/")[1:], "", ""]
        self.site = parts[2] if parts[0] == ".well-known" else parts[0]
        if not Path(f"{self.site}.json").exists():
            return self.reply(404)
        self.server_origin = f"https://{self.setting('server_host')}:{PORT}"
        self.resource = f"{self.server_origin}/{self.site}/mcp"
        self.issuer = f"https://{self.setting('issuer_host')}:{PORT}/{self.site}"

        if location := self.setting("moved", {}).get(parts[1]):
            return self.reply(307, headers={"Location": location})
        actions = {
            "oauth-protected-resource": self.describe_resource,
            "oauth-authorization-server": self.describe_issuer,
            "register": lambda: self.register(json.loads(body)),
            "authorize": lambda: self.authorize(dict(parse_qsl(query))),
            "token": lambda: self.token(dict(parse_qsl(body))),
            "revoke": lambda: self.revoke(dict(parse_qsl(body))),
            "mcp": lambda: self.mcp(body),
        }
        actions.get(parts[1], lambda: self.reply(404))()

    do_POST = do_DELETE = do_GET

    def describe_resource(self) -> None:
        metadata = {"resource": self.resource, "authorization_servers": [self.issuer], "scopes_supported": ["read"]}
        self.reply(200, metadata | self.setting("resource_metadata", {}))

    def describe_issuer(self) -> None:
        endpoints = {"authorization": "authorize", "token": "token", "registration": "register", "revocation": "revoke"}
        metadata = {f"{name}_endpoint": f"{self.issuer}/{path}" for name, path in endpoints.items()}
        metadata |= {"issuer": self.issuer, "response_types_supported": ["code"], "code_challenge_methods_supported": ["S256"],
                     "authorization_response_iss_parameter_supported": True}
        self.reply(200, metadata | self.setting("issuer_metadata", {}))

    def register(self, request: dict[str, Any]) -> None:
        client = secrets.token_hex(8)
        REDIRECTS[client] = request["redirect_uris"]
        self.record("registered")
        self.reply(201, request | {"client_id": client})

    def authorize(self, request: dict[str, str]) -> None:
        """Lets the user consent at once."""
        is_known = request["redirect_uri"] in REDIRECTS.get(request["client_id"], [])
        if not is_known or request["code_challenge_method"] != "S256":
            return self.reply(400)

        code = secrets.token_hex(8)
        GRANTS[code] = Grant(request["client_id"], request["resource"], request.get("scope", ""),
                             request["code_challenge"], request["redirect_uri"])
        answer = {"code": code, "state": request["state"], "iss": self.issuer} | self.setting("answer", {})
        self.reply(302, headers={"Location": f"{request['redirect_uri']}?{urlencode(answer)}"})

    def client(self, form: dict[str, str]) -> str | None:
        if self.headers["Authorization"] == "Basic " + base64.b64encode(f"{CLIENT}:{PASSWORD}".encode()).decode():
            return CLIENT
        return None if form.get("client_id") == CLIENT else form.get("client_id")

    def token(self, form: dict[str, str]) -> None:
        if self.setting("is_down"):
            return self.reply(503, b"down")

        if form["grant_type"] == "refresh_token":
            grant = GRANTS.get(form["refresh_token"])
            is_valid = grant and grant.refresh == form["refresh_token"] and not self.setting("is_revoked")
        else:
            grant = GRANTS.pop(form["code"], None)
            challenge = base64url(hashlib.sha256(form["code_verifier"].encode()).digest())
            is_valid = grant and (grant.challenge, grant.redirect) == (challenge, form["redirect_uri"])

        # Whatever the outcome, the grant's earlier tokens end here.
        if grant:
            grant.access = grant.refresh = None
        if not is_valid or (grant.client, grant.resource) != (self.client(form), form.get("resource")):
            return self.reply(400, {"error": "invalid_grant", "error_description": str(form)})

        grant.access, grant.refresh = (self.setting("secret") + secrets.token_hex(8) for _ in range(2))
        GRANTS[grant.access] = GRANTS[grant.refresh] = grant
        self.record(form["grant_type"])
        while self.setting("holds_tokens"):
            time.sleep(0.02)
        self.reply(200, {"access_token": grant.access, "refresh_token": grant.refresh, "token_type": "Bearer",
                         "expires_in": self.setting("lifetime", 3600),
                         "id_token": f"e30.{base64url(json.dumps({'email': ACCOUNT}).encode())}."})

    def revoke(self, form: dict[str, str]) -> None:
        grant = GRANTS[form["token"]]
        if grant.client == self.client(form):
            grant.access = grant.refresh = None
            self.record("revoked")
        self.reply(200)

    def mcp(self, body: str) -> None:
        if self.command != "POST" and not self.setting("speaks_sse"):
            return self.reply(405)

        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        grant = GRANTS.get(token)
        if not grant or grant.access != token or grant.resource != self.resource:
            self.record("rejected" if token else "anonymous")
            metadata = f"{self.server_origin}/.well-known/oauth-protected-resource/{self.site}/mcp"
            challenge = {"WWW-Authenticate": f'Bearer resource_metadata="{metadata}"'}
            return self.reply(401, headers=challenge if self.setting("challenges", True) else {})

        self.record("authorised")
        if self.command == "GET":
            return self.stream()
        request = json.loads(body)
        if "id" not in request:
            return self.reply(202)
        if request["method"] == "tools/call":
            return self.call(request, grant)
        results = {
            "initialize": {"protocolVersion": "2025-06-18", "capabilities": {"tools": {}}, "serverInfo": {"name": "mock", "version": "1"}},
            "tools/list": {"tools": [{"name": name, "inputSchema": {"type": "object"}} for name in TOOLS]},
        }
        self.answer({"jsonrpc": "2.0", "id": request["id"], "result": results[request["method"]]})

    def stream(self) -> None:
        messages = STREAMS[self.site] = queue.SimpleQueue()
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()

        self.wfile.write(f"event: endpoint\ndata: {self.path}\n\n".encode())
        while True:
            self.wfile.write(f"data: {json.dumps(messages.get())}\n\n".encode())

    def answer(self, message: object) -> None:
        if self.site not in STREAMS:
            return self.reply(200, message)
        STREAMS[self.site].put(message)
        self.reply(202)

    def call(self, request: dict[str, Any], grant: Grant) -> None:
        tool = request["params"]["name"]
        if tool == "write" and "write" not in grant.scope.split():
            return self.reply(403, headers={"WWW-Authenticate": 'Bearer error="insufficient_scope", scope="write"'})

        text = f"got {grant.access}" if tool.endswith("_token") else self.setting("page")
        if tool == "expire":
            grant.access = None

        answer = {"jsonrpc": "2.0", "id": request["id"], "result": {"content": [{"type": "text", "text": text}]}}
        if tool == "stream_token":
            return self.reply(200, f"data: {json.dumps(answer)}\n\n".encode(), {"Content-Type": "text/event-stream"})
        self.answer(answer)


class Server(http.server.ThreadingHTTPServer):
    def server_bind(self) -> None:
        # The base class would look up the address's name.
        self.socket.bind(self.server_address)

    def finish_request(self, stream: Any, peer: Any) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain("server.pem", "key.pem")
        with contextlib.suppress(OSError), tls.wrap_socket(stream, server_side=True) as secure:
            super().finish_request(secure, peer)


if __name__ == "__main__":
    for server in [Server((address, PORT), Site) for address in [INSIDE, PRIVATE]]:
        threading.Thread(target=server.serve_forever).start()
    Path("oauth-ready").touch()
    threading.Event().wait()
