"""A policy means the same on every cluster, under ceilings, and without the control plane."""
import unittest

import harness
from clusters import Sandbox, embedded, fleet
from harness import long_only, run, wait_for
from network import network, unique
from search import files_with, holds, memory
from test_changes import still_talks, talk, until_closed
from test_clients import API, BEARER, POLICY

# Requests under POLICY with `--allow extra.forge.example`, and their statuses.
DECISIONS = [
    ("GET", "https://www.corp.example/", 200),
    ("GET", "http://www.corp.example/", 200),
    ("GET", "https://hr.corp.example/", 403),
    ("GET", "https://outside.example/", 403),
    ("GET", "https://db.storage.example/", 403),
    ("GET", "https://extra.forge.example/", 200),
    ("GET", f"{API}/private", 200),
    ("POST", f"{API}/private", 403),
    ("GET", "https://api.forge.example/repos/other/a", 403),
]


def corp_sandbox(client, **shape):
    client.secret("TOKEN", "api.forge.example")
    flags = ["--policy", client.policy(POLICY), "--secret=TOKEN", "--allow=extra.forge.example"]
    return client.create(*flags, **shape)


def check_decisions(test, box):
    curls = "".join(f"curl -so /dev/null -w '%{{http_code}} ' {BEARER} -X {method} {url} || true\n"
                    for method, url, _ in DECISIONS)
    statuses = map(int, box.sh(curls).split())
    test.assertEqual([(*it[:2], status) for it, status in zip(DECISIONS, statuses)], DECISIONS)


def check_restart(test, box):
    box.client.tow("stop", box.name)
    box.client.tow("start", box.name)
    check_decisions(test, box)


class Everywhere(unittest.TestCase):
    @long_only
    def test_both_clusters_decide_alike_also_after_stop_and_start(self):
        for client in [embedded(), fleet().user(unique())]:
            box = corp_sandbox(client)
            self.addCleanup(box.remove)
            check_decisions(self, box)
            check_restart(self, box)
            for method, url, status in DECISIONS:
                check = client.tow("policy", "check", "--sandbox", box.name, method, url, check=False)
                self.assertEqual(check.out.split()[0].strip(":"), "allow" if status == 200 else "deny", url)

    def test_ceilings_bound_every_user_and_projects_are_separate(self):
        operator, project = fleet().operator, unique()
        bound, free = fleet().user(project), fleet().user(unique())
        policy = bound.policy('[egress]\nallow = ["*.corp.example", "*.forge.example"]')
        bound.secret("TOKEN", "api.forge.example")
        boxes = [bound.create("--policy", policy, "--allow=outside.example"), free.create()]
        hosts = ["www.corp.example", "hr.corp.example", "www.forge.example", "outside.example"]
        reached = lambda: [[host for host in hosts if box.reaches(f"http://{host}/")] for box in boxes]
        self.assertEqual(reached(), [hosts, hosts])

        open_connection = talk(boxes[1], "hr.corp.example")
        operator.tow("policy", "ceiling", "set", "-", input='[egress]\ndeny = ["hr.corp.example"]')
        self.addCleanup(operator.tow, "policy", "ceiling", "rm")
        operator.tow("policy", "ceiling", "set", "-", "--project", project,
                     input='[egress]\nallow = ["*.corp.example"]')
        until_closed(open_connection)
        bounded = [hosts[:1], [host for host in hosts if host != "hr.corp.example"]]
        wait_for("both ceilings", lambda: reached() == bounded)
        self.assertIn("ceiling", boxes[0].curl("http://www.forge.example/"))

        bound.tow("policy", "allow", boxes[0].name, "www.forge.example", check=False)
        for user, words in [
            (bound, ["policy", "ceiling", "rm", "--project", project]),
            (bound, ["policy", "ceiling", "set", "-"]),
            (free, ["policy", "show", policy]),
            (free, ["policy", "allow", f"{project}/{boxes[0].name}", "a.example"]),
            (free, ["secret", "rm", "TOKEN"]),
            (free, ["create", "--no-sync", "--secret=TOKEN", *free.flags()]),
            (free, ["create", "--no-sync", "--policy", policy, *free.flags()]),
        ]:
            self.assertNotEqual(user.tow(*words, input="[egress]", check=False).returncode, 0, words)
        self.assertEqual(reached(), bounded)

    @long_only
    def test_a_node_that_is_cut_off_keeps_the_policy_and_ends_allowances(self):
        box = corp_sandbox(fleet().user(unique()))
        good, bad = unique(), unique()
        box.background(f"""while sleep 0.2; do
            curl -s https://hr.corp.example/{bad}; curl -s {BEARER} {API}/{good}; done > /dev/null""")
        self.addCleanup(box.remove)
        kept = talk(box, "extra.forge.example")
        box.client.tow("policy", "allow", box.name, "brief.forge.example", "--for=8s")
        wait_for("the allowance", lambda: box.reaches("https://brief.forge.example/"))
        brief = talk(box, "brief.forge.example")
        with fleet().partition():
            self.assertTrue(still_talks(brief))
            # The node cannot learn of this.
            box.client.tow("policy", "revoke", box.name, "extra.forge.example")
            until_closed(brief)
            self.assertTrue(still_talks(kept))
            before = len(network().events("request", good))
            wait_for("a request", lambda: len(network().events("request", good)) > before)
            self.assertIn(network().token, network().events("request", good)[-1]["credentials"])
        wait_for("the missed change", lambda: network().events("closed", kept))
        fleet().until_node_is("ready")
        self.assertEqual(network().events(containing=bad), [])

    @long_only
    def test_the_value_is_in_no_file_and_survives_restarts(self):
        box = corp_sandbox(fleet().user(unique()))
        self.addCleanup(box.remove)
        use_secret(self, box)
        for server in ["member", "node"]:
            fleet().restart(server)
        words = f"curl -fs {BEARER} {API}/private"
        wait_for("the secret", lambda: box.sh(words, check=False) == "hello")
        check_decisions(self, box)
        backup = fleet().root / unique()
        run(*fleet().server("member"), "backup", backup)
        for place in [backup, fleet().root / "member"]:
            self.assertTrue(files_with("api.forge.example", place), place)
        check_no_file_has_the_value(self)


def use_secret(test, box):
    """Sends the secret in both forms, and writes all that the sandbox learns to its disk."""
    box.sh(f"""echo $TOKEN > /learned; curl -fsi {BEARER} {API}/echo >> /learned
        curl -fsi -u user:$TOKEN {API}/echo-split >> /learned; sync""")
    test.assertIn(network().token, network().events("request", "echo-split")[-1]["credentials"])


def check_no_file_has_the_value(test):
    """Searches all data, logs, disks and caches. Only the servers that received the value have it."""
    found = files_with(network().token, harness.root)
    test.assertEqual(sorted(found), [network().folder / "events", network().folder / "token"])


@long_only
class VirtualMachines(unittest.TestCase):
    def test_a_fork_decides_alike_and_the_value_is_in_no_memory_disk_or_image(self):
        for client, root in [(embedded(), embedded().root), (fleet().user(unique()), fleet().root)]:
            box = corp_sandbox(client, isolation="vm")
            self.addCleanup(box.remove)
            check_decisions(self, box)
            use_secret(self, box)
            fork = Sandbox(client, unique())
            client.tow("fork", box.name, "--name", fork.name)
            self.addCleanup(fork.remove)
            check_decisions(self, fork)
            use_secret(self, fork)

            placeholder = box.sh("echo $TOKEN")
            vmms = [pid for pid, command in harness.processes(root).items()
                    if "qemu-system" in command or "cloud-hypervisor" in command]
            self.assertEqual(len(vmms), 2)
            for pid in vmms:
                self.assertTrue(holds(placeholder, memory(pid)))
                self.assertFalse(holds(network().token, memory(pid)))
            disks = [path for path in files_with(placeholder, root) if path.stat().st_size >= 1 << 30]
            self.assertGreaterEqual(len(disks), 2)
            self.assertEqual([it["path"] for it in client.json("diff", box.name)], ["/learned"])
            saved = client.root / unique()
            client.tow("save", box.name, "saved:1", "--compression=gzip", "--output", saved)
            self.assertTrue(files_with(placeholder, saved))
            check_no_file_has_the_value(self)

            # A credential that the sandbox obtained by logging in is not saved either.
            box.sh(f"echo ghp_{unique()}{unique()}A1b2C3d4E5 > /login")
            self.assertIn("/login", client.tow("save", box.name, "saved:2", check=False).err)
            check_restart(self, fork)

    def test_a_warm_start_from_a_saved_image_gets_its_own_rules(self):
        first = corp_sandbox(embedded(), isolation="vm")
        self.addCleanup(first.remove)
        embedded().tow("save", first.name, "warm:1")

        def starts_warm():
            box = corp_sandbox(embedded(), image="warm:1", isolation="vm")
            check_decisions(self, box)
            authorities = {it.sh("cat $NODE_EXTRA_CA_CERTS") for it in [first, box]}
            self.assertEqual(len(authorities), 2)
            start = box.inspect()["start"]
            box.remove()
            return start == "warm"

        wait_for("a warm start", starts_warm, 300)
