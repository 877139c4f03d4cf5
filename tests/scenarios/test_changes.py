"""Changes, approvals and limits apply to running sandboxes."""
import unittest

from clusters import embedded
from harness import long_only, wait_for
from network import ECHO, network, unique


def talk(box, host):
    """Opens a connection that sends a line ten times a second, and returns that line."""
    mark = unique()
    box.background(f"while printf '\\1{mark}\\n'; do sleep 0.1; done | nc {host} {ECHO}")
    wait_for(f"data from {host}", lambda: network().events("data", mark))
    return mark


def until_closed(mark):
    wait_for("the connection to close", lambda: network().events("closed", mark), 15)


def still_talks(mark):
    before = len(network().events("data", mark))
    wait_for("more data", lambda: len(network().events("data", mark)) > before + 1, 15)
    return not network().events("closed", mark)


class Changes(unittest.TestCase):
    def sandbox(self, document, *flags):
        self.policy = embedded().policy(document)
        box = embedded().create("--policy", self.policy, *flags)
        self.addCleanup(box.remove)
        return box

    def test_a_change_closes_only_the_connections_that_it_denies(self):
        document = '[egress]\nallow = ["*.corp.example"]\n'
        box = self.sandbox(document, "--allow=extra.forge.example")
        kept, denied, revoked = (talk(box, f"{it}.example") for it in ["a.corp", "b.corp", "extra.forge"])
        embedded().policy(document + 'deny = ["b.corp.example"]', self.policy)
        until_closed(denied)
        self.assertFalse(box.reaches("https://b.corp.example/"))
        self.assertTrue(still_talks(revoked))
        embedded().tow("policy", "revoke", box.name, "extra.forge.example")
        until_closed(revoked)

        # An allowance ends by itself, and never beats `deny`.
        embedded().tow("policy", "allow", box.name, "b.corp.example", check=False)
        embedded().tow("policy", "allow", box.name, "brief.forge.example", "--for=5s")
        wait_for("the allowance", lambda: box.reaches("https://brief.forge.example/"))
        brief = talk(box, "brief.forge.example")
        self.assertFalse(box.reaches("https://b.corp.example/"))
        until_closed(brief)
        self.assertFalse(box.reaches("https://brief.forge.example/"))
        self.assertTrue(still_talks(kept))

    def test_a_held_connection_continues_once_approved(self):
        box, host = self.sandbox('[egress]\nask = ["*.storage.example"]'), f"{unique()}.storage.example"
        box.background(f"curl -s https://{host}/ > /tmp/answer")
        wait_for("the hold", lambda: any(entry.get("held") for entry in box.log()))
        self.assertEqual(network().events(containing=host), [])
        embedded().tow("approve", box.name)
        wait_for("the answer", lambda: box.sh("cat /tmp/answer") == "hello")

    @long_only
    def test_a_held_connection_expires_as_a_denial(self):
        box, host = self.sandbox('[egress]\nask = ["*.storage.example"]'), f"{unique()}.storage.example"
        self.assertRegex(box.curl(f"-m 120 https://{host}/"), "(?s)tow .* 403$")
        self.assertEqual(network().events(containing=host), [])

    def test_a_suggested_policy_allows_what_was_reached(self):
        box = self.sandbox('[egress]\nallow = ["*.corp.example"]')
        self.assertTrue(box.reaches("https://used.corp.example/"))
        self.assertFalse(box.reaches("https://outside.example/"))
        box.blocked("outside.example")
        draft = embedded().policy(embedded().tow("policy", "suggest", box.name).out)
        for host, code in [("used.corp.example", 0), ("unused.corp.example", 1), ("outside.example", 1)]:
            check = embedded().tow("policy", "check", draft, "GET", f"https://{host}/", check=False)
            self.assertEqual(check.returncode, code, check.out)

    def test_an_exhausted_sandbox_is_stopped_and_kept(self):
        box = self.sandbox('[egress]\nallow = ["*.corp.example"]\n[limits]\negress_bytes = "4MiB"')
        box.sh("echo kept > /file; curl -fso /dev/null 'https://www.corp.example/bytes?1'")
        self.assertEqual(box.inspect()["phase"], "running")
        box.background("curl -so /download 'https://www.corp.example/bytes?200'")
        self.check_stopped_and_kept(box, "egress")
        self.assertLess(int(box.sh("wc -c < /download")), 8 << 20)

    @long_only
    def test_an_idle_sandbox_is_stopped_and_kept(self):
        box = self.sandbox('[egress]\nallow = ["*.corp.example"]')
        box.sh("echo kept > /file")
        embedded().policy('[limits]\nidle = "3s"', self.policy)
        self.check_stopped_and_kept(box, "idle")

    def check_stopped_and_kept(self, box, reason):
        box.until_phase("stopped")
        self.assertIn(reason, box.inspect()["reason"])
        embedded().policy("[limits]", self.policy)
        embedded().tow("start", box.name)
        self.assertEqual(box.sh("cat /file"), "kept")

    def test_the_memory_limit_caps_the_shape(self):
        box = self.sandbox('[limits]\nmemory = "256MiB"')
        larger = ["create", "--no-sync", "--policy", self.policy, *embedded().flags(memory="512m")]
        self.assertIn("256", embedded().tow(*larger, check=False).err)
        embedded().tow("stop", box.name)
        self.assertIn("256", embedded().tow("resize", box.name, "--memory=512m", check=False).err)
        embedded().tow("resize", box.name, "--memory=128m")

    def test_a_bad_document_is_explained_and_changes_nothing(self):
        good = '[egress]\nallow = ["a.example"]'
        name = embedded().policy(good)
        many = "[egress]\nallow = [" + ",".join(f'"h{n}.example"' for n in range(100_000)) + "]"
        for document, message in [('[egress]\nalow = ["a.example"]', r"(?s)2\D+1\b.*`allow`"), (many, "256")]:
            self.assertRegex(embedded().tow("policy", "apply", name, "-", input=document, check=False).err, message)
        self.assertEqual(embedded().tow("policy", "show", name).out, good)
