"""With `--project`, an operator acts in another project, and nobody else does."""
import unittest

import images
from clusters import Client, Sandbox, embedded, fleet
from harness import long_only
from network import unique

PRIVATE = '-H "Authorization: Bearer $KEY" https://api.forge.example/private'
LISTS = ["secret ls", "policy ls", "image ls", "key ls", "disk ls", "checkpoint ls", "fan ls", "share ls",
         "token ls --scoped", "quota ls", "audit ls", "usage", "ls", "ps"]
OTHERS = ["prune --yes", "secret rm KEY", "rmi app:1", "exec web true", "create --no-sync --image base:1",
          "policy ceiling show", "disk create data --size 1g", "image ls --overdue"]


def names(client: Client, *words: str) -> list[str]:
    return [entry["name"] for entry in client.json(*words)]


class Projects(unittest.TestCase):
    def setUp(self) -> None:
        self.project = unique()
        self.flag = f"--project={self.project}"
        self.operator = fleet().operator
        self.user = fleet().user(self.project)

    def refusal(self, client: Client, *words: str) -> str:
        done = client.tow(*words, check=False)
        self.assertNotEqual(done.returncode, 0, words)
        return done.err

    def audited(self) -> set[str]:
        """Returns the operator's actions that the log files under the project."""
        entries = self.operator.json("audit", "ls", "--actor=operator", self.flag)
        self.assertEqual({entry["project"] for entry in entries}, {self.project})
        return {entry["action"] for entry in entries}

    def test_an_operator_sets_up_a_project_and_runs_in_it(self) -> None:
        operator, flag, policy = self.operator, self.flag, unique()
        own_secrets = operator.json("secret", "ls")
        operator.secret("KEY", "api.forge.example", flags=[flag])
        operator.tow("policy", "apply", flag, policy, "-", input='[egress]\nallow = ["*.forge.example"]')
        operator.tow("policy", "ceiling", "set", flag, "-", input='[limits]\nmemory = "1GiB"')
        operator.tow("policy", "check", flag, policy, "api.forge.example:443")
        self.assertEqual(operator.json("secret", "ls"), own_secrets)
        self.assertNotIn(policy, names(operator, "policy", "ls"))
        for kind in "secret", "policy":
            self.assertEqual(operator.json(kind, "ls", flag), self.user.json(kind, "ls"))

        name = operator.create(flag, "--policy", policy, "--secret=KEY").name
        self.assertTrue(Sandbox(operator, f"{self.project}/{name}").reaches(PRIVATE))
        self.assertIn("ceiling", self.refusal(operator, "create", flag, "--no-sync", *operator.flags(memory="2g")))
        operator.tow("rm", flag, "--force", name)
        operator.tow("secret", "rm", flag, "KEY")
        operator.tow("policy", "rm", flag, policy)
        self.assertEqual(self.user.json("secret", "ls"), [])
        self.assertLessEqual({"secret.put", "secret.delete", "policy.put", "policy.delete", "ceiling.put",
                              "sandbox.create", "sandbox.delete"}, self.audited())

    def test_an_operator_enters_a_colleagues_sandbox_only_by_name(self) -> None:
        folder = self.user.root / "work"
        self.user.tow("run", *self.user.flags(), "--", "sh", "-c", "echo user >/tmp/whose")

        refused = self.operator.tow("exec", ".", "--", "true", cwd=folder, check=False)
        self.assertIn("belongs to the user", refused.err)

        script = "cat /tmp/whose 2>/dev/null || echo nobody"
        own = self.operator.tow("run", *self.operator.flags(), "--", "sh", "-c", script, cwd=folder)
        self.assertEqual(own.out, "nobody")
        self.operator.tow("rm", "--force", ".", cwd=folder)
        self.assertEqual(self.user.tow("run", "--", "sh", "-c", script).out, "user")

    @long_only
    def test_a_name_means_only_the_object_of_the_selected_project(self) -> None:
        operator, flag = self.operator, self.flag
        theirs = self.user.create()
        name = theirs.name
        [own] = operator.json("create", "--no-sync", "--name", name, *operator.flags())
        self.addCleanup(operator.tow, "rm", "--force", name)
        theirs.sh("echo theirs >/tmp/whose")
        self.assertEqual(operator.tow("exec", flag, name, "cat", "/tmp/whose").out, "theirs")
        for other in own["id"], f"default/{name}":
            self.assertIn(self.project, self.refusal(operator, "rm", flag, "--force", other))
        for client in operator, self.user:
            client.tow("disk", "create", name, "--size=1g")
            client.tow("token", "create", "--scoped")
            client.tow("stop", name)
        self.addCleanup(operator.tow, "disk", "rm", name)
        for words in "ls", "disk ls", "token ls --scoped", "access ls":
            self.assertEqual([entry["project"] for entry in operator.json(*words.split(), flag)], [self.project])
        operator.tow("disk", "rm", flag, name)
        operator.tow("prune", flag, "--sandboxes", "--yes")
        self.assertEqual(self.user.json("disk", "ls") + self.user.json("ls"), [])
        self.assertEqual(Sandbox(operator, name).inspect()["id"], own["id"])

    @long_only
    def test_an_image_gets_the_name_and_the_signature_of_the_selected_project(self) -> None:
        operator, flag = self.operator, self.flag
        [shared] = operator.json("image", "inspect", "base:1")
        operator.tow("image", "import", flag, images.build(self.project, files={"/whose": b"theirs"}), "base:1")
        self.assertEqual(operator.json("image", "inspect", "base:1")[0]["digest"], shared["digest"])
        self.assertEqual(self.user.json("image", "inspect", flag, "base:1")[0]["project"], self.project)
        self.assertEqual(names(operator, "image", "ls", flag), names(self.user, "image", "ls"))
        self.refusal(self.user, "image", "verify", "base:1")
        operator.tow("image", "attest", "--no-sbom", flag, "base:1")
        self.user.tow("image", "verify", "base:1")
        self.assertLessEqual({"image.put", "image.sign", "image.attest"}, self.audited())

    def test_a_user_learns_nothing_of_other_projects_and_a_typo_is_an_error(self) -> None:
        def refusal(client: Client, line: str, project: str) -> str:
            words = line.split()
            words.insert(1 if words[0] == "exec" else len(words), f"--project={project}")
            return self.refusal(client, *words).replace(project, "NAMED")

        for line in LISTS + OTHERS:
            existing = refusal(self.user, line, "default")
            self.assertIn("operator", existing, line)
            self.assertEqual(existing, refusal(self.user, line, "mistyped"), line)
            self.assertIn("project `NAMED`", refusal(self.operator, line, "mistyped"), line)
        for line in LISTS:
            self.user.tow(*line.split(), self.flag)

    @long_only
    def test_the_owner_of_an_embedded_cluster_manages_the_secrets_of_any_project(self) -> None:
        owner = embedded()
        owner.tow("project", "create", self.project)
        self.addCleanup(owner.tow, "project", "rm", self.project)
        owner.secret("THEIRS", "api.forge.example", flags=[self.flag])
        self.addCleanup(owner.tow, "secret", "rm", self.flag, "THEIRS")
        self.assertEqual(names(owner, "secret", "ls", self.flag), ["THEIRS"])
        self.assertNotIn("THEIRS", names(owner, "secret", "ls"))
        self.assertIn("tow access set-role", self.refusal(owner, "ls", self.flag))
