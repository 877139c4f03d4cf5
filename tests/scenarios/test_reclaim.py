"""Deleted files and freed memory return to the host, also around checkpoints, forks and sleep."""
import functools
import os
import re
import time
import unittest
from pathlib import Path

import harness
from cluster_processes import CACHE
from clusters import Embedded, Sandbox, embedded
from harness import long_only, processes, run, wait_for
from network import unique

MIB = 1 << 20
# Time in which a guest makes two of its periodic checks.
TWO_CHECKS_S = 25


@functools.cache
def with_balloons():
    """Starts a cluster whose QEMU is new enough to give emulated guests a balloon."""
    qemu = run(Path(__file__).parents[1] / "system/nested/qemu.sh", CACHE / "qemu-nested").out
    client = Embedded("balloons", env={"PATH": f"{qemu}{os.pathsep}{harness.PATH}"})
    harness.clients.append(client)
    return client


class Case(unittest.TestCase):
    def create(self, client, *flags, **shape):
        box = client.create(*flags, **shape)
        self.addCleanup(box.remove)
        return box

    def folder(self, box):
        return next(box.client.root.rglob(f"sandboxes/{box.inspect()['id']}"))


class Disks(Case):
    def allocated(self, box):
        return (self.folder(box) / "upper.img").stat().st_blocks * 512

    def checkpoint(self, box):
        name = box.client.tow("checkpoint", box.name).out
        self.addCleanup(box.client.tow, "checkpoint", "rm", name, check=False)
        return next(it for it in box.client.json("checkpoint", "ls", box.name) if it["name"] == name)

    def write(self, box, *paths):
        box.sh("".join(f"head -c {30 * MIB} /dev/urandom >{path}; " for path in paths) + "sync")
        self.assertGreater(self.allocated(box), len(paths) * 30 * MIB)

    def check_checkpoints(self, isolation):
        box = self.create(embedded(), isolation=isolation)
        kept = box.sh("head -c 300000 /dev/urandom >/kept; md5sum /kept")
        self.write(box, "/big")
        before = self.checkpoint(box)
        box.sh("rm /big")
        after = self.checkpoint(box)
        self.assertLess(after["charged_bytes"], 10 * MIB)
        self.assertLess(self.allocated(box), 10 * MIB)
        for checkpoint, names in [(after, "/kept"), (before, "/big\n/kept")]:
            box.client.tow("restore", checkpoint["name"], "--discard")
            self.assertEqual(box.sh("ls /big /kept 2>/dev/null || true"), names)
            self.assertEqual(box.sh("md5sum /kept"), kept)
            self.assertEqual(self.allocated(box) < 20 * MIB, checkpoint is after)

    def test_a_checkpoint_has_no_deleted_files(self):
        self.check_checkpoints("process")

    @long_only
    def test_a_microvms_checkpoint_has_no_deleted_files(self):
        self.check_checkpoints("vm")

    @long_only
    def test_a_microvms_disk_shrinks_when_it_is_idle_forked_put_to_sleep_or_stopped(self):
        client = embedded()
        disk = unique()
        client.tow("disk", "create", disk, "--size=256m")
        self.addCleanup(client.tow, "disk", "rm", disk, check=False)
        with_disk = self.create(client, f"--disk-mount={disk}:/data", isolation="vm")
        self.write(with_disk, "/big", "/data/big")
        with_disk.sh("rm /big /data/big")
        wait_for("the trim", lambda: self.allocated(with_disk) < 10 * MIB)

        box = self.create(client, isolation="vm")
        for action in ["fork", "sleep", "stop"]:
            self.write(box, "/big")
            box.sh("rm /big")
            printed = client.tow(action, box.name).out
            self.assertLess(self.allocated(box), 10 * MIB, action)
            if action == "fork":
                copy = Sandbox(client, printed)
                self.addCleanup(copy.remove)
                self.assertLess(self.allocated(copy), 10 * MIB)


@long_only
class Memory(Case):
    def resident(self, box):
        (vmm,) = processes((self.folder(box) / "vm").resolve())
        return int(re.search(r"VmRSS:\s*(\d+)", Path(f"/proc/{vmm}/status").read_text())[1]) << 10

    def check_memory_returns(self, box):
        box.sh(f"dd if=/dev/zero of=/dev/shm/big bs={MIB} count=300")
        full = self.resident(box)
        box.sh("rm /dev/shm/big")
        wait_for("the memory", lambda: self.resident(box) < full - 240 * MIB, 120)

    def test_freed_memory_returns_and_no_fork_changes_another(self):
        client = with_balloons()
        box = self.create(client, isolation="vm", memory="1g")
        self.check_memory_returns(box)

        kept = box.sh(f"head -c {40 * MIB} /dev/urandom >/dev/shm/kept; md5sum /dev/shm/kept")
        first, second = (Sandbox(client, name) for name in client.tow("fork", box.name, "--count=2").out.split())
        self.addCleanup(first.remove)
        self.addCleanup(second.remove)
        first.sh("rm /dev/shm/kept")
        time.sleep(TWO_CHECKS_S)
        self.assertNotIn("virtio", first.sh("ls /sys/bus/virtio/drivers/virtio_balloon"))
        self.assertEqual(second.sh("md5sum /dev/shm/kept"), kept)

        client.tow("sleep", box.name)
        self.check_memory_returns(box)
        self.assertEqual(box.sh("md5sum /dev/shm/kept"), kept)
