"""A newcomer's slips get a hint, and doing what the hint says works."""
import re
import shlex
import unittest

from clusters import embedded, image
from guides import Machine
from harness import long_only
from network import unique


class Hints(unittest.TestCase):
    def setUp(self):
        self.name = unique()
        self.folder = embedded().root / "work" / self.name
        (self.folder / "src").mkdir(parents=True)
        (self.folder / "src/main.c").touch()
        self.addCleanup(embedded().remove_all)

    def tow(self, *words, **options):
        return embedded().tow(*words, cwd=self.folder, **options)

    def advised(self, *words, code, cwd=None):
        """Runs a command that fails with `code`, and returns the quoted parts of its hint."""
        done = embedded().tow(*words, cwd=cwd or self.folder, check=False)
        self.assertEqual(done.returncode, code, done.err)
        return re.findall("`([^`]*)`", done.err.partition("\nhint: ")[2])

    def test_a_shell_line_and_a_missing_separator(self):
        self.tow("run", "--name", self.name, *embedded().flags(), "--", "true")
        [line] = self.advised("run", "cd src && ls", code=127)
        self.assertEqual(self.tow("run", *shlex.split(line)).out, "main.c")
        self.assertEqual(self.advised("run", "FOO=1", "env", code=127), ["-e FOO=VALUE"])
        self.assertIn("-w DIR", self.advised("exec", self.name, "cd", "src", code=127, cwd="/"))
        # In the folder the client looks the name up, and elsewhere the daemon does.
        for cwd in [self.folder, "/"]:
            self.assertIn("tow exec -- ls …", self.advised("exec", "ls", "-l", code=125, cwd=cwd))
        [command] = self.advised("find", "src", "-type", "f", code=2)
        self.assertEqual(self.tow(*shlex.split(command)[1:]).out, "src/main.c")

    def test_an_alias_and_a_program_of_the_project(self):
        (self.folder / ".venv/bin").mkdir(parents=True)
        (self.folder / ".venv/bin/own-linter").touch()
        run = ["run", "--name", self.name, *embedded().flags(image="local"), "--"]
        self.assertEqual(self.advised(*run, "ll", code=127), ["type ll"])
        self.assertEqual(self.advised(*run, "own-linter", code=127), [".venv/bin/own-linter"])

    @long_only
    def test_a_policy_takes_the_sizes_and_durations_of_flags(self):
        policy = embedded().policy('[limits]\nmemory = "0.25g"\nidle = "2H"\n')
        self.assertIn('memory = "256MiB"\nidle = "2h"', self.tow("policy", "show", policy).out)
        self.tow("run", "--rm", "--policy", policy, *embedded().flags(memory="0.25g"), "--", "true")
        refused = self.tow("policy", "apply", policy, "-", input='limits.idle = "10M"', check=False)
        self.assertIn("`10M` is ambiguous", refused.err)


class BlockedMirror(unittest.TestCase):
    def test_the_user_of_an_embedded_cluster_can_allow_it(self):
        flags = "--image base:1 --isolation process --cpus 1 --memory 256m --disk 1g"
        fetch = f"tow run {flags} -- curl --silent --max-time 20 http://intranet.corp.example/"
        with Machine("root") as machine:
            machine.prepare(f"export TOWLINE_ISOLATION_PROCESS=1; tow up --detach && tow image import {image()} base:1")
            status, said = machine.type(f"mkdir app && cd app && {fetch}")
            self.assertNotEqual(status, 0)
            steps = re.findall("`([^`]*)`", said.partition("allow it with")[2].partition("\n")[0])
            self.assertEqual(len(steps), 2, said)
            for step in [*steps, fetch]:
                machine.prepare(step)
