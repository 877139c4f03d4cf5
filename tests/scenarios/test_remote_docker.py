"""`tow docker` with Debian's unmodified Docker client, and `tow build` with dockerd."""
import json
import signal
import socket
import stat
import tarfile
import unittest
from pathlib import Path

import harness
import images
from clusters import embedded
from container_images import archive, imported
from harness import long_only, run, wait_for
from network import unique
from projects import Project

VM = ["--cpus=2", "--memory=1g", "--disk=4g"]


class Socket(unittest.TestCase):
    """The daemon is a script that answers only after the client has closed its direction."""

    def test_connections_are_forwarded_while_the_command_runs(self):
        # The link is absolute, as in Debian's images.
        daemon = """#!/bin/sh
            mkdir -p /var; ln -s /run /var/run
            exec socat -t 60 UNIX-LISTEN:/var/run/docker.sock,fork 'SYSTEM:read line; echo ok; wc -c'"""
        image = images.build("socat", programs=["/usr/bin/socat"], files={"/daemon": daemon})
        embedded().tow("image", "import", image, "socat:1")
        project, sandbox = Project({}), embedded().create(image="socat:1")
        missing = project.tow("docker", sandbox.name, check=False)
        self.assertEqual(missing.returncode, 125)
        self.assertIn("nothing in the sandbox listens on /var/run/docker.sock", missing.err)
        sandbox.background("/daemon")
        wait_for("the daemon", lambda: sandbox.sh("ls /run/docker.sock || true"))

        serving = project.start("docker", sandbox.name)
        url = serving.stdout.readline().strip()
        path = Path(url.removeprefix("unix://"))
        self.assertEqual([stat.S_IMODE(it.stat().st_mode) for it in [path, path.parent]], [0o600, 0o700])
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(harness.TIMEOUT)
            client.connect(str(path))
            client.sendall(b"\n" + b"x" * 3_000_000)
            client.shutdown(socket.SHUT_WR)
            self.assertEqual(client.makefile().read().split(), ["ok", "3000000"])
        contexts = lambda: list(Path(embedded().env["HOME"]).glob(".docker/contexts/meta/*/meta.json"))
        self.assertEqual([json.loads(it.read_text())["Endpoints"]["docker"]["Host"] for it in contexts()], [url])
        self.assertIn("another `tow docker`", project.tow("docker", sandbox.name, check=False).err)
        script = 'echo | socat -t 60 - "UNIX:${DOCKER_HOST#unix://}"; exit 7'
        done = project.tow("docker", sandbox.name, "--", "sh", "-c", script, check=False)
        self.assertEqual((done.returncode, done.out.split()), (7, ["ok", "0"]))
        serving.send_signal(signal.SIGINT)
        self.assertEqual((serving.wait(60), path.exists(), contexts()), (0, False, []))


def install_client():
    """Unpacks Debian's Docker client and its plugins from the test image, and returns its path."""
    folder = Path(embedded().env["HOME"], ".docker/cli-plugins")
    folder.mkdir(parents=True)
    with tarfile.open(archive("docker")) as outer, tarfile.open(fileobj=outer.extractfile("layer.tar")) as layer:
        for entry in layer:
            if entry.isfile() and (entry.name == "./usr/bin/docker" or "/cli-plugins/" in entry.name):
                target = folder / Path(entry.name).name
                target.write_bytes(layer.extractfile(entry).read())
                target.chmod(0o755)
    return (folder / "docker").rename(folder.parent / "docker")


@long_only
class Client(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.program, cls.name = install_client(), unique()
        cls.project = Project({"towline.toml": f'image = "{imported("docker")}"', "site/index.html": "first"})
        cls.serving = cls.project.start("docker", "--name", cls.name, *VM)
        assert cls.serving.stdout.readline(), cls.serving.errors.read_text()
        cls.docker("load", "-i", archive("busybox"))

    @classmethod
    def tearDownClass(cls):
        cls.serving.send_signal(signal.SIGINT)
        cls.serving.wait(60)
        cls.project.tow("rm", "--force", cls.name)

    @classmethod
    def docker(cls, *words, **options):
        return run(cls.program, "--context", f"tow-{cls.name}", *words, env=embedded().env, cwd=cls.project.path, **options)

    def until_page(self, port, text):
        wait_for(f"`{text}` on port {port}", lambda: run("curl", "-s", f"http://localhost:{port}/", check=False).out == text)

    def test_build_and_run(self):
        self.project.write({"Dockerfile": "FROM busybox\nCOPY site /site\nRUN echo built >/file\n"})
        self.docker("build", "-t", "app", ".")
        script = "cat /file; wc -c; echo warning >&2; exit 3"
        done = self.docker("run", "--rm", "-i", "app", "sh", "-c", script, input="x" * 1_000_000, check=False)
        self.assertEqual((done.returncode, done.out.split(), done.err), (3, ["built", "1000000"], "warning\n"))

    def test_a_random_port_appears_on_localhost(self):
        self.project.write({"random/index.html": "hello"})
        container = self.docker("run", "-d", "-p", "80", "-v", f"{self.project.path}:/p", "busybox",
                                "httpd", "-f", "-h", "/p").out
        port = self.docker("port", container, "80").out.split()[0].split(":")[-1]
        get = lambda: run("curl", "-s", f"http://localhost:{port}/random/", check=False)
        wait_for("the page", lambda: get().out == "hello")
        self.docker("rm", "-f", container)
        wait_for("the port to close", lambda: get().returncode == 7)

    def test_compose_sees_live_edits(self):
        self.project.write({"compose.yaml": """services:
          web: {image: busybox, command: httpd -f -h /site, volumes: ["./site:/site"], ports: ["18412:80"]}"""})
        self.docker("compose", "up", "-d")
        self.until_page(18412, "first")
        self.project.write({"site/index.html": "second"})
        self.until_page(18412, "second")


@long_only
class Builder(unittest.TestCase):
    def test_dockerd_keeps_its_cache_between_builds(self):
        embedded().tow("image", "tag", imported("docker"), "towline-builder")
        steps = "FROM base:1\nRUN curl -sf https://api.corp.example/ >/page\nCOPY . /app\nARG WORD\nRUN echo $WORD >/word\n"
        project, name = Project({"Dockerfile": steps, ".dockerignore": "*.log", "a.log": ""}), unique()
        built = project.tow("build", *VM, "-t", name, "--build-arg", "WORD=one", ".")
        shown = project.sh("cat /word /page; echo; ls -A /app", "--rm", "--image", name)
        self.assertEqual(shown.out.split(), ["one", "hello", ".dockerignore", "Dockerfile"])
        project.write({"Dockerfile": f"{steps}RUN echo the $((6 * 7)); false\n"})
        failed = project.tow("build", *VM, "-t", name, ".", check=False)
        self.assertEqual(failed.returncode, 1)
        self.assertRegex(failed.err, "(?s)CACHED.*the 42")
        self.assertEqual(embedded().json("image", "inspect", name)[0]["digest"], built.out)
