"""Process sandboxes get the devices and files of a CDI specification."""
import os
import stat
import unittest
from pathlib import Path

import harness
from clusters import Embedded
from harness import run, wait_for

# A major number that is reserved for local use. It has no driver, so a permitted open gives ENXIO.
MAJOR = 60
PERMITTED, FORBIDDEN = "No such device or address", "Operation not permitted"
SPEC = """\
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
  - name: "0"
    containerEdits:
      deviceNodes:
        - path: /dev/card0
          hostPath: {0}/card0
  - name: "1"
    containerEdits:
      deviceNodes:
        - path: /dev/card1
          hostPath: {0}/card1
containerEdits:
  env:
    - CARD_DRIVER=fake
  mounts:
    - hostPath: {0}/libcard.so.1
      containerPath: /usr/lib/x86_64-linux-gnu/libcard.so.1
      options: [ro, nosuid, nodev, bind]
    - hostPath: {0}/card-tool
      containerPath: /usr/bin/card-tool
      options: [ro, nosuid, nodev, bind]
"""


def cards(box):
    return box.sh("ls /dev | grep card || true").split()


def cgroups(box):
    """Returns the cgroups that can restrict the devices of a sandbox's commands."""
    seconds = str(int(box.name[1:8], 16))
    box.background(f"exec sleep {seconds}")

    def membership():
        found = run("pgrep", "-fx", f"sleep {seconds}", check=False).out
        return found and Path(f"/proc/{found}/cgroup").read_text()

    paths = dict(line.split(":", 2)[1:] for line in wait_for("the command", membership).splitlines())
    mount = lambda *words: run("findmnt", "-nfo", "TARGET", *words).out
    found = [mount("-t", "cgroup2") + paths[""]]
    return found + ([mount("-t", "cgroup", "-O", "devices") + paths["devices"]] if "devices" in paths else [])


class Gpus(unittest.TestCase):
    def test_process_sandboxes_share_and_release_devices(self):
        driver = harness.root / "driver"
        driver.mkdir()
        for minor in [0, 1]:
            os.mknod(driver / f"card{minor}", stat.S_IFCHR | 0o666, os.makedev(MAJOR, minor))
        (driver / "libcard.so.1").write_text("library")
        (driver / "card-tool").write_text("#!/bin/sh\necho tool $CARD_DRIVER")
        (driver / "card-tool").chmod(0o755)
        (driver / "spec.yaml").write_text(SPEC.format(driver))
        cluster = Embedded("gpus", f'[gpus]\nisolation = "process"\ndevices = "auto"\ncdi = "{driver}/spec.yaml"\n')

        one, two = (cluster.create("--gpus=0.5") for _ in range(2))
        [shared] = cards(one)
        [other] = {"card0", "card1"} - {shared}
        self.assertEqual(cards(two), [shared])
        self.assertIn(PERMITTED, one.sh(f"cat /dev/{shared} 2>&1 || true"))
        join = "".join(f"echo $$ > {path}/cgroup.procs; " for path in cgroups(one))
        opening = lambda first, card: run("sh", "-ec", f"{first}cat {driver / card}", check=False).err
        self.assertIn(PERMITTED, opening("", other))
        self.assertIn(PERMITTED, opening(join, shared))
        self.assertIn(FORBIDDEN, opening(join, other))

        self.assertEqual(one.exec("card-tool").out, "tool fake")
        libraries = "IFS=:; for folder in $LD_LIBRARY_PATH; do cat $folder/libcard.so.1 || true; done"
        self.assertEqual(one.sh(f"touch /own; {libraries}"), "library")
        self.assertEqual([change["path"] for change in cluster.json("diff", one.name)], ["/own"])

        (cluster.root / "work/file").write_text("uploaded")
        self.assertEqual(cluster.tow("run", "--rm", "--gpus=1", *cluster.flags(), "--", "cat", "file").out, "uploaded")

        idle = cluster.create("--gpus=1", "--gpu-idle=2s")
        idle.until_phase("stopped")
        self.assertIn("GPU", idle.inspect()["reason"])

        # The stopped sandbox has released its device.
        for gpus, expected in [("1", [other]), ("0", [])]:
            cluster.tow("stop", one.name)
            cluster.tow("resize", one.name, "--gpus", gpus)
            cluster.tow("start", one.name)
            self.assertEqual(cards(one), expected)
            one.sh("test -e /own")
