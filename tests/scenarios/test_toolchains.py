"""A sandbox with the local image has the user's tools and their settings, but none of their credentials."""
import secrets
import unittest

from differential_laptop import HOME, laptop
from network import unique


class Toolchains(unittest.TestCase):
    def setUp(self):
        machines = laptop()
        self.machine, self.shape, self.name = machines.local, machines.shape, unique()
        self.machine.write(self.name, {".gitignore": ".bundle\n"})
        self.machine.run(self.name, "git", "init", "--quiet")
        self.addCleanup(self.machine.run, self.name, "tow", "rm", "--force", self.name, check=False)

    def sh(self, script, *variables):
        return self.machine.run(self.name, "env", *variables, "tow", "run", "--name", self.name, *self.shape,
                                "--", "sh", "-ec", script)

    def test_settings_come_without_credentials(self):
        token = secrets.token_hex(6)
        npmrc = self.machine.home / ".npmrc"
        npmrc.write_text(f"registry=https://npm.corp.example/\n//npm.corp.example/:_authToken={token}\n")
        self.machine.write(self.name, {".bundle/config": f'---\nBUNDLE_PATH: "gems"\nBUNDLE_CORP__EXAMPLE: "me:{token}"\n'})

        done = self.sh("cat ~/.npmrc ~/.bundle/config; env", f"GOPROXY=https://me:{token}@go.corp.example")
        for setting in ["registry=https://npm.corp.example/", 'BUNDLE_PATH: "gems"', "GOPROXY=https://go.corp.example"]:
            self.assertIn(setting, done.out)
        self.assertNotIn(token, done.out + done.err)
        self.assertIn("tow secret set NPM_TOKEN --host npm.corp.example", done.err)
        self.assertEqual(self.sh("true").err, "")

        npmrc.unlink()
        self.assertEqual(self.sh("cat ~/.npmrc").out, "")

    def test_environments_and_packages_follow_this_machine(self):
        self.machine.write("elsewhere", {"conda-meta/history": "", "bin/train": "#!/bin/sh\necho trained\n"})
        (self.machine.home / "elsewhere/bin/train").chmod(0o755)
        activated = [f"CONDA_PREFIX={HOME}/elsewhere", f"PATH={HOME}/elsewhere/bin:{self.machine.env['PATH']}"]
        self.machine.write(".m2/repository/org/app", {"1/app.pom": "first"})
        self.assertEqual(self.sh("train", *activated).out, "trained")

        self.machine.write(".m2/repository/org/app", {"2/app.pom": "second"})
        self.assertEqual(self.sh("cat ~/.m2/repository/org/app/2/app.pom").out, "second")
