"""Debian's registry on loopback, and a proxy for it that has the referrers API and can fail."""
import contextlib
import functools
import hashlib
import http.client
import http.server
import json
import subprocess
import threading

import harness
from harness import run, wait_for

PLAIN, MODERN = "127.0.0.1:5101", "127.0.0.1:5102"
INDEX, MANIFEST = (f"application/vnd.oci.image.{kind}.v1+json" for kind in ["index", "manifest"])


def digest_of(content):
    return "sha256:" + hashlib.sha256(content).hexdigest()


def request(method, path, body=None, headers=()):
    """Returns the status, headers and body of a request to Debian's registry."""
    with contextlib.closing(http.client.HTTPConnection(PLAIN, timeout=harness.TIMEOUT)) as connection:
        connection.request(method, path, body, {"Accept": f"{INDEX}, {MANIFEST}"} | dict(headers))
        response = connection.getresponse()
        return response.status, response.getheaders(), response.read()


class Proxy(http.server.BaseHTTPRequestHandler):
    def answer(self):
        registry = self.server.registry
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        repository, kind, name = self.path.split("?")[0].rsplit("/", 2)

        if registry.refuses(self.command, self.path, body):
            status = 400
            headers = []
            content = b""
        elif kind == "referrers":
            listed = list(registry.referrers.get((repository, name), {}).values())
            content = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": listed}).encode()
            status = 200
            headers = [("Content-Type", INDEX), ("Content-Length", len(content))]
        else:
            status, headers, content = request(self.command, self.path, body, self.headers.items())

        # The registry behind the proxy has no referrers API, so the proxy records each manifest with a subject.
        if (self.command, kind, status) == ("PUT", "manifests", 201) and "subject" in (manifest := json.loads(body)):
            entry = {key: manifest[key] for key in ["mediaType", "artifactType", "annotations"] if key in manifest}
            entry |= {"digest": digest_of(body), "size": len(body)}
            subject = manifest["subject"]["digest"]
            registry.referrers.setdefault((repository, subject), {})[entry["digest"]] = entry
            headers.append(("OCI-Subject", subject))

        self.send_response(status)
        for header in headers:
            if header[0] != "Transfer-Encoding":
                self.send_header(*header)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = answer

    def log_message(self, *_):
        pass


class Registry:
    """One storage, served at `PLAIN` without the referrers API and at `MODERN` with it."""

    def __init__(self):
        self.folder = harness.root / "loopback-registry"
        self.referrers = {}
        # Decides which requests the proxy refuses, from their method, path and body.
        self.refuses = lambda *_: False

        self.folder.mkdir()
        (self.folder / "config.yml").write_text(
            f"version: 0.1\nstorage: {{filesystem: {{rootdirectory: .}}}}\nhttp: {{addr: '{PLAIN}'}}\n")
        with open(self.folder / "output", "w") as log:
            server = subprocess.Popen(["docker-registry", "serve", "config.yml"], cwd=self.folder, stdout=log, stderr=log)
        harness.cleanup.callback(server.wait)
        harness.cleanup.callback(server.kill)
        wait_for("the registry", lambda: run("curl", "-sf", f"http://{PLAIN}/v2/", check=False).out)

        proxy = http.server.ThreadingHTTPServer(("127.0.0.1", int(MODERN.split(":")[1])), Proxy)
        proxy.registry = self
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        harness.cleanup.callback(proxy.server_close)
        harness.cleanup.callback(proxy.shutdown)

    def file(self, digest):
        """Returns the file in which the registry stores a blob or a manifest."""
        name = digest.removeprefix("sha256:")
        return self.folder / "docker/registry/v2/blobs/sha256" / name[:2] / name / "data"

    def manifest(self, repository, name):
        """Returns the digest and the content of a manifest, or None."""
        status, _, body = request("GET", f"/v2/{repository}/manifests/{name}")
        return (digest_of(body), json.loads(body)) if status == 200 else None

    def put_blob(self, repository, content):
        location = dict(request("POST", f"/v2/{repository}/blobs/uploads/")[1])["Location"]
        path = location.removeprefix(f"http://{PLAIN}") + f"&digest={digest_of(content)}"
        assert request("PUT", path, content)[0] == 201
        return {"digest": digest_of(content), "size": len(content)}

    def put_manifest(self, repository, document, tag=None):
        body = json.dumps(document).encode()
        path = f"/v2/{repository}/manifests/{tag or digest_of(body)}"
        status, _, said = request("PUT", path, body, {"Content-Type": document.get("mediaType", MANIFEST)})
        assert status == 201, said
        return {"digest": digest_of(body), "size": len(body)}


registry = functools.cache(Registry)
