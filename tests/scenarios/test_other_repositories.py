"""The real Jujutsu, git-annex and Mercurial work on both sides, and a sandbox cannot configure the local ones."""
import json
import shutil
import unittest
from typing import Any

from differential_laptop import ORDINARY_UID, Laptop, laptop
from harness import long_only
from network import unique

GIT = "git init -q -b main; git config user.name Git; git config user.email git@corp.example\n"
JUJUTSU = GIT + "jj git init --colocate; echo one >file\n"
ANNEX = GIT + "git annex init -q laptop; echo input >input; git annex add -q input; git commit -qm input\n"
MERCURIAL = "hg init; printf '[ui]\\nusername = Test\\n' >.hg/hgrc; echo one >file; hg commit -qAm one\n"


class Folder(unittest.TestCase):
    """Each test has a folder of its own, whose first command in the sandbox creates that sandbox."""

    def machines(self) -> Laptop:
        return laptop()

    def setUp(self) -> None:
        self.name = unique()
        self.folder = f"{self.name}/app"
        self.machine = self.machines().local
        self.machine.write(self.folder, {})
        self.addCleanup(self.tow, "rm", "--force", self.name, check=False)

    def tow(self, *words: str, **options: Any) -> Any:
        return self.machine.run(self.folder, "tow", *words, **options)

    def locally(self, script: str) -> str:
        return self.machine.run(self.folder, "sh", "-ec", script).out

    def tow_run(self, script: str, **options: Any) -> Any:
        """Runs a script in the sandbox. The standard error has only the lines of `tow`."""
        command = ["sh", "-ec", f"exec 2>&1\n{script}"]
        return self.tow("run", "--name", self.name, *self.machines().shape, "--", *command, **options)

    def in_sandbox(self, script: str) -> str:
        """Runs a script whose changes must all arrive without a message."""
        done = self.tow_run(script)
        self.assertEqual([line for line in done.err.splitlines() if "still syncing after" not in line], [])

        state = json.loads(self.tow("sync", "--json").out)
        self.assertEqual((state["held"], state["conflicts"], state["repaired"]), ([], [], 0))
        return done.out

    def on_both_sides(self, local_script: str, sandbox_script: str) -> None:
        """Runs two scripts, neither of which sees the other's changes."""
        self.in_sandbox("true")
        self.tow("sync", "pause")
        self.locally(local_script)
        self.tow("exec", "--no-sync", self.name, "--", "sh", "-ec", sandbox_script)
        self.tow("sync", "resume")
        self.tow_run("true")


@long_only
@unittest.skipUnless(shutil.which("micromamba"), "Jujutsu needs micromamba")
class Jujutsu(Folder):
    def machines(self) -> Laptop:
        return laptop("jujutsu")

    def test_both_sides_take_turns(self) -> None:
        self.locally(JUJUTSU)
        steps = ["jj commit -m one", "jj bookmark create main -r @-", "echo two >other; jj commit -m two",
                 "jj new main; echo three >other; jj describe -m three", "jj rebase -d 'subject(two)'",
                 "echo both >other; jj status", "jj squash -m both", "jj undo", "jj redo",
                 "jj op abandon ..@-", "jj util gc --expire now", "jj new main", "jj debug reindex"]
        probe = "jj log -r 'all()' -T commit_id; jj op log -T id; jj diff --git; git status --short"

        for number, step in enumerate(steps):
            acting, other = (self.locally, self.in_sandbox) if number % 2 else (self.in_sandbox, self.locally)
            acting(step)
            self.assertEqual(acting(probe), other(probe), step)
        self.locally("git fsck --strict")

    def test_identity_is_jujutsus_own_or_else_gits(self) -> None:
        self.locally(JUJUTSU + "jj config set --repo user.name 'Jujutsu User'; touch towline.toml")
        self.assertEqual(self.in_sandbox("jj new --quiet"), "")
        self.assertEqual(self.locally("jj log --no-graph -r @ -T author"), "Jujutsu User <git@corp.example>")

        # The identity's variables are not mistaken for ones that the file has lost.
        self.locally("printf '[env]\\nA = \"b\"\\n' >towline.toml")
        self.tow_run("true")

    def test_concurrent_operations_are_merged(self) -> None:
        self.locally(JUJUTSU + "jj commit -m one")
        self.on_both_sides("jj new --no-edit @- -m local", "jj new --no-edit @- -m sandbox")
        for side in [self.locally, self.in_sandbox]:
            self.assertEqual(side("jj log --no-graph -T description | sort").split(), ["local", "one", "sandbox"])

    def test_settings_and_pointers_do_not_arrive(self) -> None:
        self.locally(JUJUTSU)
        said = self.tow_run("""jj config set --repo ui.editor planted
            echo 'ui.editor = "planted"' | tee .jj/repo/config.toml .jj/workspace-config.toml
            printf ../../../planted >.jj/repo/store/git_target""").err
        self.assertIn("held: ", said)
        self.assertNotIn("planted", self.locally("jj config list; jj git root"))

    def test_new_repository_is_accepted_whole(self) -> None:
        self.locally(GIT)
        self.assertIn("held: .jj", self.tow_run("jj git init --colocate; jj describe -m new").err)
        self.tow("sync", "accept", ".jj")
        self.assertEqual(self.locally("jj log --no-graph -T description"), "new")

    def test_repository_without_colocation_is_named_with_a_remedy(self) -> None:
        self.locally("jj git init --no-colocate; jj config set --repo user.name Test")
        self.assertIn("`!/.jj/repo/store/git/`", self.tow_run("true").err)
        self.locally("echo '!/.jj/repo/store/git/' >.towignore")
        self.in_sandbox("echo one >file; jj commit -m one")
        self.assertEqual(self.locally("jj file show -r @- file"), "one")

    def test_review_has_only_working_files(self) -> None:
        self.locally(JUJUTSU)
        self.tow("run", "--private", "--name", self.name, *self.machines().shape, "--",
                 "sh", "-ec", "echo two >file; jj commit -m two")
        changes = self.tow("diff", "--folder", self.name).out
        self.assertIn("+two", changes)
        self.assertNotIn(".jj", changes)


@long_only
class AnnexAsOrdinaryUser(Folder):
    """Root could write to the read-only directories of annexed objects."""

    def machines(self) -> Laptop:
        return laptop(uid=ORDINARY_UID)

    def test_content_is_added_and_dropped_on_either_side(self) -> None:
        self.locally(ANNEX)
        # The creation of an emulated microVM has a warning.
        self.tow_run("true")

        self.in_sandbox("mkdir out; rev input >out/result; git annex add -q out; git commit -qm result")
        self.assertEqual(self.locally("cat out/result; git status --short; git annex fsck -q"), "tupni")

        self.locally("echo more >more; git annex add -q more; git annex drop -q --force input")
        self.assertEqual(self.in_sandbox("git annex drop -q --force out; git annex find"), "more")
        self.assertEqual(self.locally("git annex find"), "more")


@long_only
class Annex(Folder):
    def test_unlocked_files_and_the_journal(self) -> None:
        self.locally(ANNEX + "git config annex.largefiles anything")
        for name, acting, other in [("a", self.in_sandbox, self.locally), ("b", self.locally, self.in_sandbox)]:
            acting(f"echo {name} >{name}; git add {name}; git commit -qm {name}; git annex find --unlocked")
            self.assertEqual(other(f"git annex find --copies 1 {name}"), name)
            self.assertIn("/annex/objects/", other(f"git annex drop -q --force {name}; cat {name}"))
            # The other index still has the size of the content, until the file is added again.
            self.assertEqual(acting(f"git add {name}; git status --short"), "")

    def test_additions_on_both_sides_are_merged(self) -> None:
        self.locally(ANNEX)
        self.on_both_sides("echo a >a; git annex add -q a", "echo b >b; git annex add -q b")
        for side in [self.locally, self.in_sandbox]:
            self.assertEqual(side("git annex find --copies 1").split(), ["a", "b", "input"])

    def test_special_remote_waits_until_it_is_accepted(self) -> None:
        self.locally(ANNEX)
        done = self.tow_run("git annex initremote planted type=directory directory=/tmp encryption=none", check=False)
        self.assertIn("tow sync accept .git/refs/heads/git-annex", done.err)
        self.assertNotIn("remote.log", self.locally("git annex merge; git ls-tree git-annex"))

        self.tow("sync", "accept", ".git/refs/heads/git-annex", ".git/config")
        self.assertIn("planted", self.locally("git annex merge; git show git-annex:remote.log"))

    def test_address_in_the_journal_is_held(self) -> None:
        self.locally(ANNEX)
        script = "git -c annex.alwayscommit=false annex registerurl $(git annex lookupkey input) file:///planted"
        self.assertIn("held: ", self.tow_run(script).err)
        self.assertNotIn("planted", self.locally("git annex whereis input"))

    def test_submodule(self) -> None:
        self.locally(f"{GIT}mkdir data; (cd data; {ANNEX}); git submodule -q add ./data data\n"
                     "git submodule -q absorbgitdirs; git commit -qm data; git -C data annex fsck -q")
        self.in_sandbox("cd data; rev input >result; git annex add -q result; git commit -qm result")
        self.assertEqual(self.locally("cd data; cat result; git status --short; git annex fsck -q"), "tupni")


@long_only
class Mercurial(Folder):
    def test_both_sides_take_turns(self) -> None:
        self.locally("echo '*.i' >.gitignore\n" + MERCURIAL)
        steps = ["echo two >other; hg commit -Am two; hg bookmark mark; hg tag v1", "hg update 0; hg branch side",
                 "echo three >other; hg commit -Am three; ! hg merge --tool :merge default || false",
                 "echo both >other; hg resolve --mark; hg commit -m both", "echo later >file; hg shelve", "hg unshelve",
                 "hg commit --amend -m amended"]
        probe = "hg verify -q; hg log; hg summary; hg status"

        for number, step in enumerate(steps):
            acting, other = (self.locally, self.in_sandbox) if number % 2 else (self.in_sandbox, self.locally)
            acting(step)
            self.assertEqual(acting(probe), other(probe), step)

    def test_commits_on_both_sides_leave_a_sound_repository(self) -> None:
        self.locally(MERCURIAL)
        self.on_both_sides("echo a >a; hg commit -Am local", "echo b >b; echo changed >file; hg commit -Am sandbox")

        probe = "hg verify -q; hg log -T '{desc}\\n'; hg status --exclude .tow"
        self.assertEqual(self.locally(probe), "local\none\nM file\n? b")
        self.assertEqual(self.tow_run(probe).out, self.locally(probe))

    def test_hook_is_held(self) -> None:
        self.locally(MERCURIAL)
        said = self.tow_run("printf '[hooks]\\npre-status = echo planted\\n' | tee -a .hg/hgrc .hg/hgrc-not-shared").err
        self.assertIn("held: .hg/hgrc", said)
        self.assertNotIn("planted", self.locally("hg status"))

    def test_share_is_named_with_a_remedy(self) -> None:
        self.locally(f"mkdir ../main; (cd ../main; {MERCURIAL}); hg --config extensions.share= share ../main .")
        remedy = "hg --config extensions.share= unshare"
        self.assertIn(remedy, self.tow_run("true").err)
        self.locally(remedy)
        self.assertEqual(self.in_sandbox("hg log -T '{desc}'"), "one")
