"""Real faults of a cluster, as `tow status`, Prometheus and the console report them."""
import contextlib
import os
import shutil
import unittest

import harness
from browser import BrowserTest, expect
from clusters import Client
from group import Group
from harness import long_only, run, wait_for
from monitoring import Prometheus, backup_table
from network import unique

# This alert depends on the test machine's disk.
SLOW_DISK = "TowlineSlowLogSync"
MEMBER_DOWN = {"TowlineQuorumAtRisk", "TowlineMemberDown"}


def health(client):
    return client.json("status")[0]["health"]


def problems(client):
    return {problem["alert"]: problem for problem in health(client)["problems"]}


def started_group(test, port, **options):
    group = Group(port, **options)
    test.addCleanup(lambda: [group.kill(name) for name in group.servers])
    return group


class Status(unittest.TestCase):
    def test_status_warns_of_a_dead_member(self):
        group = started_group(self, 5600)
        group.start_node("n1", "n1")
        operator = group.operator
        user = group.user("ada")
        dead = group.follower()
        wait_for("all versions", lambda: all(member["version"] for member in operator.json("member", "ls")))
        wait_for("all members", lambda: MEMBER_DOWN.isdisjoint(problems(operator)))

        group.kill(dead)
        wait_for("the problems", lambda: MEMBER_DOWN.issubset(problems(operator)))
        self.assertIn(f"warning: Member {dead} does not respond.", user.tow("status").out)
        self.assertEqual((len(health(operator)["members"]), health(user)["members"]), (3, []))

    @long_only
    def test_a_follower_leaves_the_reports_of_nodes_to_the_leader(self):
        group = started_group(self, 5650)
        group.add_node()
        operator = group.operator
        self.addCleanup(operator.remove_all)
        operator.create()
        for leader in ["m0", "m1"]:
            group.leader()
            operator.tow("member", "transfer", leader)
            wait_for("the usage", lambda: operator.json("usage"))
            wait_for("the disk space", lambda: operator.json("df")[0]["reported"])


@long_only
class Alerts(BrowserTest):
    def setUp(self):
        self.backups = harness.root / unique()
        self.group = group = started_group(self, 5700, metrics=True, tables=backup_table(self.backups, 5))
        self.operator = group.operator
        self.small_disk(group.root / "n1")
        group.start_node("n1", "n1")
        group.start_node("n2", "n2")
        group.leader()
        self.prometheus = Prometheus(5790, group.targets)
        self.addCleanup(self.prometheus.stop)
        # No fault affects m2, whereas the links lead to m0 for as long as that is up.
        link = self.operator.tow("console", "--print-url").out
        self.overview = self.window(group.urls["m2"] + link[link.index("/#"):])

    def small_disk(self, path):
        path.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", "size=512m,mode=700", "tmpfs", path)
        self.addCleanup(run, "umount", "--lazy", path)

    def runbook_links(self, alert=""):
        return self.overview.page.get_by_role("main").locator(f'a[href*="/runbooks#{alert.lower()}"]')

    def until_firing(self, name, advice):
        """Waits for an alert, and follows its link without a login."""
        wait_for(name, lambda: self.prometheus.alerts().get(name, {}).get("state") == "firing", 120)
        annotations = self.prometheus.alerts()[name]["annotations"]
        self.assertNotIn("error expanding", annotations["summary"])
        runbook = self.window(annotations["runbook_url"])
        heading = runbook.role("heading", name)
        expect(heading).to_be_in_viewport()
        section = runbook.page.locator(f"xpath=//h2[.='{name}']/following-sibling::*[preceding-sibling::h2[1][.='{name}']]")
        self.assertIn(advice, " ".join(section.all_inner_texts()))
        runbook.page.close()

    def check(self, name, summary, advice):
        self.until_firing(name, advice)
        wait_for(summary, lambda: summary in self.operator.tow("status").out)
        expect(self.overview.page.get_by_role("main")).to_contain_text(summary)
        expect(self.runbook_links(name).first).to_be_visible()
        self.overview.screenshot(name)

    def until_healthy(self):
        wait_for("no problem", lambda: not problems(self.operator), 120)
        wait_for("no alert", lambda: self.prometheus.alerts().keys() <= {SLOW_DISK})
        self.overview.until_live()
        expect(self.runbook_links()).to_have_count(0)

    def test_each_fault_is_reported_until_it_is_repaired(self):
        self.until_healthy()
        for fault in [self.dead_leader, self.failed_backup, self.expiring_certificate, self.full_node,
                      self.full_member, self.lost_node, self.lost_quorum]:
            fault()
            self.until_healthy()

    def dead_leader(self):
        self.operator.tow("member", "transfer", "m0")
        self.group.kill("m0")
        self.check("TowlineMemberDown", "Member m0 does not respond", "systemctl restart towline-control-plane")
        self.check("TowlineQuorumAtRisk", "2 of 3 voters", "tow member ls")
        self.group.start("m0")

    def failed_backup(self):
        user = self.group.user("ada")
        holder = Client(unique())
        holder.env["TOWLINE_TOKEN"] = self.operator.tow("token", "create", "--scoped").out
        run("mount", "--bind", "-o", "ro", self.backups, self.backups)
        try:
            self.check("TowlineBackupFailed", "failed to take a backup", "list-backups")
            self.assertEqual([problems(user), problems(holder)], [{}, {}])
        finally:
            run("umount", "--lazy", self.backups)

    def expiring_certificate(self):
        root = self.group.root

        def issue(age_days):
            run("faketime", "-f", f"-{age_days}d", "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", 90,
                "-subj", "/CN=*.sandboxes.example", "-keyout", root / "ingress.key", "-out", root / "ingress.pem")

        issue(age_days=85)
        with open(root / "m1.toml", "a") as config:
            config.write('[ingress]\nlisten = "127.0.0.1:5780"\ndomain = "sandboxes.example:5780"\n'
                         f'cert_file = "{root}/ingress.pem"\nkey_file = "{root}/ingress.key"\n')
        self.group.kill("m1")
        self.group.start("m1")
        self.check("TowlineCertificateExpiring", "Member m1 needs a new", "cert_file")
        issue(age_days=60)

    @contextlib.contextmanager
    def filled(self, name, free_bytes):
        path = self.group.root / name / "filler"
        with open(path, "wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(path).free - free_bytes)
        yield
        path.unlink()

    def full_node(self):
        with self.filled("n1", free_bytes=0):
            self.check("TowlineNodeDiskPressure", "Node n1 is short of disk space", "tow df")
            # The node may have freed a few megabytes of its own since.
            self.assertRegex(self.operator.tow("df").out, r"n1 +512 MiB .* (98|99|100)% +disk pressure")
            self.assertRegex(self.operator.tow("node", "ls").out, r"n1 .* ready, disk pressure")

    def full_member(self):
        data = self.group.root / "m1"
        self.group.kill("m1")
        moved = data.rename(data.with_suffix(".moved"))
        self.small_disk(data)
        run("cp", "-aT", moved, data)
        self.group.start("m1")
        with self.filled("m1", free_bytes=40 << 20):
            self.check("TowlineMemberDiskLow", "Member m1 is short of disk space", "enlarge the file system")

    def lost_node(self):
        self.group.kill("n2")
        self.check("TowlineNodesUnreachable", "Node n2 is unreachable", "tow node lost")
        self.assertRegex(self.operator.tow("df").out, r"n2 .* no report")
        self.operator.tow("node", "lost", "n2")
        self.check("TowlineNodesLost", "Node n2 was declared lost", "tow node rm")
        self.operator.tow("node", "rm", "n2")

    def lost_quorum(self):
        self.group.kill("m0")
        self.group.kill("m1")
        self.until_firing("TowlineNoLeader", "recover")
        expect(self.runbook_links("TowlineNoLeader").first).to_be_visible()
        status = self.operator.tow("status", check=False)
        self.assertEqual(status.returncode, 1)
        self.assertRegex(status.out, r"(?s)critical: The cluster has no leader.*Member m1 does not respond")
        self.group.start("m0")
        self.group.start("m1")
        self.group.leader()
