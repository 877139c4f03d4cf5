"""A sandbox's commits arrive on a local branch, and nothing else in the repository changes."""
import functools
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import images
from clusters import embedded, fleet
from harness import long_only, processes, wait_for
from mcp_client import Stdio
from network import unique
from test_review import Project, tree

# `commit NAME` commits a file of that name, with everything else that has changed.
PRELUDE = 'commit() { echo "$1" >"$1"; git add -A; git commit -qm "$1"; }\n'


@functools.cache
def git_image():
    return images.build("branches", ["/usr/bin/git", "/usr/bin/ssh-keygen"])


@functools.cache
def with_git(client):
    client.tow("image", "import", git_image(), "branches:1")
    return client


class Case(Project):
    ISOLATION = "process"

    def machine(self):
        return embedded()

    def setUp(self):
        self.folder({"notes": "draft\n", "app/towline.toml": "", ".gitignore": "*.log\n"}, client=with_git(self.machine()))
        self.git("config", "user.name", "Ada")
        self.git("config", "user.email", "ada@corp.example")
        self.shape = self.client.flags("branches:1", self.ISOLATION)
        self.addCleanup(self.client.remove_all)

    def sh(self, script, *flags, **options):
        return self.tow("run", *self.shape, *flags, "--", "sh", "-ec", PRELUDE + script, **options)

    def on_task(self, script, *flags, **options):
        return self.sh(script, "--branch=task", "--name", self.name, *flags, **options)

    def private(self, script):
        return self.sh(script, "--private", "--name", self.name)

    def elsewhere(self, script, name=None):
        """Runs a script from outside the folder, so that only the daemon can deliver its commits."""
        return self.client.tow("exec", name or self.name, "--", "sh", "-ec", PRELUDE + script).out

    def commit_here(self, name):
        self.write({name: name})
        self.git("add", name)
        self.git("commit", "-qm", name)

    def log(self, branch="task"):
        return self.git("log", "--reverse", "--format=%s", f"main..{branch}", check=False).splitlines()

    def until_log(self, subjects, branch="task"):
        wait_for(f"{subjects} on {branch}", lambda: self.log(branch) == subjects, 30)

    def listed(self):
        return {sandbox["name"]: sandbox["branch"] for sandbox in self.client.json("ls")}

    def checkout(self):
        return tree(self.root), self.git("status", "--porcelain=v2", "--branch"), self.git("reflog", "HEAD")

    def kill_daemon(self):
        for pid, command in processes(self.client.root).items():
            if command.endswith("/tow daemon "):
                os.kill(pid, signal.SIGKILL)


class Branches(Case):
    def test_three_agents_commit_beside_the_user(self):
        agents = self.client.root / "config/towline/agents"
        agents.mkdir(exist_ok=True)
        (agents / "script.toml").write_text("version = 1\nrun = 'eval \"$1\"'")
        self.write({"notes": "uncommitted\n", "scratch": "untracked\n"})

        def agent(branch, script):
            return self.tow("agent", "script", *self.shape, "--branch", branch, "--", PRELUDE + script)

        with ThreadPoolExecutor() as pool:
            runs = [pool.submit(agent, name, f"commit {name}1; sleep 2; commit {name}2; git tag {name}-tag") for name in "abc"]
            wait_for("a first commit", lambda: self.log("a") or runs[0].done())
            self.commit_here("mine")
            before = self.checkout()

        for name, done in zip("abc", runs):
            self.assertNotIn("warning", done.result().err)
            self.assertIn("without your uncommitted changes", done.result().err)
            self.assertEqual(self.log(name), [f"{name}1", f"{name}2"])
            self.assertEqual(self.git("diff", "--name-only", f"main...{name}").split(), [f"{name}1", f"{name}2"])
        self.assertEqual(self.git("for-each-ref", "--format=%(refname:short)").split(), ["a", "b", "c", "main"])
        self.assertEqual(self.git("log", "-1", "--format=%an", "a"), "Ada")
        self.git("fsck", "--strict")

        # The same command finds its sandbox again, and a rewritten tip stays in the reflog.
        earlier = self.git("rev-parse", "a")
        agent("a", "git commit -q --amend -m better")
        self.assertEqual((self.log("a"), self.git("rev-parse", "a@{1}")), (["a1", "better"], earlier))
        self.assertCountEqual(self.listed().values(), [{"name": name, "ahead": 2, "waiting": False} for name in "abc"])
        self.assertIn("a (2 ahead)", self.tow("ls").out)

        self.git("branch", "-D", "b")
        self.assertEqual(self.tow("rm", *self.listed()).err, "")
        self.assertEqual(self.checkout(), before)

    def test_the_users_checkout_and_commits_come_first(self):
        self.on_task("sleep 1; commit one", "--detach")
        self.until_log(["one"])

        self.git("switch", "-q", "task")
        self.assertIn("it is checked out", self.on_task("commit two").err)
        self.assertEqual((self.log(), self.listed()[self.name]["waiting"]), (["one"], True))
        self.refused("rm", self.name)
        self.git("switch", "-q", "main")
        self.until_log(["one", "two"])

        self.git("switch", "-q", "task")
        self.commit_here("mine")
        tip = self.elsewhere("commit three; git rev-parse --short=12 HEAD")
        self.assertIn(f"`git merge {tip}`", self.refused("rm", self.name))
        self.assertEqual(self.log(), ["one", "two", "mine"])
        self.git("merge", "-qm", "merged", tip)
        self.git("switch", "-q", "main")

        self.on_task("test -e mine; commit four")
        self.assertEqual(self.log()[-2:], ["merged", "four"])
        self.assertIn("does not sync with your checkout", self.refused("sync", "--sandbox", self.name))
        self.tow("rm", self.name)

    def test_apply_keeps_commits_and_names_the_guarded_ones(self):
        self.private("commit one; commit .envrc; git rm -q .envrc; commit two; echo more >>notes")
        objects = self.git("count-objects")
        commits = json.loads(self.tow("diff", self.name, "--folder", "--json").out)["commits"]
        self.assertEqual([(commit["subject"], len(commit["guarded"])) for commit in commits],
                         [("one", 0), (".envrc", 1), ("two", 1)])
        self.assertIn(commits[1]["id"][:12], self.refused("apply", self.name, "--branch=task"))
        self.assertEqual(self.git("count-objects"), objects)

        self.tow("apply", self.name, "--branch=task", "--accept=.envrc")
        self.assertEqual(self.git("rev-parse", "task^"), commits[2]["id"])
        self.assertEqual(self.git("diff", "--name-only", "task^", "task"), "notes")
        self.tow("apply", self.name, "--branch=single", "--squash")
        self.assertEqual((len(self.log("single")), self.git("diff", "single", "task")), (1, ""))
        self.assertIn("a single commit", self.tow("apply", self.name, "--branch=part", "--exclude=one").err)
        self.tow("rm", self.name)


@long_only
class Variants(Case):
    def test_an_existing_branch_is_continued_and_reviewed_from_its_tip(self):
        self.git("switch", "-qc", "task")
        self.commit_here("given")
        self.git("switch", "-q", "main")
        self.commit_here("later")
        self.write({"notes": "uncommitted\n", "scratch": "untracked\n"})

        self.assertEqual(self.on_task("ls; cat notes; git status -s; commit one").out.split(), ["app", "given", "notes", "draft"])
        before = tree(self.root)
        self.tow("apply", self.name)
        self.assertEqual(tree(self.root), before | {"one": (b"one\n", False)})

        self.on_task("git rebase -q main")
        self.assertEqual(self.git("rev-parse", "task~2"), self.git("rev-parse", "main"))
        self.assertIn("would overwrite", self.on_task("git reset -q --hard main; commit other").err)
        self.assertEqual(self.log(), ["given", "one"])

    def test_a_rebase_arrives_although_it_changes_the_patch(self):
        for branch, text in [("main", "1\n2\n3\n4\n5\n"), ("task", "1\n2\n3\n4\nfive\n"), ("main", "1\ntwo\n3\n4\n5\n")]:
            self.git("switch", "-q", *(["-c"] if branch == "task" else []), branch)
            self.write({"notes": text})
            self.git("commit", "-qam", branch)
        self.assertNotIn("warning", self.on_task("git rebase -q main").err)
        self.assertEqual(self.git("rev-parse", "task^"), self.git("rev-parse", "main"))

    def test_a_resolved_merge_of_the_user_is_not_dropped(self):
        self.on_task("echo theirs >notes; commit one")
        self.write({"notes": "mine\n"})
        self.git("commit", "-qam", "mine")
        self.git("switch", "-q", "task")
        self.git("merge", "main", check=False)
        self.write({"notes": "resolved\n"})
        self.git("commit", "-qam", "merged")
        self.git("switch", "-q", "main")

        self.on_task("git reset -q --hard HEAD^")
        self.assertEqual(self.log(), ["one", "merged"])

    def test_a_start_during_the_users_commit_can_be_repeated(self):
        self.write({".git/index.lock": ""})
        self.assertIn("holds a lock", self.on_task("true", check=False).err)
        (self.root / ".git/index.lock").unlink()
        self.on_task("commit one")
        self.assertEqual((self.log(), self.git("status", "-sb")), (["one"], "## main"))

    def test_a_hidden_file_does_not_follow_on_the_branch(self):
        policy = self.client.policy('[files]\nhide = ["key"]')
        self.on_task("true", "--policy", policy)
        self.git("switch", "-q", "task")
        self.commit_here("key")
        self.git("switch", "-q", "main")
        self.assertIn("may lack your latest commits", self.on_task("test ! -e key", "--policy", policy).err)

    def test_an_edit_that_git_overlooks_keeps_the_sandbox(self):
        self.on_task("commit one; git update-index --assume-unchanged notes; echo edited >notes")
        self.refused("rm", self.name)

    def test_a_temporary_sandbox_stays_only_for_work_that_has_not_arrived(self):
        self.sh("commit one", "--branch=task", "--rm")
        self.sh("git commit -q --amend -m reworded", "--branch=task", "--rm")
        self.assertEqual((self.log(), self.listed()), (["reworded"], {}))
        for script in ["commit two; echo more >>two", "git switch -qc other; git commit -qm empty --allow-empty"]:
            self.assertIn("was not removed", self.sh(script, "--branch=task", "--rm").err)

    def test_a_new_daemon_continues_and_the_sandbox_falls_asleep(self):
        self.on_task("true", "--idle=10s")
        self.kill_daemon()
        self.elsewhere("commit one; git pack-refs --all")
        self.until_log(["one"])

        def is_asleep():
            return self.client.json("ls")[0]["lifecycle"] == "asleep"

        wait_for("the sleep", is_asleep)
        time.sleep(3)
        self.assertTrue(is_asleep())
        self.elsewhere("commit two")
        self.until_log(["one", "two"])

    def test_signatures_and_large_files_arrive_and_no_local_program_runs(self):
        ran = self.root.parent / "ran"
        self.on_task("true")
        self.write({".git/hooks/reference-transaction": f"#!/bin/sh\ntouch {ran}\n"})
        (self.root / ".git/hooks/reference-transaction").chmod(0o755)
        for key in ["filter.any.clean", "filter.any.smudge", "diff.any.textconv"]:
            self.git("config", key, f"touch {ran}")

        done = self.on_task(r"""ssh-keygen -qt ed25519 -N '' -f /key
            git config gpg.format ssh; git config user.signingKey /key; git config commit.gpgSign true
            id=$(echo large | sha256sum | cut -c-64); store=.git/lfs/objects/${id:0:2}/${id:2:2}
            mkdir -p $store; echo large >$store/$id; echo $store/$id
            printf 'version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize 6\n' $id >pointer
            echo '* filter=any diff=any' >.gitattributes; for n in $(seq 200); do echo $n >$n; done; commit .envrc""")
        self.assertIn("BEGIN SSH SIGNATURE", self.git("cat-file", "commit", "task"))
        self.assertEqual(self.read(done.out), "large\n")
        self.assertIn("guarded: commit", done.err)
        self.assertFalse(ran.exists())

    def test_a_malformed_commit_stays_in_the_sandbox(self):
        done = self.on_task(r"""tree=$(printf '40000 tree %s\t.git\n' $(git write-tree) | git mktree)
            git update-ref HEAD $(git commit-tree -p HEAD -m bad $tree)""", check=False)
        self.assertEqual((done.returncode, self.log()), (125, []), done.err)
        self.assertEqual(self.git("fsck", "--strict"), "")
        self.refused("rm", self.name)
        self.on_task("git reset -q --soft main; commit good")
        self.assertEqual(self.log(), ["good"])

    def test_an_applied_branch_ends_with_what_the_review_shows(self):
        self.private("echo unseen >notes; touch a.log; git add -f a.log; commit one; echo draft >notes")
        self.tow("stop", self.name)
        self.assertIn("a.log: a commit changes it", self.refused("apply", self.name, "--branch=task"))
        self.tow("apply", self.name, "--branch=task", "--accept=a.log")
        self.assertEqual(self.git("diff", "--name-only", "main", "task").split(), ["a.log", "one"])

    def test_mistakes_are_explained(self):
        for flags, text in [(["--branch=main"], "is checked out"), (["--branch=a..b"], "not a valid branch name"),
                            (["--branch=main/a"], "already exists"), (["--branch=a", "--no-sync"], "omit `--no-sync`")]:
            self.assertIn(text, self.sh("true", *flags, check=False).err)
        self.assertEqual(self.listed(), {})

        self.private("true")
        self.assertIn("created without `--branch`", self.on_task("true", check=False).err)
        self.assertIn("git is not installed", self.refused("run", *self.client.flags(), "--branch=a", "true"))
        policy = self.client.policy('[files]\nread_only = [".git/"]')
        self.assertIn("policy protects", self.sh("true", "--branch=b", "--policy", policy, check=False).err)
        self.assertEqual(self.git("branch"), "* main")

    def test_a_worktree_and_a_subdirectory_deliver_too(self):
        linked = self.root.parent / "linked"
        self.git("worktree", "add", "-q", linked)
        for folder, path in [(self.root / "app", "app/one"), (linked, "one")]:
            self.root = folder
            self.name = unique()
            self.write({"scratch": "untracked\n"})
            before = self.checkout()
            self.on_task("commit one")
            self.assertEqual(self.git("diff", "--name-only", "main", "task"), path)
            time.sleep(2)
            self.elsewhere("commit two")
            self.until_log(["one", "two"])

            self.elsewhere("echo more >>one")
            self.refused("rm", self.name)
            self.tow("apply", self.name, "--branch=all")
            self.assertEqual(self.git("diff", "--name-only", "task", "all"), path)
            self.elsewhere("commit three; git switch -qc other; git commit -qm empty --allow-empty; git switch -q task")
            self.assertIn("commits in", self.refused("rm", self.name))
            self.elsewhere("git branch -D other")
            self.tow("rm", self.name)
            self.assertEqual(self.checkout(), before)
            self.git("branch", "-D", "task", "all")

    def test_each_sandbox_of_the_mcp_server_has_a_branch(self):
        server = Stdio(self.client.command("mcp", "serve", *self.shape, "--branch=task"), self.client.env, self.root)
        for branch in ["task", "task-2"]:
            sandbox = server.call("sandbox_create")
            server.call("sandbox_exec", sandbox=sandbox["name"], command=PRELUDE + "commit one")
            self.assertEqual((sandbox["branch"], self.log(branch)), (branch, ["one"]))
        self.assertEqual((server.close(), self.listed()), (0, {}))

    def test_attempts_end_as_branches(self):
        self.sh("true", "--name", self.name)
        script = PRELUDE + "case $TOWLINE_ATTEMPT in 1) commit one; commit two;; 2) touch new;; esac"
        shown = json.loads(self.tow("fan", self.name, "-n3", "--branch=try", "--cmd", script, "--json").out)
        self.assertEqual([changes.get("branch") for changes in shown["changes"]], ["try-1", "try-2", None])
        self.assertEqual((self.log("try-1"), len(self.log("try-2"))), (["one", "two"], 1))

        self.assertIn("already exists", self.refused("fan", self.name, "--branch=try", "--cmd=true"))
        self.assertIn(" two\n", self.tow("fan", "diff", self.name, 1).err)
        self.tow("fan", "apply", self.name, 1, "--branch=task")
        self.assertEqual(self.log(), ["one", "two"])
        self.assertEqual(self.tow("fan", "rm", self.name).err, "")

    def test_commands_in_one_sandbox_share_the_gateway(self):
        self.on_task("true")
        with ThreadPoolExecutor() as pool:
            runs = [pool.submit(self.on_task, "sleep 3", "--mcp") for _ in range(3)]
        self.assertEqual([done.result().err for done in runs], [""] * 3)


@long_only
class MicroVmOnFleet(Case):
    ISOLATION = "vm"

    def machine(self):
        return fleet().user(unique())

    def test_neither_a_restore_nor_a_fork_moves_the_branch(self):
        self.on_task("commit one")
        self.tow("checkpoint", self.name, "--name=early")
        self.tow("sleep", self.name)
        self.elsewhere("commit two")
        self.until_log(["one", "two"])

        fork = self.tow("fork", self.name).out
        self.sh("commit forked", "--name", fork)
        self.assertEqual((self.log(), self.listed()[fork]), (["one", "two"], None))
        self.refused("sync", "--sandbox", fork)
        self.tow("apply", fork, "--branch=copy")
        self.assertEqual(self.log("copy"), ["one", "two", "forked"])

        self.tow("restore", "early")
        self.elsewhere("test ! -e two; commit other")
        wait_for("the daemon", lambda: self.listed()[self.name]["waiting"])
        self.assertIn("as in a restore", self.refused("rm", self.name))
        self.assertEqual(self.log(), ["one", "two"])

        self.tow("restore", "early")
        self.on_task("commit three")
        self.assertEqual(self.log(), ["one", "two", "three"])
        self.tow("rm", self.name, fork)
