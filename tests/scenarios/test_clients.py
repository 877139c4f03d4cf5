"""Real clients work through an allow list, with a secret injected and without any set-up."""
import base64
import functools
import hashlib
import io
import json
import shutil
import tarfile
import unittest
import zipfile

import harness
from clusters import embedded
from harness import HERE, PYTHON, long_only, run, wait_for
from network import ECHO, INSIDE, network, unique

POLICY = f"""
[egress]
allow = ["*.corp.example", "git.forge.example", "pypi.forge.example", "npm.forge.example",
         "h2.forge.example", "db.storage.example:{ECHO}", "{INSIDE}:{ECHO}"]
deny = ["hr.corp.example"]
http = [{{ host = "api.forge.example", methods = ["GET"], path = "/repos/acme/**" }}]
"""
HOSTS = [f"{name}.forge.example" for name in ["api", "git", "pypi", "npm", "h2"]]
API = "https://api.forge.example/repos/acme"
BEARER = '-H "Authorization: Bearer $TOKEN"'


@functools.cache
def workstation():
    """Returns a sandbox of this machine's own system, with the policy `corp` and a secret."""
    embedded().secret("TOKEN", *HOSTS)
    return embedded().create("--policy", embedded().policy(POLICY, "corp"), "--secret=TOKEN", image="local")


def publish(name, content):
    (network().folder / "packages").mkdir(exist_ok=True)
    (network().folder / "packages" / name).write_bytes(content)


def needs(program):
    return unittest.skipUnless(shutil.which(program, path=harness.PATH), "the suite policies installs it")


class Clients(unittest.TestCase):
    def setUp(self):
        self.box = workstation()

    def test_curl(self):
        for version in ["--http1.1", "--http2"]:
            self.assertEqual(self.box.curl(f"{version} {BEARER} {API}/private"), "hello 200")
        self.assertEqual(self.box.sh(f"curl -so /dev/null -w '%{{http_version}}' {API}/a"), "2")
        self.assertEqual(self.box.curl(f"{API}/private"), "unauthorised 401")

    def test_only_inspected_hosts_are_terminated_and_the_image_s_roots_stay_trusted(self):
        issuer = lambda url: self.box.sh(f"curl -fsv {url} 2>&1 | grep 'issuer:'")
        self.assertIn("test-root", issuer("https://www.corp.example/"))
        self.assertNotIn("test-root", issuer(f"{API}/a"))
        self.assertTrue(self.box.reaches("https://www.corp.example/"))

    def test_git_clones_and_pushes_with_basic_authentication(self):
        origin = network().folder / "repo.git"
        run("git", "init", "--quiet", "--bare", "--initial-branch=main", origin)
        url = "https://git:$TOKEN@git.forge.example/repo.git"
        # A pack above 1 MiB is sent in chunks.
        pushed = self.box.sh(f"""
            cd $(mktemp -d); git init -q -b main one; cd one
            head -c 1500000 /dev/urandom > data; git add data
            git -c user.name=test -c user.email=test@corp.example commit -qm data
            git push -q {url} main
            git clone -q {url} ../two; cmp data ../two/data; git rev-parse HEAD""")
        self.assertEqual(run("git", "-C", origin, "rev-parse", "main").out, pushed)
        refused = self.box.sh(f"git ls-remote {url.replace('$TOKEN', 'guess')} 2>&1 || true")
        self.assertIn("Authentication failed", refused)

    def test_python_with_strict_verification(self):
        script = f"""if True:
            import os, ssl, urllib.request
            from pip._vendor import requests
            url, headers = "{API}/private", {{"Authorization": "Bearer " + os.environ["TOKEN"]}}
            strict = ssl.create_default_context()
            strict.verify_flags |= ssl.VERIFY_X509_STRICT
            request = urllib.request.Request(url, headers=headers)
            print(urllib.request.urlopen(request, context=strict).read().decode())
            print(requests.get(url, headers=headers).text)"""
        self.assertEqual(self.box.exec(PYTHON, "-c", script).out, "hello\nhello")

    def test_pip(self):
        wheel, name = io.BytesIO(), "greeting-1-py3-none-any.whl"
        with zipfile.ZipFile(wheel, "w") as archive:
            archive.writestr("greeting.py", "print('hello')")
            for file, text in [("METADATA", "Metadata-Version: 2.1\nName: greeting\nVersion: 1\n"),
                               ("WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n"), ("RECORD", "")]:
                archive.writestr(f"greeting-1.dist-info/{file}", text)
        publish(name, wheel.getvalue())
        publish("simple-greeting", f'<!DOCTYPE html><a href="/{name}">{name}</a>'.encode())
        # This machine's own pip.conf may name other indexes.
        self.assertEqual(self.box.sh(f"""
            cd $(mktemp -d); export PIP_CONFIG_FILE=/dev/null
            {PYTHON} -m pip install -q --disable-pip-version-check --target . greeting \
                --index-url https://pip:$TOKEN@pypi.forge.example/simple >&2
            {PYTHON} -m greeting"""), "hello")

    @long_only
    @needs("npm")
    def test_npm(self):
        package, manifest = io.BytesIO(), {"name": "greeting", "version": "1.0.0"}
        with tarfile.open(fileobj=package, mode="w:gz") as archive:
            for file, text in [("package.json", json.dumps(manifest)), ("index.js", "console.log('hello')")]:
                entry = tarfile.TarInfo(f"package/{file}")
                entry.size = len(text)
                archive.addfile(entry, io.BytesIO(text.encode()))
        digest = base64.b64encode(hashlib.sha512(package.getvalue()).digest()).decode()
        dist = {"tarball": "https://npm.forge.example/greeting.tgz", "integrity": f"sha512-{digest}"}
        publish("greeting.tgz", package.getvalue())
        publish("greeting", json.dumps({"name": "greeting", "dist-tags": {"latest": "1.0.0"},
                                        "versions": {"1.0.0": manifest | {"dist": dist}}}).encode())
        # This machine's own npmrc may name another registry or CA.
        self.assertEqual(self.box.sh("""
            cd $(mktemp -d); echo {} > package.json
            echo '//npm.forge.example/:_authToken=${TOKEN}' > .npmrc
            npm install --globalconfig /dev/null --no-audit --no-update-notifier --fetch-retries 0 \
                --registry https://npm.forge.example/ greeting >&2
            node -e 'require("greeting")'"""), "hello")

    @needs("node")
    def test_node(self):
        script = f"""fetch("{API}/private", {{headers: {{authorization: "Bearer " + process.env.TOKEN}}}})
            .then(response => response.text()).then(console.log)"""
        self.assertEqual(self.box.exec("node", "-e", script).out, "hello")

    @needs("node")
    def test_an_http2_server(self):
        network().serve("h2", harness.NODE, HERE / "h2.js", INSIDE)
        wait_for("the server", lambda: network().events("h2"))
        for version in ["--http1.1", "--http2"]:
            answer = self.box.curl(f"{version} {BEARER} https://h2.forge.example:8443/")
            self.assertRegex(answer, r"^authorised Bearer \*+ 200$")

    @long_only
    @needs("javac")
    def test_java(self):
        source = f"""import java.net.http.*;
            class Get {{ public static void main(String[] none) throws Exception {{
                var request = HttpRequest.newBuilder(java.net.URI.create("{API}/private"))
                    .header("Authorization", "Bearer " + System.getenv("TOKEN")).build();
                var body = HttpResponse.BodyHandlers.ofString();
                System.out.println(HttpClient.newHttpClient().send(request, body).body());
            }} }}"""
        self.assertEqual(self.box.sh("cd $(mktemp -d); cat > Get.java; java Get.java", input=source), "hello")

    def test_an_abrupt_close_ends_a_response_unless_bytes_are_missing(self):
        for version in ["--http1.1", "--http2"]:
            curl = f"curl -sS {version} {API}/abrupt"
            self.assertEqual(self.box.sh(curl), "hello")
            self.assertEqual(self.box.sh(f"{curl}?5"), "hello")
            self.assertEqual(self.box.sh(f"{curl}?6 > /dev/null || echo failed"), "failed")

    def test_server_sent_events_stream(self):
        flag = unique()
        self.box.background(f"curl -sN {BEARER} '{API}/events?{flag}' > /tmp/events")
        received = lambda: self.box.sh("cat /tmp/events || true").split()
        wait_for("the first event", lambda: received() == ["data:", "first"])
        (network().folder / flag).touch()
        wait_for("the second event", lambda: received()[-1] == "second")

    @long_only
    def test_a_websocket_streams_and_is_masked(self):
        request = ("GET /repos/acme/socket HTTP/1.1\r\nHost: api.forge.example\r\nUpgrade: websocket\r\n"
                   "Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\nAuthorization: Bearer $TOKEN\r\n"
                   "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n")
        reply = self.box.probe("api.forge.example", 443, request, tls=True,
                               then=[["\r\n\r\n", "\x81\x84\0\0\0\0ping"]])
        self.assertIn(" 101 ", reply)
        self.assertIn("ping Bearer " + "*" * len(network().token), reply)
