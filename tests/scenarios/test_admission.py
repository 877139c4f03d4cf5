"""A policy's `[images]` section decides which images start, and the patch clock shows what is late."""
import functools
import json
import unittest

import images
import supply_chain
from clusters import Embedded, Fleet, embedded
from harness import long_only, run, wait_for
from network import network, unique
from supply_chain import Advisory, database

ADVISORY = Advisory("TEST-2030-0100", "libexample", "1.1")
NO_GRACE = '[images.deadlines]\ncritical = "1s"\n'


@functools.cache
def base(version):
    return images.build(f"admission-{version}", files=supply_chain.debian({"libexample": version}))


@functools.cache
def unprivileged():
    return images.build("admission-user", config={"User": "1000:1000"})


def requiring(*requirements, more=""):
    return f"[images]\nrequire = {json.dumps(requirements)}\n{more}"


def overdue(client, *flags):
    return {name: it for it in client.json("image", "ls", "--overdue", *flags) for name in it["names"] or [""]}


class Case(unittest.TestCase):
    def refused(self, client, words, *expected):
        done = client.tow(*words, check=False)
        self.assertNotEqual(done.returncode, 0, done.out)
        self.assertEqual(done.out, "")
        for text in ["is not admitted", *expected]:
            self.assertIn(text, done.err)

    def words(self, client, image, *flags):
        return ["run", "--rm", "--no-sync", *client.flags(image), *flags, "--", "echo", "admitted"]

    def assert_admitted(self, client, image, *flags):
        self.assertEqual(client.tow(*self.words(client, image, *flags)).out, "admitted")

    def assert_refused(self, client, image, flags, *expected):
        self.refused(client, self.words(client, image, *flags), *expected)


class Signatures(Case):
    def test_only_a_signed_image_without_root_starts_until_its_key_is_retired(self):
        client, name = embedded(), f"{unique()}:1"
        policy = ["--policy", client.policy(requiring("signature", "non-root"))]
        client.tow("image", "import", unprivileged(), name)
        self.addCleanup(client.tow, "image", "rm", name)
        before = client.tow("ls", "--names").out
        self.assert_refused(client, "base:1", policy, "it has no signature", "it runs as root")
        self.assertEqual(client.tow("ls", "--names").out, before)

        client.tow("image", "attest", "--no-sbom", name)
        box = client.create(*policy, image=name)
        self.addCleanup(box.remove)
        old = client.tow("key", "export").out
        client.tow("key", "rotate")
        self.assertNotEqual(client.tow("key", "export").out, old)
        self.assertEqual(box.sh("id -u"), "1000")
        client.tow("stop", box.name)
        self.refused(client, ["start", box.name], "retired key", "--resign")
        client.tow("image", "attest", "--resign", name)
        client.tow("start", box.name)
        self.assertEqual(box.sh("id -u"), "1000")


@long_only
class EveryStart(Case):
    def test_a_fork_is_refused_and_its_source_keeps_running(self):
        client = embedded()
        policy = client.policy("[images]")
        source = client.create("--policy", policy, isolation="vm")
        self.addCleanup(client.remove_all)
        client.policy(requiring("non-root"), policy)
        self.refused(client, ["fork", source.name], "it runs as root")
        self.assertEqual(source.sh("echo alive"), "alive")
        # The start of the source has left a template or a ready guest for this shape.
        create = ["create", "--no-sync", *client.flags(isolation="vm"), "--policy", policy]
        self.refused(client, create, "it runs as root")

    def test_a_service_meets_its_owners_policy(self):
        client, name = embedded(), f"{unique()}:1"
        client.tow("image", "import", unprivileged(), name)
        policy = client.policy(requiring("non-root"))
        owner = client.create("--policy", policy, image=name)
        self.addCleanup(owner.remove)
        add = ["service", "--sandbox", owner.name, "add"]
        serve = ["--name=web", "--port=8080", "--memory=128m", "--disk=256m", "--", "httpd", "-f", "-p", "8080"]
        self.refused(client, [*add, "base:1", *serve], f"policy `{policy}` requires `non-root`")
        client.tow(*add, name, *serve)

    def test_the_local_image_has_no_signature(self):
        client = embedded()
        self.assert_refused(client, "local", ["--policy", client.policy(requiring("signature"))], "`--image`")


@long_only
class PatchClock(Case):
    def test_an_advisory_makes_an_image_overdue_and_a_rebase_clears_it(self):
        client = Embedded("admission-clock")
        supply_chain.install(client.root / "cache")
        policy = ["--policy", client.policy(requiring("no-overdue"))]
        client.tow("image", "import", base("1.0"), "debian:old")
        source = client.create(image="debian:old")
        source.sh("echo ours >/app")
        client.tow("save", source.name, "app:1")
        source.remove()
        self.assertIn("no vulnerability database", client.tow("image", "ls", "--overdue", check=False).err)
        self.assert_refused(client, "app:1", policy, "no vulnerability database")
        client.tow("image", "db", "import", database([], age_days=30))
        self.assert_refused(client, "app:1", policy, "30d old, and so is stale")
        self.assertIsNone(overdue(client)["app:1"]["overdue"])

        client.tow("image", "db", "import", database([], age_days=1))
        running = client.create(*policy, image="app:1")
        client.tow("image", "db", "import", database([ADVISORY]))
        events = lambda: client.tow("events", running.name).out
        wait_for("the new finding", lambda: f"1 new vulnerability: {ADVISORY.id}" in events())
        self.assert_admitted(client, "app:1", *policy)

        client.tow("policy", "ceiling", "set", "-", input=NO_GRACE)
        wait_for("the deadline", lambda: "1 overdue vulnerability" in events())
        listed = overdue(client, "--all-projects")["app:1"]
        self.assertEqual([it["name"] for it in listed["sandboxes"]], [running.name])
        self.assertRegex(client.tow("image", "ls", "--overdue").out, rf"app:1 .* {ADVISORY.id} .* {running.name}")
        self.assertIn("image.overdue", client.tow("audit", "ls").out)
        self.assert_refused(client, "app:1", policy, f"{ADVISORY.id} (critical) in libexample 1.0, fixed in 1.1")
        client.tow("save", running.name, "app:saved")
        self.assert_refused(client, "app:saved", policy, ADVISORY.id)

        client.tow("image", "import", base("1.1"), "debian:new")
        shape = client.flags()[2:]
        client.tow("image", "rebase", "app:1", "app:1", "--onto", "debian:new", "--test", "grep ours /app", *shape)
        self.assert_admitted(client, "app:1", *policy)
        client.tow("image", "rm", "debian:old", "app:saved")
        # The old image stays listed while its sandbox runs.
        wait_for("the other scans", lambda: list(overdue(client)) == [""])
        running.remove()
        self.assertEqual(overdue(client), {})


@long_only
class AdvisoryDetails(Case):
    """An image has an old Django, which the cluster sees for the first time."""

    OLD_FIX = Advisory("TEST-2019-0001", "django", "2.2.4", "high", "python", fix_date="2019-08-01")
    EXPLOITED = Advisory("TEST-2030-0200", "libexample", "1.1", "unknown", aliases=("CVE-2099-0200",), exploited=True)

    @classmethod
    def setUpClass(cls):
        cls.client = Embedded("admission-details")
        supply_chain.install(cls.client.root / "cache")
        django = {"/usr/local/lib/python3.13/site-packages/Django-2.2.0.dist-info/METADATA": "Name: Django\nVersion: 2.2.0\n"}
        image = images.build("admission-django", files=supply_chain.debian({"libexample": "1.0"}) | django)
        cls.client.tow("image", "import", image, "app:1")

    def use(self, advisories):
        self.client.tow("image", "db", "import", database(advisories))
        self.client.tow("image", "scan", "app:1")

    def policy(self, settings):
        return ["--policy", self.client.policy(requiring("no-overdue", more=settings))]

    def test_a_policy_refuses_by_exploitation_and_by_the_date_of_a_fix(self):
        self.use([self.OLD_FIX, self.EXPLOITED])
        self.assert_admitted(self.client, "app:1", *self.policy(""))
        self.assert_refused(self.client, "app:1", self.policy("count_from_fix = true"),
                            self.OLD_FIX.id, "upgrade django in the application's dependencies")
        self.assert_refused(self.client, "app:1", self.policy('deadlines.exploited = "0s"'),
                            self.EXPLOITED.id, "known to be exploited", "tow image rebase")
        self.assert_admitted(self.client, "app:1", *self.policy('deadlines.exploited = "0s"\nignore = ["CVE-2099-0200"]'))

    def test_many_findings_hide_neither(self):
        noise = [Advisory(f"NOISE-{severity}-{number:03}", "libexample", "1.1", severity)
                 for severity in ["critical", "high", "unknown"] for number in range(260)]
        self.use([*noise, self.OLD_FIX, self.EXPLOITED])
        self.assert_admitted(self.client, "app:1", *self.policy(""))
        for settings in ["count_from_fix = true", 'deadlines.exploited = "0s"']:
            self.assert_refused(self.client, "app:1", self.policy(settings))

    def test_a_package_that_was_installed_and_saved_gets_no_advice_to_rebase(self):
        self.use([Advisory("TEST-2019-0002", "libadded", "1.1", fix_date="2019-08-01")])
        box = self.client.create(image="app:1")
        self.addCleanup(box.remove)
        status = supply_chain.debian({"libadded": "1.0"})["/var/lib/dpkg/status"]
        box.sh("cd /var/lib/dpkg; cat >>status; mkdir info; echo '0  usr/lib/libadded.so' >info/libadded.md5sums", input=status)
        self.client.tow("save", box.name, "app:saved")
        self.assert_refused(self.client, "app:saved", self.policy("count_from_fix = true"), "libadded was installed on top")


@long_only
class Tenants(Case):
    @classmethod
    def setUpClass(cls):
        cls.fleet = Fleet("admission-fleet", 7620, member='metrics_listen = "127.0.0.1:7621"\n')
        supply_chain.install(cls.fleet.root / "node-cache")

    def ceiling(self, project, document):
        self.fleet.operator.tow("policy", "ceiling", "set", "-", "--project", project, input=document)

    def test_a_ceiling_can_trust_only_operators_or_a_listed_key(self):
        operator, project = self.fleet.operator, unique()
        user, stranger = self.fleet.user(project), self.fleet.user(unique())
        self.ceiling(project, requiring("signature", "sbom", more='signers = ["shared"]'))
        self.assert_refused(user, "base:1", ["--policy=none"], "the project ceiling requires `signature`")
        self.assert_admitted(stranger, "base:1")
        operator.tow("image", "attest", "base:1")
        self.assert_admitted(user, "base:1")

        for client in [user, stranger]:
            client.tow("image", "import", unprivileged(), "app:1")
            client.tow("image", "attest", "app:1")
        self.assert_refused(user, "app:1", [], "a key that is not trusted")
        self.ceiling(project, requiring("signature", more=f'signers = ["""{stranger.tow("key", "export").out}"""]'))
        self.assert_refused(user, "app:1", [], "a key that is not trusted")
        stranger.tow("image", "export", "app:1", stranger.root / "app.tar")
        user.tow("image", "import", stranger.root / "app.tar", "app:1")
        self.assert_admitted(user, "app:1")

        for flags in [["--shared"], ["--project", project]]:
            self.assertIn("only an operator", stranger.tow("key", "rotate", *flags, check=False).err)
        self.assertEqual(operator.tow("key", "export", "--project", project).out, user.tow("key", "export").out)

    def test_keys_and_findings_outlast_a_restart_and_metrics_count_them(self):
        fleet, project = self.fleet, unique()
        user, colleague, stranger = fleet.user(project), fleet.user(project), fleet.user(unique())
        self.ceiling(project, NO_GRACE)
        for client in [user, stranger]:
            client.tow("image", "import", base("1.0"), "late:1")
        box, key = user.create(image="late:1"), user.tow("key", "export").out
        fleet.operator.tow("image", "db", "import", database([ADVISORY]))
        wait_for("the deadline", lambda: overdue(user).get("late:1", {}).get("overdue"))
        self.assertNotIn("late:1", overdue(stranger))
        seen = overdue(colleague)["late:1"]
        self.assertEqual((seen["running"], seen["sandboxes"]), (1, []))
        self.assertEqual(overdue(fleet.operator, "--all-projects")["late:1"]["sandboxes"][0]["name"], box.name)

        fleet.restart("member")
        metrics = lambda: run(*network().far, "curl", "-s", "http://127.0.0.1:7621/metrics", check=False).out
        wait_for("the metrics", lambda: "towline_images_overdue 1\n" in metrics())
        for line in ['towline_findings_overdue{severity="critical"} 1\n', "towline_sandboxes_overdue 1\n"]:
            self.assertIn(line, metrics())
        self.assertEqual(user.tow("key", "export").out, key)
        user.tow("image", "attest", "--no-sbom", "late:1")
        user.tow("image", "verify", "late:1")
        # The start of every P-256 private key in PKCS #8.
        private = bytes.fromhex("308187020100301306072a8648ce3d0201")
        self.assertEqual([it for it in (fleet.root / "member").rglob("*") if it.is_file() and private in it.read_bytes()], [])
