"""A registry on loopback with small packages for Python, Node.js and Rust.

Each has `greeting` 1.0.0 and 2.0.0, and `extra` 1.0.0, which needs `leaf`. The two versions of `greeting` have
different files, and a leftover of the first hides the second, so a mixed installation gives a wrong answer.
"""
import base64
import functools
import hashlib
import http.server
import io
import json
import tarfile
import threading
import zipfile
from pathlib import Path

import harness

PORT = 4873
URL = f"http://127.0.0.1:{PORT}"
# Each is a name, a version and the names of its dependencies.
PACKAGES = [("greeting", "1.0.0", []), ("greeting", "2.0.0", []), ("extra", "1.0.0", ["leaf"]), ("leaf", "1.0.0", [])]


def tarball(top: str, files: dict[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(f"{top}/{name}")
            member.size = len(text)
            member.mode = 0o755 if text.startswith("#!") else 0o644
            archive.addfile(member, io.BytesIO(text.encode()))
    return buffer.getvalue()


def wheel(name: str, version: str, needs: list[str]) -> bytes:
    info = f"{name}-{version}.dist-info"
    module = f"{name}/__init__.py" if version == "1.0.0" else f"{name}.py"
    requirements = "".join(f"Requires-Dist: {other}\n" for other in needs)
    files = {
        module: f"VERSION = '{version}'\ndef main(): print(VERSION)\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requirements}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
    }

    digests = {path: base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()) for path, text in files.items()}
    record = "".join(f"{path},sha256={digests[path].decode().rstrip('=')},{len(text)}\n" for path, text in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n"

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for path, text in files.items():
            archive.writestr(path, text)
    return buffer.getvalue()


class Registry:
    def __init__(self) -> None:
        # The type and the body of each response, by path.
        self.pages: dict[str, tuple[str, bytes]] = {}
        self.append("/cargo/config.json", "application/json", json.dumps({"dl": f"{URL}/crates"}).encode())
        for name, version, needs in PACKAGES:
            self.add_wheel(f"{name}-{version}-py3-none-any.whl", wheel(name, version, needs))
            self.add_npm(name, version, needs)
            self.add_crate(name, version, needs)

        server = http.server.ThreadingHTTPServer(("127.0.0.1", PORT), functools.partial(Handler, self.pages))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        harness.cleanup.callback(server.server_close)
        harness.cleanup.callback(server.shutdown)

    def append(self, path: str, kind: str, body: bytes) -> None:
        self.pages[path] = (kind, self.pages.get(path, (kind, b""))[1] + body)

    def add_wheel(self, filename: str, content: bytes) -> None:
        self.append(f"/files/{filename}", "application/octet-stream", content)
        link = f'<a href="/files/{filename}#sha256={hashlib.sha256(content).hexdigest()}">{filename}</a>\n'
        project = filename.partition("-")[0].replace("_", "-")
        self.append(f"/simple/{project}/", "text/html", link.encode())

    def add_wheels(self, folder: Path) -> None:
        for path in folder.glob("*.whl"):
            if f"/files/{path.name}" not in self.pages:
                self.add_wheel(path.name, path.read_bytes())

    def add_npm(self, name: str, version: str, needs: list[str]) -> None:
        manifest = {"name": name, "version": version, "main": "main", "bin": {name: "cli.js"},
                    "dependencies": dict.fromkeys(needs, "^1.0.0")}
        content = tarball("package", {
            "package.json": json.dumps(manifest),
            "main.js" if version == "1.0.0" else "main/index.js": f"module.exports = '{version}';\n",
            "cli.js": "#!/usr/bin/env node\nconsole.log(require('./main'));\n",
        })
        path = f"/npm/{name}/-/{name}-{version}.tgz"
        self.append(path, "application/octet-stream", content)

        dist = {"tarball": URL + path, "shasum": hashlib.sha1(content).hexdigest(),
                "integrity": "sha512-" + base64.b64encode(hashlib.sha512(content).digest()).decode()}
        # The package's document lists all of its versions, so it replaces that of an earlier version.
        _, earlier = self.pages.pop(f"/npm/{name}", ("", b'{"versions": {}}'))
        versions = json.loads(earlier)["versions"] | {version: manifest | {"dist": dist}}
        document = {"name": name, "dist-tags": {"latest": version}, "versions": versions,
                    "time": dict.fromkeys(versions, "2020-01-01T00:00:00.000Z")}
        self.append(f"/npm/{name}", "application/json", json.dumps(document).encode())

    def add_crate(self, name: str, version: str, needs: list[str]) -> None:
        dependencies = "".join(f'{other} = "1"\n' for other in needs)
        content = tarball(f"{name}-{version}", {
            "Cargo.toml": f'[package]\nname = "{name}"\nversion = "{version}"\nedition = "2021"\n'
                          f"[dependencies]\n{dependencies}",
            "src/lib.rs": f'pub const VERSION: &str = "{version}";\n',
        })
        self.append(f"/crates/{name}/{version}/download", "application/octet-stream", content)

        edges = [{"name": other, "req": "^1", "features": [], "optional": False, "default_features": True,
                  "target": None, "kind": "normal"} for other in needs]
        line = {"name": name, "vers": version, "deps": edges, "features": {}, "yanked": False,
                "cksum": hashlib.sha256(content).hexdigest()}
        self.append(f"/cargo/{name[:2]}/{name[2:4]}/{name}", "text/plain", f"{json.dumps(line)}\n".encode())


class Handler(http.server.BaseHTTPRequestHandler):
    def __init__(self, pages: dict[str, tuple[str, bytes]], *request: object) -> None:
        self.pages = pages
        super().__init__(*request)

    def do_HEAD(self) -> bytes:
        kind, body = self.pages.get(self.path, ("text/plain", b""))
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        return body

    def do_GET(self) -> None:
        self.wfile.write(self.do_HEAD())

    def log_message(self, *_: object) -> None:
        pass


registry = functools.cache(Registry)
