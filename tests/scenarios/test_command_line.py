"""Commands find the folder's sandbox, complete its name, and say why a command or a wait has ended."""
import json
import subprocess
import unittest

from clusters import embedded, fleet
from harness import long_only, run, wait_for
from network import unique


class CommandLine(unittest.TestCase):
    def setUp(self):
        self.name = unique()
        self.folder = embedded().root / "work" / self.name
        self.folder.mkdir()
        (self.folder / "package.json").write_text("{}")
        (self.folder / ".gitignore").write_text("dist/\n")
        self.addCleanup(embedded().remove_all)
        self.assertIn("npm", self.tow("init").out)
        self.tow("run", "--name", self.name, *embedded().flags(), "--", "sh", "-c", "mkdir dist; echo built >dist/app")

    def tow(self, *words, **options):
        return embedded().tow(*words, cwd=self.folder, **options)

    def test_commands_default_to_the_folders_sandbox(self):
        for command in [["pause"], ["resume"], ["stop"], ["resize", "-m", "300m"], ["start"], ["restart"]]:
            self.assertEqual(self.tow(*command).out.strip(), self.name, command)
        self.assertIn("2h after each start", self.tow("timeout", "2h").out)
        self.assertIn(self.name, self.tow("policy", "allow", "api.example").out)
        self.assertEqual(self.tow("exec", "--", "cat", "dist/app").out.strip(), "built")
        # Released versions took the first word after `--` for the sandbox.
        self.assertEqual(self.tow("exec", "--", self.name, "echo", "named").out.strip(), "named")
        self.tow("cp", ".:dist", ".")
        self.assertEqual((self.folder / "dist/app").read_text(), "built\n")

        self.assertIn("name is missing", self.tow("save", self.name, check=False).err)
        self.tow("save", f"{self.name}:1")
        self.assertIn(f"{self.name}:1", self.tow("images", "-q").out.split())
        self.assertIn("tow image export", self.tow("save", "--output", "out.tar", f"{self.name}:1", check=False).err)
        self.tow("rmi", f"{self.name}:1")
        self.assertEqual(self.tow("rm", check=False).returncode, 2)
        self.assertIn(self.name, self.tow("ls", "-aq").out.split())

    def test_an_id_can_be_shortened_to_a_unique_start(self):
        def shortened_id(*words):
            return json.loads(self.tow(*words, "--json").out)["id"][:-8]

        sandbox = shortened_id("timeout")
        self.assertEqual(self.tow("exec", sandbox, "cat", "dist/app").out, "built")

        # The first digits of an id are its time, so two commands share them.
        first, second = (self.tow("exec", "-d", "--", "sh", "-c", f"echo {word}; sleep 900").out.strip() for word in ["one", "two"])
        wait_for("its output", lambda: self.tow("logs", "--exec", first[:-8]).out == "one")
        self.assertIn("give more characters", self.tow("kill", "--exec", first[:7], check=False).err)
        self.assertIn("has no command", self.tow("kill", "--exec", "exec_7", check=False).err)
        self.assertEqual(self.tow("kill", "--exec", second[:-8]).out.strip(), second)

        self.tow("checkpoint", "rm", shortened_id("checkpoint"))
        self.tow("disk", "rm", shortened_id("disk", "create", self.name, "--size=64m"))
        self.tow("token", "revoke", shortened_id("token", "create", "--scoped"))
        self.tow("rm", "--force", sandbox)
        self.assertIn("there is no sandbox", self.tow("inspect", sandbox, check=False).err)

    def test_a_review_defaults_to_the_only_private_copy(self):
        private = ["run", "--private", *embedded().flags()]
        self.tow(*private, "--name", f"{self.name}-a", "--", "touch", "new")
        self.assertIn("--folder", self.tow("diff", f"{self.name}-a").err)
        self.assertIn("new", self.tow("diff", "--folder", "--stat").out)
        self.tow("apply")
        self.assertTrue((self.folder / "new").exists())
        self.tow(*private, "--name", f"{self.name}-b", "--", "true")
        self.assertIn("several private copies", self.tow("apply", check=False).err)

    @long_only
    def test_a_command_says_that_its_sandbox_was_stopped(self):
        command = embedded().command("exec", "--", "sh", "-c", "touch started; exec sleep 600")
        with subprocess.Popen(command, env=embedded().env, cwd=self.folder, stdin=subprocess.DEVNULL,
                              stderr=subprocess.PIPE, text=True) as running:
            wait_for("the command to start", (self.folder / "started").exists)
            self.tow("stop")
            self.assertIn(f"sandbox {self.name} was stopped", running.communicate(timeout=60)[1])

    @long_only
    def test_another_users_sandbox_must_be_named(self):
        project, operator = unique(), fleet().operator
        owner = fleet().user(project)
        self.addCleanup(owner.remove_all)
        owner.tow("run", "--name", self.name, *owner.flags(), "--", "true", cwd=self.folder)
        for command in [["stop"], ["exec", "--", "true"], ["apply"]]:
            self.assertIn(f"{project}/{self.name}", operator.tow(*command, cwd=self.folder, check=False).err)
        owner.tow("exec", "--", "true", cwd=self.folder)
        operator.tow("stop", f"{project}/{self.name}")

    def test_an_offer_without_capacity_has_a_reason(self):
        self.assertIn("of memory", self.tow("offer", "--memory", "900g").err)

    def test_bash_completes_commands_sandboxes_images_and_policies(self):
        policy = embedded().policy("[egress]\nallow = []\n")
        script = """
            PATH=$(dirname "$0"):$PATH; source <(tow completions bash)
            COMP_WORDS=(tow "$@" "") COMP_CWORD=$(($# + 1)) COMP_TYPE=9
            $(complete -p tow | grep -o '_[a-z_]*tow') tow "" "${!#}"; echo "${COMPREPLY[@]}"
        """
        for words, name in [([], "inspect"), (["logs"], self.name), (["sync", "--sandbox"], self.name),
                            (["run", "--image"], "base:1"), (["rmi"], "base:1"), (["policy", "show"], policy)]:
            done = run("bash", "-c", script, *embedded().command(*words), env=embedded().env)
            self.assertIn(name, done.out.split(), words)
