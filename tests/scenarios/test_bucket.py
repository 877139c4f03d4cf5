"""Checkpoints in SeaweedFS, behind a proxy that makes the bucket slow, full, forbidden or unfaithful."""
import functools
import unittest

from buckets import start_bucket
from clusters import Fleet
from harness import long_only, run, wait_for
from network import unique


@functools.cache
def cluster():
    """Returns a fleet with two nodes in the pool `work`, and the proxy of its bucket."""
    keys, proxy = start_bucket()
    bucket = f"[checkpoints.bucket]\n{keys}"
    fleet = Fleet("bucket", port=7620, node=bucket)
    for name in ["n2", "n3"]:
        fleet.add_node(name, f'pool = "work"\n{bucket}')
    return fleet, proxy


@long_only
class Bucket(unittest.TestCase):
    def setUp(self):
        self.fleet, self.proxy = cluster()
        self.client = self.fleet.operator
        # The interval is long, so that the test decides when checkpoints are taken.
        self.box = self.client.create("--pool=work", "--on-node-loss=restore", "--checkpoint-every=1h")
        self.addCleanup(self.box.remove)
        self.addCleanup(setattr, self.proxy, "fault", None)

    def write(self):
        """Adds a file to the sandbox, and returns the digests of all that were added."""
        self.box.sh(f"mkdir -p /data; head -c 1000000 /dev/urandom >/data/{unique()}")
        return self.files()

    def files(self):
        return self.box.exec("sh", "-c", "sha256sum /data/*", check=False).out

    def checkpoint(self):
        """Takes a checkpoint, and returns its record once it has a copy off the node."""
        name = unique()
        self.client.tow("checkpoint", self.box.name, "--name", name)
        copied = lambda: [it for it in self.client.json("checkpoint", "ls") if it["name"] == name and it["off_node"]]
        return wait_for("a copy off the node", copied)[0]

    def lose_node(self):
        def bring_back():
            self.fleet.start(node)
            wait_for("the node", lambda: self.fleet.nodes()[node]["state"] == "ready")

        node = self.fleet.node_of(self.box.inspect())
        self.fleet.power_off(node)
        self.addCleanup(bring_back)
        wait_for("another node", lambda: self.fleet.node_of(self.box.inspect()) != node)

    def test_a_sandbox_is_recovered_from_the_bucket_alone(self):
        for _ in range(2):
            files, checkpoint = self.write(), self.checkpoint()
            self.assertEqual((checkpoint["in_bucket"], len(checkpoint["nodes"])), (True, 1))
        self.lose_node()
        self.box.until_phase("running")
        self.assertEqual(self.files(), files)

    def test_a_failed_upload_is_reported_and_a_node_keeps_the_copy(self):
        for fault, problem in [
            ("slow", "the bucket did not respond in time"),
            ("full", "no space left in the bucket"),
            ("alters manifests", "is corrupt in the bucket"),
            ("forbidden", "the bucket denied access (HTTP 403 AccessDenied)"),
        ]:
            self.proxy.fault = fault
            files, checkpoint = self.write(), self.checkpoint()
            self.assertEqual((checkpoint["in_bucket"], len(checkpoint["nodes"])), (False, 2), fault)
            self.assertIn(problem, self.box.inspect()["storage"]["problem"] or "")
        self.lose_node()
        self.box.until_phase("running")
        self.assertEqual(self.files(), files)

        self.proxy.fault = None
        self.write()
        self.assertTrue(self.checkpoint()["in_bucket"], self.box.inspect()["storage"]["problem"])
        self.assertIsNone(self.box.inspect()["storage"]["problem"])

    def test_a_failed_download_delays_the_recovery_and_never_gives_an_empty_disk(self):
        files = self.write()
        self.assertTrue(self.checkpoint()["in_bucket"], self.box.inspect()["storage"]["problem"])
        self.proxy.fault = "alters packs"
        self.lose_node()
        why = lambda: self.client.tow("why", self.box.name, check=False).out
        wait_for("the error", lambda: "is corrupt in the bucket" in why())
        self.assertNotEqual(self.box.inspect()["phase"], "running")

        self.proxy.fault = None
        wait_for("a start", lambda: self.client.tow("start", self.box.name, check=False).returncode == 0)
        self.assertEqual(self.files(), files)

    def test_a_restored_backup_adopts_a_checkpoint_that_only_the_bucket_has(self):
        backup = self.fleet.back_up()
        files = self.write()
        checkpoint = self.checkpoint()
        self.assertTrue(checkpoint["in_bucket"])
        node = self.fleet.node_of(self.box.inspect())
        self.fleet.power_off(node)
        for name in ["checkpoints", "catalog.v1"]:
            run("rm", "-r", self.fleet.root / node / name)
        self.fleet.start(node)
        self.fleet.restore(backup)
        wait_for("the restore", lambda: not self.client.tow("restore", checkpoint["name"], check=False).returncode)
        wait_for("a start", lambda: not self.client.tow("start", self.box.name, check=False).returncode)
        self.assertEqual(self.files(), files)
