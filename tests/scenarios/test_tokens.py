"""The holder of a scoped token works without a login, within the token's limits."""
import subprocess
import unittest

import harness
from clusters import Client, Sandbox, embedded, fleet
from harness import long_only, wait_for
from network import unique


class Holder(Client):
    """A machine that has nothing but a token."""

    def __init__(self, issuer, *flags):
        super().__init__(unique(), issuer.prefix)
        [created] = issuer.json("token", "create", *flags)
        self.id, self.env["TOWLINE_TOKEN"] = created["id"], created["token"]

    def refusal(self, *words, **options):
        done = self.tow(*words, check=False, **options)
        assert done.returncode, f"{words} succeeded"
        return done.err

    def stream(self, sandbox):
        """Returns a running `tow exec`."""
        command = self.command("exec", sandbox.name, "sh", "-c", "echo up; sleep 900")
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = subprocess.Popen(command, env=self.env, cwd=self.root / "work", **pipes)
        assert process.stdout.readline() == b"up\n"
        return process


class Tokens(unittest.TestCase):
    def test_a_job_runs_within_its_limits_until_its_parent_is_revoked(self):
        user, secret = embedded(), unique().upper()
        own, policy = user.create(), user.policy('[egress]\nallow = ["www.corp.example"]')
        self.addCleanup(own.remove)
        user.secret(secret, "www.corp.example")
        parent = Holder(user, "--policy", policy, "--description=ci")
        job = Holder(parent, "--verbs=create,exec")
        sandbox = job.create()
        self.addCleanup(Sandbox(user, sandbox.name).remove)
        self.assertEqual([sandbox.reaches(f"https://{it}.example/") for it in ["www.corp", "outside"]], [True, False])
        self.assertEqual(job.tow("ls", "--names").out, sandbox.name)
        create = ["create", "--no-sync", *job.flags()]
        for words, text in [
            (create, "1 of at most 1 sandboxes"),
            ([*create, "--policy=public"], "limited to the policy"),
            ([*create, "--secret", secret], "does not include the secret"),
            (["exec", own.name, "true"], "no sandbox"),
            (["rm", "--force", sandbox.name], "lacks the verb `remove`"),
            (["policy", "allow", sandbox.name, "outside.example"], "may not do this"),
            (["token", "create", "--verbs=exec,images"], "lacks the verb `images`"),
        ]:
            self.assertIn(text, job.refusal(*words))
        listed = {it["id"]: (it["parent"], len(it["created"])) for it in user.json("token", "ls", "--scoped")}
        self.assertEqual([listed[parent.id], listed[job.id]], [(None, 1), (parent.id, 1)])
        with job.stream(sandbox) as stream:
            user.tow("token", "revoke", parent.id)
            self.assertIn("was revoked", stream.communicate(timeout=harness.TIMEOUT)[0].decode())
        self.assertIn("was revoked", job.refusal("ls"))

    @long_only
    def test_a_holder_and_its_user_share_a_folder_on_one_machine(self):
        user, name = embedded(), unique()
        folder = user.root / "work" / name
        folder.mkdir()
        user.tow("run", "--name", name, *user.flags(), "--", "true", cwd=folder)
        self.addCleanup(Sandbox(user, name).remove)
        token = user.tow("token", "create", "--max-sandboxes=1", "--sandbox", name).out

        def edit_and_read(env):
            (folder / "file").write_text(text := unique())
            self.assertEqual(harness.run(*user.command("exec", name, "cat", "file"), env=env, cwd=folder).out, text)

        edit_and_read(user.env)
        edit_and_read(user.env | {"TOWLINE_TOKEN": token})
        # After a pause, the holder starts the session that the user then finds.
        for verb in ["pause", "resume"]:
            user.tow("sync", verb, cwd=folder)
        edit_and_read(user.env | {"TOWLINE_TOKEN": token})
        user.tow("token", "revoke", token)
        edit_and_read(user.env)

    def test_a_malformed_token_does_not_fall_back_to_the_login(self):
        env = embedded().env | {"TOWLINE_TOKEN": "tow1.hunter2"}
        done = harness.run(*embedded().command("ls"), env=env, check=False)
        self.assertIn("TOWLINE_TOKEN", done.err)
        self.assertEqual((done.returncode, "hunter2" in done.err), (1, False))


@long_only
class InFleet(unittest.TestCase):
    def test_a_job_runs_in_its_folder_and_removes_its_sandbox(self):
        job = Holder(fleet().user("ci"), "--scoped")
        (job.root / "work/in").write_text("checked out")
        for _ in range(2):
            job.tow("run", "--rm", *job.flags(), "--", "cp", "in", "out")
        self.assertEqual((job.root / "work/out").read_text(), "checked out")
        self.assertIn("lacks the verb `images`", job.refusal("image", "import", harness.root / "image-base", "x:1"))

    def test_a_token_survives_a_restart_and_ends_with_its_user(self):
        user, colleague = fleet().user("team"), fleet().user("team")
        sandbox = user.create()
        holder = Holder(user, "--sandbox", sandbox.name)
        self.assertEqual(colleague.json("token", "ls", "--scoped"), [])
        self.assertNotEqual(colleague.tow("token", "revoke", holder.id, check=False).returncode, 0)
        fleet().restart("member")
        fleet().until_node_is("ready")
        self.assertIn("lacks the verb `stop`", holder.refusal("stop", sandbox.name))
        with holder.stream(sandbox) as stream:
            fleet().operator.tow("access", "revoke", user.root.name)
            self.assertIn("was revoked", stream.communicate(timeout=harness.TIMEOUT)[0].decode())

    def test_expiry_ends_open_streams_and_an_operator_s_token_is_no_operator(self):
        sandbox = fleet().operator.create()
        holder = Holder(fleet().operator, "--sandbox", sandbox.name, "--ttl=20s")
        with holder.stream(sandbox) as stream:
            self.assertIn("operator", holder.refusal("token", "create", "--role=operator"))
            stream.communicate(timeout=harness.TIMEOUT)
        wait_for("a refusal", lambda: "has expired" in holder.refusal("ls"))
