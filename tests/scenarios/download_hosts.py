"""Stands in for Go's module proxy and GitHub's LFS service, which send clients on to other hosts.

    download_hosts.py ADDRESS

Runs in the directory of servers.py, and appends each request to its `events`.
"""
import http.server
import io
import json
import ssl
import sys
import zipfile

MODULE = "corp.example/large"
GO_MOD = f"module {MODULE}\n".encode()
ARCHIVE = "/proxy-golang-org-prod/8e29-corp.example:large-v1.0.0.zip?Expires=1&Signature=a%2Fb%3D"


def record(kind, **fields):
    with open("events", "a") as events:
        events.write(json.dumps({"kind": kind, **fields}) + "\n")


def archive():
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as files:
        files.writestr(f"{MODULE}@v1.0.0/go.mod", GO_MOD)
        files.writestr(f"{MODULE}@v1.0.0/data", bytes(8 << 20))
    return content.getvalue()


def with_actions(entry):
    upload = f"https://github-cloud.s3.amazonaws.com/alambic/media/{entry['oid']}"
    verify = f"https://lfs.github.com/acme/app/objects/{entry['oid']}/verify"
    return entry | {"authenticated": True, "actions": {"upload": {"href": upload}, "verify": {"href": verify}}}


class Hosts(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def reply(self, status, body=b"", **headers):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), "Content-Type": "application/json", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        host = self.headers["Host"]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        record("download", host=host, method=self.command, path=self.path)

        if host == "proxy.golang.org" and self.path.endswith(".zip"):
            self.reply(302, Location=f"https://storage.googleapis.com{ARCHIVE}")
        elif host == "proxy.golang.org":
            self.reply(200, GO_MOD if self.path.endswith(".mod") else b'{"Version": "v1.0.0"}')
        elif self.path == ARCHIVE:
            self.reply(200, archive())
        elif self.path.endswith("/objects/batch"):
            objects = [with_actions(entry) for entry in json.loads(body)["objects"]]
            self.reply(200, json.dumps({"objects": objects}).encode())
        else:
            self.reply(200, b"{}")

    do_POST = do_PUT = do_GET


server = http.server.ThreadingHTTPServer((sys.argv[1], 443), Hosts)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("downloads.pem", "key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
record("downloads-ready")
server.serve_forever()
