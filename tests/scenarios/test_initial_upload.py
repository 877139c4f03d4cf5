"""The node writes a new sandbox's folder into its disk, and sync continues from there."""
import os
import signal
import sqlite3
import unittest
from concurrent.futures import ThreadPoolExecutor

import images
from clusters import embedded, fleet
from harness import long_only, processes, run, wait_for
from network import unique

DESCRIBE = """find . -mindepth 1 -type f | sort | xargs stat -c '%n %a %s %Y'
    find . -mindepth 1 ! -type f | sort | xargs stat -c '%N %a'
    find . -type f | sort | xargs cat | md5sum"""
# The node gives all of its files one change time. The guest agent writes them one by one.
CHANGE_TIMES = "stat -c %z many/* | sort -u | wc -l"

SANDBOXES = "data/towline/node/sandboxes"


class InitialUpload(unittest.TestCase):
    def folder(self, client):
        self.client, self.root = client, client.root / "work" / unique()
        for name in ["many", "empty", "a/b/c"]:
            (self.root / name).mkdir(parents=True)
        for number in range(400):
            (self.root / f"many/a-file-with-a-long-name-{number}").write_text(f"file {number}\n")
        (self.root / "a/b/c/large").write_bytes(os.urandom(700_000))
        (self.root / "a/tool").write_text("#!/bin/sh\necho ran\n")
        (self.root / "a/tool").chmod(0o751)
        with (self.root / "sparse").open("wb") as file:
            for block in range(0, 14, 2):
                file.seek(block << 16)
                file.write(b"data")
        os.utime(self.root / "sparse", (0, 4_102_444_800))
        (self.root / "short").symlink_to("a/tool")
        (self.root / "long").symlink_to("a/" + "./" * 40 + "tool")

    def sh(self, script, *flags, check=True, **shape):
        words = ["run", *self.client.flags(**shape), *flags, "--", "sh", "-ec", script]
        return self.client.tow(*words, cwd=self.root, check=check)

    def process(self, command):
        found = {int(pid) for pid in run("pgrep", "-f", command).out.split()}
        [pid] = found.intersection(processes(self.client.root))
        return pid

    def assert_agree(self, **shape):
        here = run("busybox", "sh", "-ec", DESCRIBE, cwd=self.root).out
        self.assertEqual(self.sh(DESCRIBE, **shape).out, here)

    def change_both_sides(self, **shape):
        (self.root / "many/a-file-with-a-long-name-1").write_text("edited here")
        (self.root / "many/a-file-with-a-long-name-2").unlink()
        self.sh("""echo there >> many/a-file-with-a-long-name-3; rm many/a-file-with-a-long-name-4
            for number in $(seq 200); do echo > many/new-$number; done; mv a/b moved""", **shape)
        self.assertEqual((self.root / "many/a-file-with-a-long-name-3").read_text(), "file 3\nthere\n")
        self.assertEqual(len(list((self.root / "many").iterdir())), 598)
        self.assertTrue((self.root / "moved/c/large").exists() and not (self.root / "a/b").exists())
        self.assertFalse((self.root / ".tow-conflicts").exists())
        self.assert_agree(**shape)

    @long_only
    def test_a_microvm_starts_with_the_folder_and_keeps_it_across_a_restart(self):
        self.folder(embedded())
        name = unique()
        self.assertEqual(self.sh(f"./long; {CHANGE_TIMES}", "--name", name, isolation="vm").out, "ran\n1")
        self.change_both_sides(isolation="vm")
        self.client.tow("stop", name)
        self.assert_agree(isolation="vm")

    @long_only
    def test_a_remote_node_writes_a_second_sandbox_from_its_chunk_store(self):
        self.folder(fleet().operator)
        for _ in range(2):
            self.assertEqual(self.sh(CHANGE_TIMES, "--new").out, "1")
            self.assert_agree()
        self.change_both_sides()

    def test_the_guest_corrects_the_owner_of_a_named_user(self):
        self.folder(embedded())
        passwd = {"/etc/passwd": "root:x:0:0::/:/bin/sh\nnode:x:1234:99::/:/bin/sh\n"}
        self.client.tow("image", "import", images.build("named", files=passwd, config={"User": "node"}), "named:1")
        owners = self.sh("find . | xargs stat -c %u:%g | sort -u", image="named:1").out
        self.assertEqual(owners, "1234:99")
        self.change_both_sides(image="named:1")

    def test_the_guest_gets_a_database_and_its_log(self):
        self.folder(embedded())
        database = sqlite3.connect(self.root / "app.db")
        database.executescript("PRAGMA journal_mode=PERSIST; CREATE TABLE t (x)")
        database.close()
        self.assertEqual(self.sh(f"ls app.db*; {CHANGE_TIMES}").out, "app.db\napp.db-journal\n1")
        self.change_both_sides()

    @long_only
    def test_a_start_that_waits_for_its_upload_survives_the_node_agent(self):
        self.folder(embedded())
        self.sh("true")
        self.client.remove_all()
        daemon, node_agent = (self.process(name) for name in ["tow daemon", "towline-node-agent"])
        os.kill(daemon, signal.SIGSTOP)
        with ThreadPoolExecutor() as pool:
            try:
                ran = pool.submit(self.sh, "./short")
                wait_for("the start", lambda: any(self.client.root.glob(f"{SANDBOXES}/*/state")))
                os.kill(node_agent, signal.SIGKILL)
            finally:
                os.kill(daemon, signal.SIGCONT)
            self.assertEqual(ran.result().out, "ran")
        self.assert_agree()

    @long_only
    def test_a_folder_that_exceeds_the_disk_is_an_error(self):
        self.folder(embedded())
        (self.root / "z").write_bytes(b"x" * (260 << 20))
        words = ["run", *self.client.flags()[:-1], "--disk=256m", "--"]
        done = self.client.tow(*words, "true", cwd=self.root, check=False)
        self.assertRegex(done.err, "(?i)no space|disk is full")
        (self.root / "z").unlink()
        self.assertEqual(self.client.tow(*words, "./short", cwd=self.root).out, "ran")
