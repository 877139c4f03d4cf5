"""What only one node has: the refusal to drop it, its loss and return, and a disk that was set aside."""
import functools
import time
import unittest

from clusters import Fleet, Sandbox
from harness import long_only, wait_for
from network import unique


@functools.cache
def cluster():
    fleet = Fleet("last-copies", 7780)
    fleet.add_node("n2")
    return fleet


@long_only
class LastCopies(unittest.TestCase):
    def setUp(self):
        self.fleet = cluster()
        self.operator = self.fleet.operator
        self.addCleanup(self.operator.remove_all)

    def create_on_n2(self, *flags):
        self.operator.tow("node", "cordon", "n1")
        self.addCleanup(self.operator.tow, "node", "uncordon", "n1")
        return self.operator.create(*flags)

    def bring_back_n2(self):
        self.fleet.start("n2")
        wait_for("the node", lambda: self.fleet.nodes().get("n2", {}).get("state") == "ready")

    def test_a_node_with_the_last_copies_stays_until_they_are_given_up_and_brings_them_back(self):
        self.operator.tow("disk", "create", "data", "--size=32m")
        box = self.create_on_n2("--disk-mount=data:/data")
        box.sh("echo rows >/data/rows")
        self.operator.tow("checkpoint", box.name, "--name=kept")
        box.remove()
        names = ["disk `default/data`", "checkpoint `default/kept`"]

        drain = self.operator.tow("node", "drain", "n2", check=False)
        self.fleet.power_off("n2")
        wait_for("the silence", lambda: self.fleet.nodes()["n2"]["state"] != "ready")
        removal = self.operator.tow("node", "rm", "n2", check=False)
        loss = self.operator.tow("node", "lost", "n2")
        self.assertEqual((drain.returncode, removal.returncode), (1, 1))
        for said in drain.err, removal.err, loss.err:
            for name in names:
                self.assertIn(name, said)
        self.assertTrue(self.operator.json("disk", "ls")[0]["lost"])

        self.operator.tow("node", "rm", "n2")
        self.bring_back_n2()
        wait_for("the disk", lambda: not self.operator.json("disk", "ls")[0]["lost"])
        self.assertEqual(self.operator.create("--disk-mount=data:/data").sh("cat /data/rows"), "rows")

    def test_a_disk_keeps_its_copied_content_when_the_node_with_its_newest_is_removed(self):
        self.operator.tow("disk", "create", "results", "--size=32m")
        self.addCleanup(self.operator.tow, "disk", "rm", "results")
        self.addCleanup(self.operator.remove_all)
        box = self.create_on_n2("--disk-mount=results:/results")
        self.operator.tow("node", "uncordon", "n1")
        box.sh("echo copied >/results/rows")
        self.operator.tow("checkpoint", box.name, "--name=copied")
        wait_for("a copy", lambda: box.inspect()["storage"]["protected_ms"])

        # A cordoned node gets no copy of the content that the writer's removal saves.
        self.operator.tow("node", "cordon", "n1")
        box.sh("echo only on n2 >/results/rows")
        box.remove()
        self.operator.tow("checkpoint", "rm", "copied")
        self.fleet.power_off("n2")
        self.addCleanup(self.bring_back_n2)
        wait_for("the silence", lambda: self.fleet.nodes()["n2"]["state"] != "ready")
        self.operator.tow("node", "lost", "n2")
        self.operator.tow("node", "rm", "n2")

        # The leader scans its checkpoints twice a second, and would prune the older content.
        time.sleep(3)
        self.operator.tow("node", "uncordon", "n1")
        reader = self.operator.create("--disk-mount=results:/results:clone")
        self.assertEqual(reader.sh("cat /results/rows"), "copied")

    def test_the_disk_of_a_returning_node_becomes_a_checkpoint(self):
        box = self.create_on_n2("--on-node-loss=restore", "--checkpoint-every=1h")
        self.operator.tow("node", "uncordon", "n1")
        self.operator.tow("checkpoint", box.name)
        wait_for("a copy", lambda: (storage := box.inspect()["storage"])["protected_ms"] == storage["checkpoint_ms"])
        box.sh("echo newer >/work; sync")
        self.fleet.power_off("n2")
        wait_for("the recovery", lambda: self.fleet.node_of(box.inspect()) == "n1")
        self.bring_back_n2()
        wait_for("the displaced disk", lambda: list((self.fleet.root / "n2/displaced").glob("*")))

        self.operator.tow("checkpoint", box.name, "--displaced=n2", "--name=newer")
        self.assertEqual(box.sh("cat /work", check=False), "")
        copy = Sandbox(self.operator, unique())
        self.operator.tow("create", "--no-sync", "--name", copy.name, "--from=newer")
        self.assertEqual(copy.sh("cat /work"), "newer")

    def test_an_image_that_was_saved_after_the_backup_keeps_its_name(self):
        backup = self.fleet.back_up()
        box = self.operator.create()
        box.sh("echo tool >/tool")
        self.operator.tow("save", box.name, "tools:1")
        box.remove()
        self.fleet.restore(backup)
        wait_for("the name", lambda: "tools:1" in self.operator.tow("images", "-q").out)
        self.assertEqual(self.operator.create(image="tools:1").sh("cat /tool"), "tool")
