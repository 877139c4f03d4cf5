"""Scheduled backups, and a cluster that is restored from one."""
import json
import secrets
import shutil
import unittest

import harness
from buckets import start_bucket
from group import Group
from harness import long_only, run, wait_for
from network import network, unique


class BackedUpGroup(Group):
    """Members with a backup schedule. `keys` are the further keys of their table `[backup]`."""

    def __init__(self, port, keys, size=1):
        network()
        self.key = harness.root / unique()
        self.key.write_text(secrets.token_hex(32) + "\n")
        super().__init__(port, size, f'[backup]\nkey_file = "{self.key}"\n{keys}')

    def member(self, *words, **options):
        return run(harness.binaries / "towline-control-plane", "--config", self.root / "m0.toml", *words, **options)

    def backups(self):
        return [backup["name"] for backup in json.loads(self.member("list-backups", "--json").out)["backups"]]

    def next_backup(self):
        newest = max(self.backups(), default="")
        return wait_for("a backup", lambda: [name for name in self.backups() if name > newest])[-1]

    def until_logged(self, text):
        wait_for(text, lambda: text in (self.root / "m0.log").read_text())

    def stop(self):
        self.operator.remove_all()
        for name in self.servers:
            self.kill(name)


class BackupTest(unittest.TestCase):
    def cluster(self, *arguments):
        cluster = BackedUpGroup(*arguments)
        self.addCleanup(cluster.stop)
        return cluster

    def check_restore(self, cluster):
        operator = cluster.operator
        cluster.add_node()
        cluster.user("ada")
        cluster.user("bob")
        operator.tow("access", "revoke", "bob")
        token = operator.tow("token", "create", "--scoped").out.split(".")[1]
        operator.secret("KEY", "api.forge.example")
        operator.policy('[egress]\nallow = ["*.forge.example"]', "forge")
        box = operator.create("--policy=forge")
        operator.tow("policy", "allow", box.name, "www.corp.example")
        operator.tow("key", "rotate", "--shared")
        operator.tow("policy", "ceiling", "set", "-", input='[egress]\nallow = ["*.forge.example"]')
        box.background("exec sleep 9999")
        process = wait_for("the process", lambda: box.sh("pidof sleep", check=False))
        operator.tow("audit", "export", "-o", "before.jsonl")
        # The first one may have begun before the last change.
        cluster.next_backup()
        name = cluster.next_backup()

        operator.tow("access", "revoke", "ada")
        later = operator.create()
        operator.tow("audit", "export", "-o", "lost.jsonl")
        cluster.kill("m0")
        self.assertIn("holds a member's data", cluster.member("restore", name, check=False).err)
        shutil.rmtree(cluster.root / "m0")
        key = cluster.key.read_text()
        cluster.key.write_text(secrets.token_hex(32))
        self.assertIn("another key_file", cluster.member("restore", name, check=False).err)
        cluster.key.write_text(key)
        cluster.member("restore", name)

        dry_run = cluster.member("recover", "--json", check=False)
        self.assertEqual(dry_run.returncode, 1)
        plan = json.loads(dry_run.out)
        self.assertEqual({item["kind"]: item["names"] for item in plan["review"]}, {
            "users": ["ada", "root"], "operators": ["root"], "nodes": ["n1"], "tokens": [token],
            "secrets": ["default/KEY"], "policies": ["default/forge"], "ceilings": ["(cluster)"],
            "allowances": [f"default/{box.name}"], "signing_keys": ["(shared)"], "cluster_keys": ["never rotated"]})
        for text in [dry_run.err, cluster.member("recover", "--others-are-gone").out]:
            self.assertRegex(text, r"ada, root\n +tow access revoke USER")
        cluster.start("m0")

        wait_for("the adoption", lambda: later.exec("true", check=False).returncode == 0)
        self.assertEqual(wait_for("the sandbox", lambda: box.sh("pidof sleep", check=False)), process)
        with_secret = operator.create("--policy=forge", "--secret=KEY")
        self.assertTrue(with_secret.reaches('-H "Authorization: Bearer $KEY" https://api.forge.example/private'))
        [entry] = operator.json("audit", "ls", "--action=cluster.recover")
        self.assertEqual(entry["sequence"], plan["audit_entry"])
        self.assertIn(f"from=backup as_of={plan['as_of']}", entry["detail"])
        operator.tow("audit", "export", "-o", "after.jsonl")
        operator.tow("audit", "verify", "before.jsonl", "after.jsonl")
        self.assertIn("no longer contains it", operator.tow("audit", "verify", "lost.jsonl", check=False).err)
        cluster.next_backup()


class Directory(BackupTest):
    def setUp(self):
        self.folder = harness.root / unique()

    def test_a_scheduled_backup_restores_a_working_cluster(self):
        self.check_restore(self.cluster(8700, f'directory = "{self.folder}"\ninterval_s = 1\nkeep = 1000\n'))

    def test_a_failure_is_retried_and_a_rotation_replaces_the_backup(self):
        self.folder.touch()
        cluster = self.cluster(8730, f'directory = "{self.folder}"\ninterval_s = 1\nkeep = 1\n')
        cluster.until_logged("Not a directory")
        self.folder.unlink()
        cluster.next_backup()

        cluster.kill("m0")
        old = set(cluster.backups())
        config = cluster.root / "m0.toml"
        config.write_text(config.read_text().replace("interval_s = 1\n", ""))
        cluster.start("m0")
        cluster.leader()
        self.assertEqual(set(cluster.backups()), old)
        cluster.operator.tow("ca", "rotate")
        wait_for("one new backup", lambda: len(names := cluster.backups()) == 1 and names[0] not in old)

    @long_only
    def test_the_schedule_survives_the_loss_of_any_member(self):
        cluster = self.cluster(8760, f'directory = "{self.folder}"\ninterval_s = 3\nkeep = 2\n', 3)
        for name in [cluster.leader(), *cluster.endpoints]:
            cluster.kill(name)
            cluster.next_backup()
            cluster.start(name)
            cluster.leader()
        wait_for("two backups", lambda: len(cluster.backups()) == 2)


@long_only
class Bucket(BackupTest):
    def test_a_scheduled_backup_restores_a_working_cluster(self):
        keys, _ = start_bucket()
        self.check_restore(self.cluster(8790, f"interval_s = 1\nkeep = 1000\n[backup.bucket]\n{keys}"))

    def test_faults_are_reported_and_cost_no_backup(self):
        keys, proxy = start_bucket()
        self.addCleanup(setattr, proxy, "fault", None)
        cluster = self.cluster(8820, f'interval_s = 1\nkeep = 2\n[backup.bucket]\nprefix = "a/b"\n{keys}')
        first = cluster.next_backup()
        for fault, problem in [
            ("slow", "the bucket did not respond in time"),
            ("full", "no space left in the bucket"),
            ("alters backups", "as it was written"),
            ("forbidden", "the bucket denied access (HTTP 403 AccessDenied)"),
        ]:
            proxy.fault = fault
            cluster.until_logged(problem)
        cluster.kill("m0")
        proxy.fault = None
        self.assertTrue(cluster.backups())
        cluster.start("m0")
        wait_for("two new backups", lambda: len(names := cluster.backups()) == 2 and first not in names)
