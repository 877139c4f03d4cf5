"""Git works in a sandbox whose folder does not contain its repository."""
import subprocess

from harness import long_only, run
from test_git import git_image
from test_review import Project

# The commands that create each layout from the repository `project`, and the folder that results.
LAYOUTS = {
    "linked worktree": ("git worktree add -q ../task", "task"),
    "subdirectory": ("true", "project/api"),
    "subdirectory of a worktree": ("git worktree add -qb task '../a [task]'", "a [task]/api"),
    "submodule": ("git init -q ../top; git -C ../top -c protocol.file.allow=always submodule -q add $PWD lib", "top/lib"),
    "worktree inside a bare repository": ("git clone -q --bare . ../bare; git -C ../bare worktree add -q own", "bare/own"),
    "clone with alternates": ("git clone -qs . ../task", "task"),
}
IDENTITY = "git config user.name Test; git config user.email test@corp.example"
STATE = "git rev-parse --show-toplevel --absolute-git-dir; git status -sb; git branch; git log --stat; git fsck"


class Layouts(Project):
    isolation = "process"

    def lay_out(self, layout: str) -> None:
        self.folder({"notes": "old\n", "outside": "old\n", "api/notes": "old\n", "api/towline.toml": ""})
        script, folder = LAYOUTS[layout]
        self.main = self.root
        self.here(script)
        self.root = self.root.parent / folder
        self.here(IDENTITY)
        self.addCleanup(self.client.tow, "rm", "--force", self.name, check=False)

    def here(self, script: str) -> str:
        return str(run("sh", "-ec", script, cwd=self.root, env=self.client.env).out)

    def there(self, script: str, *flags: str) -> subprocess.CompletedProcess[bytes]:
        shape = self.client.flags(image=git_image(), isolation=self.isolation)
        return self.tow("run", "--name", self.name, *shape, *flags, "--", "sh", "-ec", script)

    def commit(self, subject: str) -> str:
        done = self.there(f"echo {subject} >notes; git commit -qam {subject}; {STATE}")
        self.assertEqual(done.out, self.here(STATE), done.err)
        self.assertEqual(self.here("git status -s; git log -1 --format=%s"), subject)
        return str(done.err)

    def test_git_gives_the_local_result_also_after_a_restart(self) -> None:
        for layout in LAYOUTS:
            with self.subTest(layout):
                self.lay_out(layout)
                self.assertEqual(self.commit("first").count("gets the git history"), 1)
                self.tow("restart", self.name)
                self.tow("exec", "--no-sync", self.name, "--", "git", "-C", self.root, "fsck")
                self.assertEqual(self.commit("second"), "")
                self.there(f"test ! -e {self.main}/outside")
                self.tow("rm", self.name)

    def test_files_outside_a_subdirectory_follow_a_switch(self) -> None:
        self.lay_out("subdirectory")
        self.here("git switch -qc next; echo new >../outside; git commit -qam next; git switch -q main")
        self.assertEqual(self.there("git switch -q next; git status -s; ls ..").out, "api")
        self.assertEqual(self.here("git status -s; cat ../outside"), "new")

        done = self.there("echo planted >../outside; git add --sparse ../outside; git commit -qm planted")
        self.assertIn("`tow sync accept .git/index`", done.err)
        self.assertNotEqual(self.tow("rm", self.name, check=False).returncode, 0)
        self.assertEqual(self.read("../outside"), "new\n")
        self.tow("sync", "accept", ".git/index")
        self.assertEqual(self.here("git status -s; cat ../outside"), "planted")

    def test_a_worktree_has_submodules_and_settings(self) -> None:
        self.lay_out("linked worktree")
        self.here(f"git -c protocol.file.allow=always submodule -q add {self.main} lib; cd lib; {IDENTITY}")
        done = self.there("git remote add other ..; cd lib; echo new >notes; git commit -qam inner")
        self.assertEqual(self.here("git remote; cd lib; git status -s; git log -1 --format=%s"), "inner")
        self.assertIn("held: .git/config (", done.err)
        self.tow("sync", "accept", ".git/config")
        self.assertEqual(self.here("git remote"), "other")

    def test_other_worktrees_come_and_go(self) -> None:
        self.lay_out("linked worktree")
        listed = "git worktree prune; git worktree list; ls .."
        for change in ["add -q ../other", "move ../other ../moved", "remove ../moved", "add -q ../last"]:
            self.here(f"git worktree {change}")
            self.assertEqual(self.there(listed).out, self.here(listed))
        self.assertNotIn(str(self.root.parent), self.tow("diff", self.name).out)
        self.assertEqual(self.tow("rm", self.name).err, "")

    def test_the_main_checkout_can_be_a_volume(self) -> None:
        for mode in ["rw", "ro"]:
            self.lay_out("linked worktree")
            self.there(f"test -e {self.main}/outside", "--volume", f"{self.main}:{self.main}:{mode}")
            self.commit("first")

    def test_a_policy_that_hides_a_tracked_file_is_explained(self) -> None:
        self.lay_out("subdirectory")
        policy = self.client.policy('[files]\nhide = ["outside"]\n')
        done = self.there(f"test ! -e {self.main}/.git", "--policy", policy)
        self.assertIn("git does not work in the sandbox: the policy hides `outside`", done.err)
        self.assertNotIn("gets the git history", done.err)

    def test_a_private_sandbox_is_not_removed_with_its_only_commit(self) -> None:
        for layout in ["linked worktree", "subdirectory"]:
            self.lay_out(layout)
            self.there("git commit -q --allow-empty -m private", "--private")
            self.assertEqual(self.here("git log --all --format=%s"), "First")
            self.assertIn("commits", self.tow("rm", self.name, check=False).err)
            self.assertIn(self.name, self.tow("ls", "--names").out)

    @long_only
    def test_the_repository_follows_a_microvm_through_sleep_restore_and_fork(self) -> None:
        self.isolation = "vm"
        self.lay_out("subdirectory of a worktree")
        self.commit("first")
        self.tow("checkpoint", self.name, "--name", "early")
        self.tow("sleep", self.name)
        self.commit("second")
        self.tow("restore", "--sandbox", self.name, "early")
        self.commit("third")

        fork = f"{self.name}-fork"
        self.tow("fork", self.name, "--name", fork)
        self.addCleanup(self.tow, "rm", "--force", fork, check=False)
        self.tow("exec", fork, "--", "sh", "-ec", "echo fork >notes; git commit -qam fork")
        self.tow("sync", "--sandbox", fork)
        self.assertEqual(self.here("git status -s; git log --format=%s").split(), ["fork", "third", "second", "first", "First"])
