"""A node captures a disk at one instant, keeps copies of it, and builds disks from them."""
import functools
import json
import os
import shutil
import signal
import subprocess
import unittest
import urllib.request
from pathlib import Path

import harness
import images
from clusters import Embedded, Fleet, Sandbox, embedded
from harness import HERE, long_only, processes, run, wait_for
from network import unique

SANDBOXES = "data/towline/node/sandboxes"
MIB = 1 << 20


def writer(*folders):
    """Returns a script that appends each number to a file in each folder in turn, with `fsync`."""
    append = "".join(f"echo $n | dd of={folder}/numbers bs=16 seek=$n conv=sync,fsync,notrunc 2>/dev/null; "
                     for folder in folders)
    return f"n=0; while :; do {append} n=$((n + 1)); done"


def numbers(sandbox, folder):
    return [int(line) for line in sandbox.sh(f"tr -d '\\000' < {folder}/numbers || true").split()]


def checkpoint(sandbox):
    name = unique()
    sandbox.client.tow("checkpoint", "--sandbox", sandbox.name, "--name", name)
    return name


def automatic_checkpoints(sandbox):
    listed = sandbox.client.json("checkpoint", "ls", sandbox.name)
    return {found["id"] for found in listed if found["kind"] == "automatic" and found["state"] == "ready"}


def create_from(client, name, **options):
    copy = Sandbox(client, unique())
    return copy, client.tow("create", "--no-sync", "--name", copy.name, "--from", name, **options)


@functools.cache
def on_xfs():
    """Returns an embedded cluster on a file system with reflinks."""
    image, folder = harness.root / "xfs.img", harness.root / "xfs"
    folder.mkdir()
    run("truncate", "--size=4G", image)
    run("mkfs.xfs", "-q", "-m", "reflink=1", image)
    run("mount", "-o", "loop", image, folder)
    harness.cleanup.callback(run, "umount", "--lazy", folder)
    return Embedded("xfs")


class Captures(unittest.TestCase):
    def create(self, client, *flags, **shape):
        sandbox = client.create(*flags, **shape)
        self.addCleanup(sandbox.remove)
        return sandbox

    def test_a_restore_brings_back_files_that_were_never_flushed(self):
        sandbox = self.create(embedded())
        sandbox.sh("echo one > /file")
        name = checkpoint(sandbox)
        sandbox.sh("echo two > /file; touch /later")
        sandbox.client.tow("restore", name)
        self.assertEqual(sandbox.sh("cat /file; ls /later 2>/dev/null || echo gone"), "one\ngone")

    def assert_consistent(self, client, *flags, folders=("/", "/data"), **shape):
        """Takes checkpoints while all of a sandbox's disks are being written, and starts from each."""
        disk = unique()
        client.tow("disk", "create", disk, "--size=64m")
        sandbox = self.create(client, f"--disk-mount={disk}:/data", *flags, **shape)
        sandbox.sh("dd if=/dev/urandom of=/bulk bs=1M count=48 2>/dev/null")
        digest = sandbox.sh("md5sum /bulk")
        sandbox.background(writer(*folders))
        taken = []
        for is_paused in False, False, True:
            least = len(wait_for("a number", lambda: numbers(sandbox, folders[-1]))) - 1
            if is_paused:
                client.tow("pause", sandbox.name)
            taken.append((checkpoint(sandbox), least))
        self.assertEqual(sandbox.inspect()["phase"], "paused")
        client.tow("resume", sandbox.name)
        least = len(numbers(sandbox, folders[-1]))
        wait_for("the writer to continue", lambda: len(numbers(sandbox, folders[-1])) > least)
        client.tow("stop", sandbox.name)
        taken.append((checkpoint(sandbox), least))
        for name, least in taken:
            copy, _ = create_from(client, name)
            found = [numbers(copy, folder) for folder in folders]
            counts = [len(each) for each in found]
            self.assertEqual(found, [list(range(count)) for count in counts])
            self.assertEqual(counts, sorted(counts, reverse=True))
            self.assertLessEqual(counts[0] - counts[-1], 1)
            self.assertGreaterEqual(counts[-1], least)
            self.assertEqual(copy.sh("md5sum /bulk"), digest)
            client.tow("stop", copy.name)
            file = client.root / SANDBOXES / copy.inspect()["id"] / "upper.img"
            run("flock", file, "e2fsck", "-fn", file)
            run("e2fsck", "-fn", f"{file}?offset={file.stat().st_size - 64 * MIB}")
            copy.remove()
        stored = [line for line in client.json("checkpoint", "ls") if line["name"] == taken[1][0]]
        self.assertLess(stored[0]["charged_bytes"], 8 * MIB)

    @long_only
    def test_the_disks_of_a_process_sandbox_are_captured_at_one_instant(self):
        self.assert_consistent(embedded())

    @long_only
    def test_reflinks_capture_a_process_sandbox_at_one_instant(self):
        self.assert_consistent(on_xfs())

    @long_only
    def test_a_full_node_refuses_a_checkpoint_and_keeps_room_for_its_sandboxes(self):
        sandbox = self.create(on_xfs())
        filler = sandbox.client.root / "filler"
        run("fallocate", "--length", shutil.disk_usage(filler.parent).free - 200 * MIB, filler)
        try:
            with self.assertRaisesRegex(AssertionError, "needs 256 MiB of free space and has"):
                checkpoint(sandbox)
            sandbox.sh("echo kept | dd of=/file conv=fsync 2>/dev/null")
        finally:
            os.truncate(filler, 0)
        sandbox.client.tow("restore", checkpoint(sandbox))
        self.assertEqual(sandbox.sh("cat /file"), "kept")

    @long_only
    def test_the_disks_of_a_vm_are_captured_at_one_instant_with_its_docker_disk(self):
        layout = images.build("engine", files={"/bin/dockerd": "#!/bin/sh\nexit 1\n"})
        embedded().tow("image", "import", layout, "engine:1")
        self.assert_consistent(embedded(), "--docker", folders=("/", "/var/lib/docker", "/data"),
                               image="engine:1", isolation="vm")

    @long_only
    def test_a_vm_is_restored_with_reflinks_and_a_hung_one_gets_only_automatic_checkpoints(self):
        sandbox = self.create(on_xfs(), "--checkpoint-every=20s", isolation="vm")
        sandbox.sh("echo cached > /file")
        cached = checkpoint(sandbox)
        sandbox.sh("echo flushed | dd of=/file conv=fsync 2>/dev/null")
        folder = sandbox.client.root / SANDBOXES / sandbox.inspect()["id"]
        [vmm] = processes(folder)
        os.kill(vmm, signal.SIGSTOP)
        try:
            with self.assertRaisesRegex(AssertionError, "did not write its caches"):
                checkpoint(sandbox)
            earlier = automatic_checkpoints(sandbox)
            hung = wait_for("a checkpoint", lambda: automatic_checkpoints(sandbox) - earlier, timeout=120).pop()
        finally:
            os.kill(vmm, signal.SIGCONT)
        for name, content in (hung, "flushed"), (cached, "cached"):
            sandbox.client.tow("restore", name)
            self.assertEqual(sandbox.sh("cat /file"), content)

    @long_only
    def test_forks_and_checkpoints_of_one_vm_run_side_by_side(self):
        sandbox = self.create(embedded(), "--checkpoint-every=2s", isolation="vm")
        sandbox.sh("dd if=/dev/urandom of=/bulk bs=1M count=48 2>/dev/null")
        sandbox.background(writer("/"))
        for _ in range(3):
            fork = Sandbox(sandbox.client, unique())
            sandbox.client.tow("fork", sandbox.name, "--name", fork.name)
            fork.sh("echo forked > /file")
            sandbox.client.tow("restore", checkpoint(fork))
            self.assertEqual(fork.sh("cat /file"), "forked")
            fork.remove()
        self.assertIsNone(sandbox.inspect()["storage"]["problem"])


@long_only
class Copies(unittest.TestCase):
    """Each test has a fleet of its own, whose first node has its metrics on `port + 5`."""

    def fleet(self, port, *others, keys=""):
        self.port, self.cluster = port, Fleet(unique(), port, node=f'metrics_listen = "127.0.0.1:{port + 5}"\n{keys}')
        self.client = self.cluster.operator
        self.addCleanup(self.shut_down)
        sandbox = self.client.create()
        for name in others:
            self.cluster.add_node(name, keys)
        sandbox.sh("dd if=/dev/urandom of=/bulk bs=1M count=24 2>/dev/null")
        return sandbox, sandbox.sh("md5sum /bulk")

    def shut_down(self):
        self.client.remove_all()
        for server in self.cluster.servers.values():
            server.kill()
            server.wait()
        self.client.tow = lambda *words, **options: run("true")

    def metric(self, name):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port + 5}/metrics") as response:
            lines = response.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"towline_node_checkpoint_{name}"))

    def objects(self, node):
        return [path for path in (self.cluster.root / node / "checkpoints").glob("*/*") if path.is_file()]

    def damage(self, node):
        with open(max(self.objects(node), key=lambda path: path.stat().st_size), "r+b") as file:
            file.seek(MIB)
            file.write(b"damage")

    def until_protected(self, sandbox):
        def is_protected():
            storage = sandbox.inspect()["storage"]
            return storage["protected_ms"] and storage["protected_ms"] >= since
        since = sandbox.inspect()["storage"]["checkpoint_ms"]
        wait_for("a copy off the node", is_protected)

    def node_of(self, sandbox):
        return self.cluster.node_of(sandbox.inspect())

    def test_damage_is_mended_from_another_copy_or_fails_the_start(self):
        sandbox, digest = self.fleet(7500, "n2")
        name = checkpoint(sandbox)
        self.until_protected(sandbox)
        self.damage("node")
        self.client.tow("restore", "--discard", name)
        self.assertEqual(sandbox.sh("md5sum /bulk"), digest)
        self.assertGreater(self.metric('bytes_total{flow="received"}'), MIB)
        self.damage("node")
        self.damage("n2")
        _, created = create_from(self.client, name, check=False)
        self.assertRegex(created.err, "has no intact copy.*node n[12]: its copy is")
        self.client.remove_all()
        self.client.tow("checkpoint", "rm", name)
        wait_for("the objects to be collected", lambda: not self.objects("node") + self.objects("n2"), 90)

    def test_a_shutdown_waits_for_a_stopped_sandbox_only_if_it_can_move(self):
        sandbox, digest = self.fleet(7530)
        self.client.tow("stop", sandbox.name)
        agent = self.cluster.server("node")
        run(*agent, "drain", "--timeout=20")
        run(*agent, "resume")
        self.cluster.add_node("n2")
        run(*agent, "drain")
        self.assertEqual(self.node_of(sandbox), "n2")
        self.cluster.servers["node"].kill()
        [ready] = (self.cluster.root / "n2/standby").iterdir()
        inode = ready.stat().st_ino
        self.client.tow("start", sandbox.name)
        self.assertEqual(sandbox.sh("md5sum /bulk"), digest)
        self.assertEqual((self.cluster.root / "n2/sandboxes" / sandbox.inspect()["id"] / "upper.img").stat().st_ino, inode)
        self.assertEqual(list((self.cluster.root / "n2/standby").iterdir()), [])

    def test_a_sandbox_runs_again_after_its_node_agent_was_killed_during_a_copy(self):
        sandbox, digest = self.fleet(7560)
        sandbox.sh("dd if=/dev/zero of=/more bs=1M count=300 2>/dev/null")
        sandbox.background(writer("/"))
        folder = self.cluster.root / "node/sandboxes" / sandbox.inspect()["id"]
        pid = json.loads((folder / "vm/vm.json").read_text())["pid"]
        unified = next(line for line in Path("/proc/mounts").read_text().splitlines() if " cgroup2 " in line)
        cgroup = Path(unified.split()[1] + Path(f"/proc/{pid}/cgroup").read_text().rpartition("0::")[2].strip())
        freezers = [path for each in (cgroup, *cgroup.parents) if (path := each / "cgroup.freeze").exists()]
        name = unique()
        words = self.client.command("checkpoint", "--sandbox", sandbox.name, "--name", name)
        with subprocess.Popen(words, env=self.client.env, cwd=self.client.root / "work") as taking:
            while not any(path.read_text() == "1\n" for path in freezers):
                self.assertIsNone(taking.poll(), "the sandbox was never paused")
            self.cluster.restart("node")
        self.assertEqual(taking.returncode, 0)
        least = len(numbers(sandbox, "/"))
        wait_for("the writer to continue", lambda: len(numbers(sandbox, "/")) > least)
        self.assertGreater(self.metric("stall_seconds_count"), 0)
        self.client.tow("restore", "--discard", name)
        self.assertEqual(sandbox.sh("md5sum /bulk"), digest)

    def test_a_returning_node_keeps_its_newer_disk(self):
        sandbox, digest = self.fleet(7590, "n2")
        self.client.tow("move", sandbox.name, "--node=n2")
        name = checkpoint(sandbox)
        self.until_protected(sandbox)
        sandbox.sh("echo newer | dd of=/file conv=fsync 2>/dev/null")
        self.cluster.power_off("n2")
        wait_for("the node to be lost", lambda: not self.client.tow("node", "lost", "n2", check=False).returncode)
        self.client.tow("restore", name)
        self.client.tow("start", sandbox.name)
        self.assertEqual((self.node_of(sandbox), sandbox.sh("md5sum /bulk")), ("n1", digest))
        self.cluster.start("n2")
        [kept] = wait_for("the displaced disk", lambda: list(self.cluster.root.glob("n2/displaced/*.img")))
        run("flock", kept, "e2fsck", "-y", kept, check=False)
        self.assertEqual(run("debugfs", "-R", "cat /overlay/upper/file", kept).out, "newer")

    def test_the_bucket_restores_what_no_node_has_and_a_peer_stands_in_for_it(self):
        credentials = harness.root / "bucket.toml"
        log_in = lambda key: credentials.write_text(f'access_key_id = "{key}"\nsecret_access_key = "{key}-secret"\n')
        log_in("writer")
        server = self.enterContext(subprocess.Popen([HERE / "../support/seaweedfs.sh", harness.root],
                                                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        url = server.stdout.readline().strip()
        keys = f'[checkpoints.bucket]\nurl = "{url}"\ncredentials_file = "{credentials}"\n'
        sandbox, digest = self.fleet(7620, "n2", keys=keys)
        name = checkpoint(sandbox)
        self.until_protected(sandbox)
        self.assertEqual(self.objects("n2"), [])
        for path in self.objects("node"):
            path.unlink()
        self.client.tow("restore", "--discard", name)
        self.assertEqual(sandbox.sh("md5sum /bulk"), digest)
        self.assertGreater(self.metric('bytes_total{flow="downloaded"}'), 24 * MIB)
        log_in("reader")
        sandbox.sh("echo more > /file")
        checkpoint(sandbox)
        self.until_protected(sandbox)
        self.assertNotEqual(self.objects("n2"), [])
        self.assertEqual(self.metric('take_seconds_count{outcome="not_uploaded"}'), 1)
