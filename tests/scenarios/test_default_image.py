"""The image of a sandbox that names none, and images of another architecture."""
import functools
import http.server
import json
import ssl
import threading
import unittest
from pathlib import Path

import harness
import images
from clusters import Fleet
from harness import long_only, run
from mcp_client import Stdio
from network import network, unique
from projects import SMALL, Project
from registries import PLAIN, Proxy, registry

GENERAL = "node:22-bookworm"
# Docker Hub's host. Here it is an address on this namespace's loopback device.
HUB, HUB_ADDRESS = "registry-1.docker.io", "11.78.0.1"
# Like the entrypoint of the real image, this takes a missing command for a script.
ENTRYPOINT = '#!/bin/sh\ncommand -v "$1" >/dev/null || set -- echo a script for node: "$@"\nexec "$@"\n'


@functools.cache
def fleet():
    return Fleet("default-image", 7720, node=f'private_registries = ["{PLAIN}"]\n')


def image(name):
    config = {"Entrypoint": ["/entrypoint"], "Cmd": ["cat", "/name"]}
    return images.build(name, files={"/name": name, "/entrypoint": ENTRYPOINT}, config=config)


def publish(layout, repository, tag):
    for blob in (layout / "blobs/sha256").iterdir():
        registry().put_blob(repository, blob.read_bytes())
    digest = json.loads((layout / "index.json").read_text())["manifests"][0]["digest"]
    registry().put_manifest(repository, json.loads((layout / "blobs" / digest.replace(":", "/")).read_text()), tag)


def serve_as_hub(test):
    """Serves the loopback registry under Docker Hub's name, until the end of a test."""
    folder = network().folder
    run("openssl", "req", "-new", "-key", "key.pem", "-subj", "/CN=hub", "-addext", f"subjectAltName=DNS:{HUB}",
        "-addext", "basicConstraints=CA:FALSE", "-CA", "ca.pem", "-CAkey", "ca.key", "-out", "hub.pem", cwd=folder)
    run("ip", "address", "replace", f"{HUB_ADDRESS}/32", "dev", "lo")
    hosts = Path("/etc/hosts")
    test.addCleanup(hosts.write_text, hosts.read_text())
    hosts.write_text(f"{hosts.read_text()}{HUB_ADDRESS} {HUB}\n")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "hub.pem", folder / "key.pem")
    server = http.server.ThreadingHTTPServer((HUB_ADDRESS, 443), Proxy)
    server.registry, server.socket = registry(), context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    test.addCleanup(server.server_close)
    test.addCleanup(server.shutdown)


class DefaultImage(unittest.TestCase):
    def test_the_first_run_pulls_the_general_image_and_says_so_once(self):
        user = fleet().user(unique())
        serve_as_hub(self)
        project = Project({".devcontainer.json": '{"image": "base:1"}'}, user)
        failed = project.sh("true", check=False)
        for text in [f"could not pull the default image {GENERAL}", "--image REF", "--default-image"]:
            self.assertIn(text, failed.err)
        self.assertEqual((failed.returncode, user.json("ls")), (125, []))

        publish(image("general"), "library/node", "22-bookworm")
        first = project.sh("cat /name | tee seen")
        self.assertEqual((first.out, project.read("seen")), ("general", "general"))
        self.assertEqual(first.err.count(f"using the default image {GENERAL}; `--image REF`"), 1)
        self.assertIn("--devcontainer", first.err)
        self.assertNotIn("default image", project.sh("true").err)
        self.assertEqual(project.tow("run").out, "general")
        self.assertEqual(project.tow("run", "--", "cargo", check=False).returncode, 127)
        named = project.tow("run", "--rm", *SMALL, "--image", GENERAL, "--", "cargo")
        self.assertEqual((named.out, "default image" in named.err), ("a script for node: cargo", False))
        self.assertIn("it would be placed", project.tow("why", "--placement", *SMALL).out)

    @long_only
    def test_the_projects_default_follows_the_flag_and_the_folder(self):
        operator, name = fleet().operator, unique()
        first, second = (f"{PLAIN}/{name}:{tag}" for tag in "12")
        for tag in "12":
            publish(image(f"team-{tag}"), name, tag)
        operator.tow("project", "create", name, "--description=kept", "--default-image", first)
        user = fleet().user(name)
        project = Project({}, user)
        created = project.sh("cat /name")
        self.assertEqual(created.out, "team-1")
        self.assertIn(f"using {first}, the default image of project {name}", created.err)

        self.assertIn("operator", user.tow("project", "set", name, "--default-image", second, check=False).err)
        self.assertIn("only its user", operator.tow("project", "set", name, "--default-image=local", check=False).err)
        operator.tow("project", "set", name, "--default-image", second)
        self.assertEqual([(it["default_image"], it["description"]) for it in user.json("project", "ls")], [(second, "kept")])
        self.assertIn(f"default_image={second}", operator.tow("audit", "ls", "--json").out)
        kept = project.sh("cat /name")
        self.assertEqual((kept.out, kept.err), ("team-1", ""))
        self.assertEqual(project.sh("cat /name", "--rm").out, "team-2")
        self.assertEqual([it["image"] for it in user.json("create", "-n2", *SMALL)], [second] * 2)
        server = Stdio(user.command("mcp", "serve", "--no-sync", *SMALL), user.env, project.path)
        self.addCleanup(server.close)
        self.assertEqual(server.call("sandbox_list")["images"][0], second)
        self.assertEqual(server.call("sandbox_create")["image"], second)

        configured = Project({"towline.toml": f'image = "{first}"'}, user)
        self.assertEqual(configured.sh("cat /name", "--rm").out, "team-1")
        self.assertEqual(configured.sh("cat /name", "--rm", "--image", second).out, "team-2")
        strict = user.policy('[images]\nrequire = ["signature"]')
        self.assertIn("signature", project.sh("true", "--rm", "--policy", strict, check=False).err)

        operator.tow("project", "set", name, "--default-image=")
        self.assertEqual([it["default_image"] for it in user.json("project", "ls")], [None])


class Architecture(unittest.TestCase):
    @long_only
    def test_an_arm64_image_is_refused_before_its_upload_or_else_by_the_node(self):
        user = fleet().user(unique())
        stated = user.json("node", "inspect", "n1") + user.json("image", "inspect", "base:1")
        self.assertEqual([it["architecture"] for it in stated], ["amd64"] * 2)
        layout, archive = images.build("arm", architecture="arm64"), harness.root / "arm.tar"
        run("tar", "-cf", archive, "-C", layout, ".")
        # The file is refused without any cluster.
        offline = user.command("--context=missing", "image", "import", archive, "arm:1")
        for refused in [run(*offline, env=user.env, check=False),
                        user.tow("image", "import", layout, "arm:1", check=False),
                        user.tow("image", "import", "-", "arm:1", input=archive.read_bytes(), check=False)]:
            self.assertRegex(refused.err, "is for linux/arm64, .* `--platform linux/amd64`")
        self.assertEqual([it["name"] for it in user.json("image", "ls")], ["base:1"])
