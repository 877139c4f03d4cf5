"""The audit log records who did what, survives the leader, and exposes doctored exports."""
import csv
import functools
import json
import shutil
import unittest

from clusters import Client, Sandbox, embedded
from group import Group
from harness import long_only, wait_for
from network import unique

HOSTILE = ["=cmd|'/c calc'!A1", "\x1b]0;title\x07\x1b[2J\u009b31m", '<img src=x onerror="alert(1)">', "a\n@b;-c"]


@functools.cache
def group():
    started = Group(5100)
    started.add_node()
    return started


def actions(client, *flags):
    return [(it["actor"], it["action"], it["detail"]) for it in client.json("audit", "ls", *flags)]


def export(client, *flags):
    path = client.root / f"{unique()}.jsonl"
    client.tow("audit", "export", "--output", path, *flags)
    return path


def refusal(client, *words, **options):
    done = client.tow(*words, check=False, **options)
    assert done.returncode, f"{words} succeeded: {done.out}"
    return done.err


class Audit(unittest.TestCase):
    def test_an_operators_exec_outlives_the_leader_and_a_doctored_export_fails(self):
        operator, ada = group().operator, group().user("ada")
        box, leader = ada.create(), group().leader()
        self.addCleanup(box.remove)
        self.assertEqual(Sandbox(operator, box.name).sh("echo in"), "in")
        group().kill(leader)
        self.addCleanup(group().start, leader)
        entered = actions(ada, box.name, "--action=sandbox.enter", "--actor=root")
        self.assertIn(("root", "sandbox.enter", "exec"), entered)
        self.assertNotEqual(group().leader(), leader)

        path = export(operator)
        self.assertTrue(operator.json("audit", "verify", path)[0]["matches_cluster"])
        lines = path.read_text().splitlines(keepends=True)
        at = next(number for number, line in enumerate(lines) if '"detail":"exec"' in line and '"root"' in line)
        for doctored, text in [
            ([*lines[:at], lines[at].replace('"root"', '"ada"'), *lines[at + 1:]], f"entry {at} was changed"),
            (lines[:at] + lines[at + 1:], f"entry {at} is missing"),
            (lines[:1] + lines[3:], "entries 1 to 2 are missing"),
            (lines[3:], "does not start with a checkpoint"),
            (lines[:-1], f"entry {len(lines) - 1} is missing"),
            ([lines[0].replace('"first_sequence":1,', '"first_sequence":3,'), *lines[3:]], "signature is wrong"),
        ]:
            path.write_text("".join(doctored))
            self.assertIn(text, refusal(operator, "audit", "verify", path))

    @long_only
    def test_each_entry_into_a_sandbox_is_shown_to_its_owner_only(self):
        operator, owner, other = group().operator, group().user("bea"), group().user("cal")
        box = owner.create()
        self.addCleanup(box.remove)
        for _ in range(2):
            Sandbox(operator, box.name).sh("echo x >/tmp/x")
        operator.tow("cp", f"{box.name}:/tmp/x", "x")
        operator.tow("events", box.name)
        purposes = [it[2] for it in actions(owner, box.name, "--actor=root")]
        self.assertEqual([purposes.count(it) for it in ["exec", "cp", "events"]], [2, 1, 1], purposes)
        operator.tow("stop", box.name)
        self.assertEqual(actions(owner, box.name, "--actor=root", "-n1"), [("root", "sandbox.stop", None)])
        self.assertEqual(actions(other, box.name), [])
        self.assertEqual([it[:2] for it in actions(other)], [("root", "token.create"), ("cal", "login")])
        for words in [["export"], ["verify"], ["enable"]]:
            self.assertIn("only an operator", refusal(other, "audit", *words))

    @long_only
    def test_refusals_are_recorded_also_when_a_follower_gives_them(self):
        operator, eve = group().operator, group().user("eve")
        box = operator.create()
        self.addCleanup(box.remove)
        operator.tow("member", "transfer", group().follower())
        refusal(eve, "exec", box.name, "true")
        refusal(eve, "node", "cordon", "n1")
        token = operator.tow("token", "create").out.split(".")
        wrong = ".".join([*token[:2], "0" * len(token[2]), token[3]])
        refusal(Client(unique()), "login", *group().endpoints.values(), "--user=mallory", input=wrong)
        operator.tow("access", "revoke", "eve")
        refusal(eve, "ls")
        expected = {("eve", "sandbox.read", box.name, "NOT_FOUND"), ("eve", "node.cordon", "n1", "FORBIDDEN"),
                    (None, "login", "mallory", "NOT_LOGGED_IN"), (None, "login", "eve", "NOT_LOGGED_IN")}
        refused = lambda: {(it["actor"], it["action"], it["target"], it["refusal"])
                           for it in operator.json("audit", "ls", "--refused")}
        wait_for(f"the refusals {expected}", lambda: expected <= refused(), 20)

    @long_only
    def test_exports_join_up_and_verify_after_a_key_rotation_and_offline(self):
        cluster = Group(5200, size=1)
        operator = cluster.operator
        first, [status] = export(operator), operator.json("audit", "status")
        backup = cluster.root / "m0.backup"
        cluster.kill("m0")
        shutil.copytree(cluster.root / "m0", backup, ignore=shutil.ignore_patterns("*.sock"))
        cluster.start("m0")
        operator.tow("keys", "rotate")
        operator.tow("keys", "retire", "--force")
        end = lambda path: json.loads(path.read_text().partition("\n")[0])["last_sequence"]
        second = export(operator, "--after", end(first))
        third = export(operator, "--after", end(second))
        self.assertIn("keys.rotate", second.read_text())
        self.assertIn(f"entries 1 to {end(third)}", operator.tow("audit", "verify", third, first, second).out)
        self.assertIn("intact", operator.tow("audit", "verify").out)
        self.assertIn("missing", refusal(operator, "audit", "verify", first, third))
        self.assertIn("already exists", refusal(operator, "audit", "export", "-o", first))
        self.assertIn("has no entry", refusal(operator, "audit", "export", "--after=99999"))

        auditor, offline = Client(unique()), ["audit", "verify", "--key", status["public_key"]]
        first.write_bytes(b"\xef\xbb\xbf" + first.read_bytes().replace(b"\n", b"\r\n"))
        self.assertIsNone(auditor.json(*offline, first, second)[0]["matches_cluster"])
        self.assertIn("another cluster", refusal(group().operator, "audit", "verify", second))
        third.write_text(second.read_text() + third.read_text())
        self.assertIn("second export", refusal(auditor, *offline, third))
        third.write_text(second.read_text(), encoding="utf-16")
        self.assertIn("UTF-16", refusal(auditor, *offline, third))

        cluster.kill("m0")
        shutil.rmtree(cluster.root / "m0")
        backup.rename(cluster.root / "m0")
        cluster.start("m0")
        socket = ["--admin-socket", cluster.root / "m0/admin.sock"]
        wait_for("the member", lambda: not auditor.tow("audit", "verify", first, *socket, check=False).returncode)
        self.assertIn("no longer contains it", refusal(auditor, "audit", "verify", second, *socket))

    @long_only
    def test_hostile_text_stays_text_and_secrets_stay_out(self):
        user, value = embedded(), unique() * 3
        for name in HOSTILE:
            user.tow("node", "cordon", "--", name, check=False)
        user.tow("secret", "set", "AUDITED", "--host=www.corp.example", input=value)
        user.tow("run", "--rm", "--no-sync", *user.flags(), f"--env=PASSWORD={value}", "--", "echo", value)
        token = user.tow("token", "create").out
        outputs = [user.tow("audit", *words).out for words in [["ls"], ["ls", "--json"], ["export"],
                                                               ["export", "--format=csv"]]]
        for output in outputs:
            self.assertTrue(output.replace("\n", "").isprintable(), output)
            self.assertIn("AUDITED", output)
            self.assertFalse(value in output or token.split(".")[2] in output)
        self.assertEqual([it["target"] for it in user.json("audit", "ls", "--action=node.cordon", "-n4")], HOSTILE)
        rows = list(csv.DictReader(outputs[3].splitlines()))
        self.assertIn("'" + HOSTILE[0], [row["target"] for row in rows])
        self.assertEqual([cell for row in rows for cell in row.values() if cell.startswith(tuple("=+-@"))], [])
