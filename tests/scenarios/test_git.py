"""Git operations and refs span the folder, its sandbox and a fork."""
import functools
import subprocess

import images
from clusters import embedded
from harness import long_only, run
from test_review import Project


@functools.cache
def git_image() -> str:
    layout = images.build("with-git", programs=["/usr/bin/git"])
    embedded().tow("image", "import", layout, "with-git:1")
    return "with-git:1"


class Git(Project):
    def setUp(self) -> None:
        self.folder({"shared": "base\n", "library": "old\n"})
        self.git("config", "user.name", "Test")
        self.git("config", "user.email", "test@corp.example")
        self.here("""git switch -qc feature; echo theirs >shared; echo fixed >library; git commit -qam feature
            git switch -q main; echo ours >shared; git commit -qam main""")
        self.addCleanup(self.tow, "rm", "--force", self.name, check=False)

    def here(self, script: str) -> str:
        return str(run("sh", "-ec", script, cwd=self.root, env=self.client.env).out)

    def there(self, script: str, *flags: str, isolation: str = "process") -> subprocess.CompletedProcess[bytes]:
        shape = self.client.flags(image=git_image(), isolation=isolation)
        return self.tow("run", "--name", self.name, *shape, *flags, "--", "sh", "-ec", script, check=False)

    def test_a_merge_starts_on_one_side_and_ends_on_the_other(self) -> None:
        self.here("! git merge feature")
        self.assertEqual(self.there("git merge --abort; git status -s; ! git merge feature").returncode, 0)
        self.assertEqual(self.here("git status -s"), "M  library\nUU shared")
        self.here("echo resolved >shared; git add shared; git commit -q --no-edit")
        self.assertEqual(self.there("git status -s; test ! -e .git/MERGE_HEAD; git show HEAD:library").out, "fixed")

    def test_a_rebase_that_runs_commands_keeps_its_sandbox(self) -> None:
        done = self.there("git rebase --exec true feature", "--rm")
        self.assertIn("finish or abort `git rebase` in the sandbox", done.err)
        self.assertIn(self.name, self.tow("ls", "--names").out)
        self.tow("sync", "accept", ".git/rebase-merge")
        self.here("git rebase --abort")
        done = self.tow("exec", self.name, "--", "sh", "-ec", "git branch --show-current; git status -s")
        self.assertEqual(done.out, "main", done.err)

    def test_an_operation_arrives_whole_or_is_held_whole(self) -> None:
        harmless = "git worktree add -q tree feature; git sparse-checkout set --no-cone /shared; git init -q inner"
        self.assertNotIn("held", self.there(harmless).err)
        listed = "git ls-files -t; git -C tree status -sb; git -C inner config core.bare"
        self.assertEqual(self.here(listed), "S library\nH shared\n## feature\nfalse")
        done = self.there("git init -q copy; cd copy; git remote add origin ..; echo new >new")
        self.assertIn("held: copy/.git (", done.err)
        # Git creates the directory before its `.git`, so live sync may bring it while it is empty.
        self.assertEqual(list(self.root.glob("copy/*")), [])
        self.tow("sync", "accept", "copy/.git")
        self.assertEqual(self.here("cd copy; git remote; git status -s"), "origin\n?? new")
        self.assertNotIn("held", self.there("git worktree remove tree; rm -r inner copy").err)
        self.assertEqual(self.here("git status -s; git worktree list | wc -l"), "1")

    def test_a_hook_in_an_ignored_directory_runs_in_the_sandbox(self) -> None:
        self.here("""mkdir -p .husky/_; cd .husky/_; echo '*' >.gitignore; git config core.hooksPath .husky/_
            printf '#!/bin/sh\\necho refused; exit 1\\n' >pre-commit; chmod +x pre-commit""")
        self.assertIn("refused", self.there("git commit --allow-empty -m new").err)
        self.assertEqual(self.here("git log -1 --format=%s"), "main")

    @long_only
    def test_a_forks_refs_are_merged_by_value(self) -> None:
        self.there("git branch old; git pack-refs --all", isolation="vm")
        fork = f"{self.name}-fork"
        self.tow("fork", self.name, "--name", fork)
        self.addCleanup(self.tow, "rm", "--force", fork, check=False)
        self.tow("exec", fork, "--", "sh", "-ec", "git rm -q library; git commit -qm fork; git pack-refs --all")
        self.here("git branch -qD old; echo new >new; git add new")
        self.tow("sync", "--sandbox", fork)
        listed = "git for-each-ref --format='%(refname:short)=%(subject)'; git status -s"
        self.assertEqual(self.here(listed), "feature=feature\nmain=fork\nA  new")
        self.assertEqual(self.there(listed, isolation="vm").out, self.here(listed))
