"""Nodes on small disks collect garbage by themselves, and keep what is needed.

TOWLINE_ROUNDS sets the number of cycles on the 4 GiB disk.
"""
import contextlib
import functools
import http.server
import io
import json
import os
import re
import shutil
import tarfile
import threading
import time
import unittest
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar

import harness
from cluster_processes import CACHE
from clusters import Embedded, Fleet, image
from harness import long_only, run, wait_for
from network import unique
from registries import MANIFEST, digest_of

ROUNDS = int(os.environ.get("TOWLINE_ROUNDS", "500"))
MIB = 1 << 20
ALWAYS = '[gc]\ncollect_below = "100%"\n'


class Registry(http.server.BaseHTTPRequestHandler):
    """Serves the images of `publish`."""

    repositories: ClassVar[dict] = {}

    def do_GET(self):
        words = self.path.split("/")
        body = self.repositories[words[2]].get(words[-1]) if words[2] else b"{}"
        self.send_response(404 if body is None else 200)
        self.send_header("Content-Type", MANIFEST)
        self.send_header("Content-Length", len(body or b""))
        self.end_headers()
        self.wfile.write(body or b"")

    def log_message(self, *_):
        pass


@functools.cache
def registry():
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Registry)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"


@functools.cache
def base_layer():
    layer = max((path.read_bytes() for path in (image() / "blobs/sha256").iterdir()), key=len)
    return digest_of(layer), layer


@contextlib.contextmanager
def publish(mib):
    """Yields the name of a new image, which has that name in `/name` and `mib` MiB of its own."""
    repository = unique()
    name = f"{registry()}/{repository}:1"
    own = io.BytesIO()
    with tarfile.open(fileobj=own, mode="w") as archive:
        for path, content in {"name": name.encode(), "bulk": os.urandom(mib * MIB)}.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    layers = dict([base_layer(), (digest_of(own.getvalue()), own.getvalue())])
    config = json.dumps({"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"]},
                         "rootfs": {"type": "layers", "diff_ids": list(layers)}}).encode()
    blobs = layers | {digest_of(config): config}
    describe = lambda kind, digest: {
        "mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(blobs[digest])}
    manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": describe("config.v1+json", digest_of(config)),
                "layers": [describe("layer.v1.tar", digest) for digest in layers]}
    Registry.repositories[repository] = blobs | {"1": json.dumps(manifest).encode()}
    yield name
    del Registry.repositories[repository]


def age(*paths):
    """Makes files look unused for a day."""
    for path in paths:
        os.utime(path, (time.time() - 86400,) * 2)


class SmallFleet(Fleet):
    """A fleet whose first node has its data and its cache on a disk of `mib` MiB."""

    def __init__(self, test, port, mib, node="", own_kernel=False):
        name = f"space{port}"
        self.metrics = f"127.0.0.1:{port + 9}"
        self.disk = harness.root / f"{name}-disk"
        self.data = self.disk / "data"
        self.cache = self.disk / "cache"
        self.disk.mkdir()
        run("mkfs.ext4", "-q", "-m0", "-b4096", f"{self.disk}.img", f"{mib}M")
        run("mount", "-o", "loop", f"{self.disk}.img", self.disk)
        os.unlink(f"{self.disk}.img")
        test.addCleanup(run, "umount", "--lazy", self.disk)
        self.cache.mkdir()
        if own_kernel:
            shutil.copytree(CACHE / "kernels", self.cache / "kernels")
        else:
            (self.cache / "kernels").symlink_to(CACHE / "kernels")
        keys = f'metrics_listen = "{self.metrics}"\nprivate_registries = ["{registry()}"]\n{node}'
        super().__init__(name, port, node=keys, node_env={"TOWLINE_LOG": "info"})

    def configure(self, **keys):
        path = self.root / "node.toml"
        others = [line for line in path.read_text().splitlines() if line.partition(" =")[0] not in keys]
        path.write_text("\n".join([*(f"{key} = {json.dumps(value)}" for key, value in keys.items()), *others]))

    def start(self, name):
        if name == "node":
            self.configure(data_dir=str(self.data), cache_dir=str(self.cache))
        super().start(name)

    def metric(self, name):
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{self.metrics}/metrics") as response:
            found = re.search(rf"^towline_node_{re.escape(name)} (\d+)$", response.read().decode(), re.MULTILINE)
            return found and int(found[1])

    def collected(self, kind):
        return self.metric(f'collected_bytes_total{{kind="{kind}"}}') or 0

    def restart_node(self):
        self.restart("node")
        wait_for("a session", lambda: self.metric("session"))

    def until_pressure(self, expected):
        wait_for(f"the pressure to be {expected}", lambda: self.metric("disk_pressure") == expected)
        wait_for("the member to know", lambda: bool(self.nodes()["n1"].get("disk_pressure")) == expected)

    @contextlib.contextmanager
    def full(self):
        """Takes every block of the disk, including those that the node frees at first."""
        def fill():
            run("fallocate", "-l", max(1, shutil.disk_usage(self.disk).free), self.disk / f"fill-{unique()}", check=False)
            return shutil.disk_usage(self.disk).free == 0 and self.metric("disk_pressure")

        wait_for("a full disk", fill)
        self.until_pressure(True)
        yield
        for path in self.disk.glob("fill-*"):
            path.unlink()
        self.until_pressure(False)

    def until_pass(self):
        """Waits for a collection that begins after this call."""
        for _ in range(2):
            bait = self.data / "chunks/999999.data"
            bait.parent.mkdir(exist_ok=True)
            bait.touch()
            age(bait)
            wait_for("a collection", lambda bait=bait: not bait.exists(), 90)

    def images(self, node="n1"):
        cache = self.cache if node == "n1" else self.root / f"{node}-cache"
        return {f"sha256:{path.name}" for path in (cache / "images/images").iterdir()}


def pull(client, mib):
    with publish(mib) as name:
        client.tow("image", "pull", name)
    return name


def reconnect(client):
    """Exports an image until the client's daemon has replaced its link to a killed node agent."""
    wait_for("an export", lambda: client.tow("image", "export", "base:1", "-", check=False).returncode == 0)


def output(client, name, script):
    return client.tow("run", "--rm", "--no-sync", *client.flags(image=name), "--", "sh", "-c", script).out


class Cycles(unittest.TestCase):
    def cycle(self, fleet, rounds, mib, at_once=1):
        """Pulls, runs, saves and removes, in turn as a user and as an operator."""
        user = fleet.user("shop")
        first = pull(user, 1)
        stopped = user.create(image=first)
        stopped.sh("echo early > /note")
        user.tow("stop", stopped.name)
        source = user.create()
        source.sh("echo saved > /note")
        user.tow("save", source.name, "early:1")
        source.remove()
        user.tow("image", "rm", first)

        def one(number):
            client = [user, fleet.operator][number % 2]
            name = pull(client, mib)
            sandbox = client.create(image=name)
            self.assertEqual(sandbox.sh("tee /result < /name"), name)
            client.tow("save", sandbox.name, f"result:{number}")
            sandbox.remove()
            client.tow("image", "rm", name, f"result:{number}")

        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(one, range(rounds)))
        self.assertNotIn("disk pressure began", (fleet.root / "node.log").read_text())
        self.assertEqual(output(user, "early:1", "cat /note"), "saved")
        user.tow("start", stopped.name)
        self.assertEqual(stopped.sh("cat /note /name"), f"early\n{first}")
        return user, stopped

    def test_a_small_disk_lasts_and_a_full_one_recovers(self):
        fleet = SmallFleet(self, 7800, 208)
        user, sandbox = self.cycle(fleet, rounds=5, mib=16)
        self.assertGreater(fleet.collected("images"), 100 * MIB)
        self.assertGreater(fleet.metric("certificate_expiry_timestamp_seconds"), time.time())
        with fleet.full():
            refused = user.tow("create", "--no-sync", *user.flags(), check=False)
            self.assertNotEqual(refused.returncode, 0)
            self.assertRegex(refused.err, "disk (space|pressure)")
            if harness.LONG:
                fleet.restart_node()
            reconnect(user)
            sandbox.remove()
            wait_for("the sandbox's files to go", lambda: not any((fleet.data / "sandboxes").iterdir()))
        self.assertEqual(output(user, "early:1", "cat /note"), "saved")

    @long_only
    def test_a_disk_of_4_gib_lasts_without_pruning(self):
        fleet = SmallFleet(self, 7820, 4096, own_kernel=True)
        self.cycle(fleet, ROUNDS, mib=12, at_once=4)
        # Each image takes its size twice: as a blob and as a layer disk.
        self.assertGreater(fleet.collected("images"), (ROUNDS * 2 * 12 - 4096) * MIB)
        print(f"{ROUNDS} cycles collected {fleet.collected('images') // MIB} MiB")


@long_only
class Safety(unittest.TestCase):
    def test_a_saved_image_stays_until_its_holders_have_it(self):
        fleet = SmallFleet(self, 7840, 512)
        operator = fleet.operator
        sandbox = operator.create()
        sandbox.sh("echo only > /note")
        operator.tow("save", sandbox.name, "only:1")
        sandbox.remove()
        saved = operator.json("image", "inspect", "only:1")[0]["digest"]
        # The other nodes become the holders, but a directory in its place stops them from storing it.
        fleet.power_off("node")
        blocks = {node: fleet.root / f"{node}-cache/images/blobs/sha256" / saved[7:] for node in ["n2", "n3"]}
        for node, block in blocks.items():
            fleet.add_node(node)
            block.mkdir()
        fleet.restart_node()
        operator.tow("node", "drain", "--detach", "n1")
        (fleet.data / "chunks").mkdir(exist_ok=True)
        with fleet.full():
            for node, block in blocks.items():
                fleet.until_pass()
                self.assertIn(saved, fleet.images())
                block.rmdir()
                wait_for(f"the copy on {node}", lambda node=node: saved in fleet.images(node))
            wait_for("the spare copy to go", lambda: saved not in fleet.images())
        self.assertEqual(output(operator, "only:1", "cat /note"), "only")

    def test_the_disk_of_a_removed_sandbox_yields_to_a_full_disk(self):
        fleet = SmallFleet(self, 7940, 512)
        operator = fleet.operator
        (operator.root / "work/.gitignore").write_text("*.pt\n")
        operator.tow("run", "--rm", *operator.flags(), "--", "sh", "-c", "head -c 50000000 /dev/urandom > model.pt")
        [disk] = wait_for("the kept disk", lambda: list(fleet.data.glob("displaced/*-removed.img")))
        [checkpoint] = operator.json("checkpoint", "ls")

        (fleet.data / "chunks").mkdir(exist_ok=True)
        with fleet.full():
            self.assertFalse(disk.exists())
        refused = operator.tow("create", "--from", checkpoint["name"], check=False)
        self.assertNotEqual(refused.returncode, 0)
        self.assertIn("only while it has space", refused.err)

    def test_a_node_deletes_no_image_without_the_control_plane_or_from_a_shared_cache(self):
        fleet = SmallFleet(self, 7860, 1024)
        before = fleet.images()
        fleet.operator.tow("image", "rm", pull(fleet.operator, 1))
        stored = fleet.images()
        (fleet.data / "chunks").mkdir(exist_ok=True)
        fleet.power_off("member")
        run("fallocate", "-l", shutil.disk_usage(fleet.disk).free - 10 * MIB, fleet.disk / "fill")
        fleet.until_pass()
        self.assertEqual(fleet.images(), stored)
        other = fleet.root / "stopped-node"
        other.mkdir()
        (fleet.cache / "images/nodes/other").symlink_to(other)
        fleet.start("member")
        wait_for("a session", lambda: fleet.metric("session"))
        fleet.until_pass()
        self.assertEqual(fleet.images(), stored)
        other.rmdir()
        wait_for("the unused image to go", lambda: fleet.images() == before)

    def test_images_leave_a_cache_directory_and_survive_its_clearing(self):
        fleet = Fleet("cleared", 7960)
        operator, cache = fleet.operator, fleet.root / "node-cache"
        sleeper = operator.create(isolation="vm")
        sleeper.sh("echo only > /note")
        operator.tow("save", sleeper.name, "only:1")
        boot = sleeper.sh("cat /proc/sys/kernel/random/boot_id")
        operator.tow("sleep", sleeper.name)

        # From now on the node's directory counts as a cache, as that of an upgraded package does.
        fleet.node_env["XDG_CACHE_HOME"] = str(cache)
        fleet.restart("node")
        wait_for("the move", (cache / "images").is_symlink)
        self.assertEqual(sleeper.sh("cat /proc/sys/kernel/random/boot_id"), boot)

        shutil.rmtree(cache)
        self.assertEqual(operator.create(image="only:1", isolation="vm").sh("cat /note"), "only")
        fleet.restart("node")
        self.assertEqual(output(operator, "only:1", "cat /note"), "only")

    def test_a_removed_users_chunks_are_deleted(self):
        fleet = Fleet("chunks", 7980)
        chunks = fleet.root / "node/chunks"
        user = fleet.user("default")
        user.tow("run", "--name", "uploads", *user.flags(), "--", "true")
        (user.root / "work/data").write_bytes(os.urandom(4 * MIB))
        user.tow("exec", "uploads", "--", "test", "-s", "data")
        self.assertTrue(any(chunks.glob("*.data")))

        user.remove_all()
        wait_for("the removal", lambda: not fleet.operator.tow("access", "rm", user.root.name, check=False).returncode)
        wait_for("the chunks to go", lambda: not any(chunks.iterdir()), 90)

    def test_an_embedded_node_leaves_what_an_older_release_stored(self):
        owner = Embedded("upgraded", node=ALWAYS)
        names = [pull(owner, 2) for _ in range(2)]
        digests = [owner.json("image", "inspect", name)[0]["digest"] for name in names]
        inherited, own = (owner.root / "cache/images/images" / digest[7:] for digest in digests)
        age(inherited)
        owner.tow("image", "rm", *names)
        wait_for("the node's own image to go", lambda: not own.exists(), 90)
        self.assertTrue(inherited.exists())

    def test_inodes_count_and_data_can_be_on_another_file_system(self):
        fleet = SmallFleet(self, 7880, 1024)
        fleet.power_off("node")
        fleet.data = shutil.move(fleet.data, fleet.root / "elsewhere")
        fleet.restart_node()
        reconnect(fleet.operator)
        before = fleet.images()
        fleet.operator.tow("image", "rm", pull(fleet.operator, 1))
        self.assertGreater(fleet.images(), before)
        (fleet.disk / "files").mkdir()
        for number in range(os.statvfs(fleet.disk).f_favail):
            (fleet.disk / f"files/{number}").touch()
        fleet.until_pressure(True)
        self.assertEqual(fleet.images(), before)
        sizes = [fleet.metric(f'filesystem_size_bytes{{path="{path}"}}') for path in (fleet.data, fleet.cache)]
        self.assertEqual(sizes, [shutil.disk_usage(path).total for path in (fleet.data, fleet.cache)])
        shutil.rmtree(fleet.disk / "files")
        fleet.until_pressure(False)

    def test_a_sleeping_microvm_keeps_its_kernel_while_the_rest_is_collected(self):
        fleet = SmallFleet(self, 7900, 2048, node=ALWAYS, own_kernel=True)
        operator = fleet.operator
        fleet.configure(warm=True)
        fleet.restart_node()
        sandbox = operator.create(isolation="vm")
        sandbox.sh("echo memory > /dev/shm/note")
        wait_for("a template", lambda: any(fleet.cache.glob("templates/*/template.v1")), 300)
        operator.tow("sleep", sandbox.name)
        kernels = fleet.cache / "kernels"
        old = kernels / (kernels / "current").read_text()
        new, unused = (shutil.copytree(old, kernels / (digit * 64 + old.name[64:])) for digit in "12")
        (kernels / "current").write_text(new.name)
        fleet.power_off("node")
        age(*fleet.cache.glob("*/*"), *kernels.glob("*/vmlinux"))
        fleet.restart_node()
        wait_for("a collection", lambda: fleet.collected("kernels") and fleet.collected("templates"))
        self.assertEqual([old.exists(), new.exists(), unused.exists()], [True, True, False])
        self.assertFalse(any(fleet.cache.glob("templates/*.template")))
        self.assertEqual(sandbox.sh("cat /dev/shm/note"), "memory")
        operator.tow("fork", sandbox.name)
        sandbox.remove()
        fleet.until_pass()
        self.assertTrue(old.exists())
        operator.remove_all()
        wait_for("the old kernel to go", lambda: not old.exists(), 90)
        wait_for("its initramfs to go", lambda: len(list(fleet.cache.glob("initramfs/*"))) == 1)
        self.assertEqual(operator.create(isolation="vm").sh("echo new"), "new")
