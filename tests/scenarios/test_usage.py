"""The cluster keeps what was reserved and what it cost, and a budget refuses new work."""
import csv
import json
import time
import unittest
import urllib.request

from clusters import Client, Fleet, image
from group import Group
from harness import long_only, wait_for
from network import unique

HOUR_MS = 3_600_000


class PricedGroup(Group):
    """A group whose node is in the default pool, where a CPU costs 1 for each second."""

    def __init__(self, test, port, size):
        super().__init__(port, size, metrics=True)
        test.addCleanup(lambda: [self.kill(name) for name in self.servers])
        self.operator.tow("pool", "create", "paid", "--default", "--cpu-price=3600")

        self.write_node("node", f"127.0.0.1:{port + 20}", self.secret_file("node"), name="n1", pool="paid")
        self.start("node")
        self.until_node_is_ready("n1", 60)
        self.operator.tow("image", "import", "--shared", image(), "base:1")

    def member_of(self, test, project, name):
        token = self.operator.tow("token", "create", "--name", name, "--project", project).out
        client = self.log_in_with(Client(unique()), name, token)
        test.addCleanup(client.remove_all)
        return client


def usage(client, *flags):
    [report] = client.json("usage", "--since=2d", *flags)
    return report


def stop_and_remove(sandbox):
    """Returns the milliseconds between a sandbox's creation and its stop, by its own record."""
    sandbox.client.tow("stop", sandbox.name)
    record = sandbox.inspect()
    sandbox.remove()
    return record["since_ms"] - record["created_ms"]


def avoid_the_end_of_a_month():
    """Waits for the next month if that begins within two minutes, because a budget then starts from zero."""
    wait_for("the next month", lambda: time.gmtime().tm_mon == time.gmtime(time.time() + 120).tm_mon, 180)


class Usage(unittest.TestCase):
    def test_costs_outlast_their_sandboxes_and_a_spent_budget_refuses_new_work(self):
        group = PricedGroup(self, 8700, size=1)
        avoid_the_end_of_a_month()
        operator = group.operator
        operator.tow("project", "create", "007", "--budget=100000")
        ada = group.member_of(self, "007", "ada")
        eve = group.member_of(self, "other", "eve")
        self.assertEqual([offer["hourly_micros"] for offer in ada.json("offer", *ada.flags())], [3600 * 10**6])

        lived_ms = stop_and_remove(ada.create())
        stop_and_remove(eve.create())
        [row] = usage(ada)["rows"]
        self.assertEqual([row["project"], row["user"], row["pool"]], ["007", "ada", "paid"])
        self.assertAlmostEqual(row["cpu_hours"] * HOUR_MS, lived_ms, delta=lived_ms / 100)
        self.assertAlmostEqual(row["cost_micros"], lived_ms * 1000, delta=lived_ms * 10)
        self.assertIn("only an operator", ada.tow("usage", "--since=2d", "--project=other", check=False).err)

        rows = list(csv.DictReader(operator.tow("usage", "--since=2d", "--csv").out.splitlines()))
        self.assertEqual([(it["project"], it["user"]) for it in rows], [("'007", "ada"), ("other", "eve")])
        self.assertEqual(round(float(rows[0]["cost"]) * 10**6), row["cost_micros"])

        token = ada.tow("console", "--print-token").out
        request = urllib.request.Request(f"{group.urls['m0']}/api/v1/usage/history", headers={"Authorization": f"Bearer {token}"})
        with urllib.request.urlopen(request) as response:
            self.assertEqual(json.load(response)["rows"], [row])
        with urllib.request.urlopen(f"http://{group.targets[0]}/metrics") as response:
            self.assertIn('towline_budget{project="007"} 100000', response.read().decode())

        sandbox = ada.create()
        ada.tow("stop", sandbox.name)
        spent = usage(ada)["budgets"][0]["spent_micros"] / 10**6
        operator.tow("project", "set", "007", f"--budget={spent * 1.1:.6f}")
        self.assertIn("of its monthly budget", ada.tow("start", sandbox.name).err)
        sandbox.sh("echo kept > /kept")

        wait_for("the end of the budget", lambda: "new work is refused until" in ada.tow("usage", "--since=2d").err)
        self.assertIn("new work is refused", ada.tow("create", "--no-sync", *ada.flags(), check=False).err)
        self.assertEqual(sandbox.inspect()["phase"], "running")
        eve.create()

        operator.tow("project", "set", "007", "--stop-when-spent=true")
        sandbox.until_phase("stopped")
        operator.tow("project", "set", "007", "--budget=none")
        ada.tow("start", sandbox.name)
        self.assertEqual(sandbox.sh("cat /kept"), "kept")


@long_only
class Faults(unittest.TestCase):
    def test_a_failover_loses_no_usage(self):
        group = PricedGroup(self, 8750, size=3)
        ada = group.member_of(self, "ml", "ada")
        lived_ms = sum(stop_and_remove(ada.create()) for _ in range(3))

        sandbox = ada.create()
        group.kill(group.leader())
        lived_ms += stop_and_remove(ada.create()) + stop_and_remove(sandbox)
        self.assertAlmostEqual(usage(ada)["total"]["cpu_hours"] * HOUR_MS, lived_ms, delta=lived_ms / 100)

    def test_a_restored_backup_leaves_a_gap(self):
        fleet = Fleet(unique(), port=8800)
        self.addCleanup(lambda: [fleet.kill(name) for name in fleet.servers])
        ada = fleet.user("ml")
        self.addCleanup(ada.remove_all)
        lived_ms = stop_and_remove(ada.create())

        backup = fleet.back_up()
        forgotten_ms = time.time() * 1000
        stop_and_remove(ada.create())
        fleet.restore(backup)

        report = usage(ada)
        self.assertAlmostEqual(report["total"]["cpu_hours"] * HOUR_MS, lived_ms, delta=lived_ms / 100)
        [gap] = report["gaps"]
        self.assertTrue(gap["from_ms"] < forgotten_ms < gap["until_ms"], gap)
        self.assertIn("is unknown", ada.tow("usage", "--since=2d").err)
