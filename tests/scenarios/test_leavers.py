"""People who leave a project lose their access, but not their work."""
import subprocess
import unittest

from clusters import Client, Sandbox, fleet
from harness import wait_for
from network import network, unique

PRIVATE = '-H "Authorization: Bearer $KEY" https://api.forge.example/private'


def log_in(user: str, project: str) -> Client:
    """Returns a new machine of a user in a project."""
    return fleet().log_in(Client(unique(), network().far), user, "--name", user, "--project", project)


class Leavers(unittest.TestCase):
    def refusal(self, client: Client, *words: str) -> str:
        done = client.tow(*words, check=False)
        self.assertNotEqual(done.returncode, 0, words)
        return done.err

    def test_a_moved_user_keeps_their_files_and_a_member_gets_the_sandbox(self) -> None:
        operator = fleet().operator
        old, new, leaver, heir, name = (unique() for _ in range(5))
        path = f"{old}/{name}"
        ada = log_in(leaver, old)
        bob = log_in(heir, old)
        operator.tow("project", "create", new)
        ada.secret("KEY", "api.forge.example")
        policy = ada.policy('[egress]\nallow = ["*.forge.example"]')
        ada.tow("run", "--name", name, "--policy", policy, "--secret=KEY", *ada.flags(), "--", "true")
        self.assertTrue(Sandbox(ada, name).reaches(PRIVATE))
        ada.tow("sync", "pause")
        command = ada.command("exec", "--no-sync", name, "--", "sh", "-c", "echo work >unsynced; echo up; sleep 900")
        shell = subprocess.Popen(command, env=ada.env, cwd=ada.root / "work", stdin=subprocess.DEVNULL,
                                 stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self.addCleanup(shell.kill)
        self.assertEqual(shell.stdout.readline(), b"up\n")

        self.assertIn(f"sandbox {path}", operator.tow("project", "add-user", new, leaver).err)
        self.assertIn(f"project `{old}`", shell.communicate(timeout=120)[0].decode())
        # The daemon still has a ticket from before the move.
        self.assertIn(f"project `{old}`", self.refusal(ada, "exec", "--no-sync", path, "--", "true"))
        self.assertIn(f"project `{old}`", self.refusal(ada, "fork", path))
        self.assertRegex(Sandbox(operator, path).curl(PRIVATE), "(?s)has left its project.* 403$")
        self.assertFalse((ada.root / "work/unsynced").exists())
        ada.tow("sync", "resume")
        wait_for("the unsynced file", (ada.root / "work/unsynced").exists)
        self.assertIn(f"project `{old}`", self.refusal(ada, "run", "--", "true"))

        # The sandbox's network and secret return without a restart.
        operator.tow("project", "add-user", old, leaver)
        wait_for("the secret to return", lambda: Sandbox(ada, name).reaches(PRIVATE))
        operator.tow("project", "add-user", new, leaver)

        ada.tow("stop", path)
        self.assertIn(f"project `{old}`", self.refusal(ada, "start", path))
        self.assertIn(path, self.refusal(ada, "start", name))
        self.assertIn("you have left its project", self.refusal(ada, "rm", path))

        self.assertIn(path, operator.tow("access", "transfer", leaver, heir).out)
        bob.tow("start", name)
        self.assertTrue(Sandbox(bob, name).reaches(PRIVATE))
        self.assertEqual(Sandbox(bob, name).sh("cat unsynced"), "work")
        self.refusal(ada, "cp", f"{path}:/etc/passwd", ".")

    def test_a_new_user_of_a_name_sees_nothing_of_the_removed_one(self) -> None:
        operator = fleet().operator
        user, project = unique(), unique()

        def leave_a_trace(client: Client) -> str:
            box = client.create()
            box.sh("true")
            box.remove()
            return box.name

        first = leave_a_trace(log_in(user, project))
        operator.tow("access", "revoke", user)
        operator.tow("access", "rm", user)
        newcomer = log_in(user, project)
        second = leave_a_trace(newcomer)
        for words in [("events", "--removed"), ("audit", "ls")]:
            seen = newcomer.tow(*words).out
            self.assertIn(second, seen)
            self.assertNotIn(first, seen)
        self.assertIn(first, operator.tow("events", "--removed").out)
