"""Real folders and sandboxes beside a small model of what they must contain.

Each public method of `World` is one step of a user, and checks the rules of
docs/concepts/checkpoints.md#guarantees that concern it. `check` must pass after every step.
"""
import dataclasses
import functools
import json
import os
import shutil
import signal
import time
from pathlib import Path

import harness
import images
from clusters import Client, Embedded, Fleet
from harness import run, wait_for
from lifecycle_model import GIT, Box, Checkpoint, Folder
from network import BUNDLE, network, unique

HOME, AWAY = "home", "away"
SHAPE = ["--image=git:1", "--cpus=1", "--memory=256m", "--disk=256m"]
HIDDEN_WORK = "git worktree add -q --detach .worktrees/fix; echo work >.worktrees/fix/new"
SERVE = "sleep 1; mkdir -p /www; echo up >/www/index.html; exec httpd -f -p 8080 -h /www"
USE_SECRET = 'curl -sS -H "Authorization: Bearer $KEY" https://api.forge.example/private'
PACKAGE_FILES = ["node_modules/first/version", "node_modules/second/version"]
# The verbs of `tow` for the actions of the lifecycle's table that change nothing in the model.
PLAIN_ACTIONS = {
    "start": ["start"], "pause": ["pause"], "sleep": ["sleep", "--discard-memory"], "stop": ["stop"],
    "resize": ["resize", "--memory=300m"],
}


@functools.cache
def permitted() -> dict[str, dict[str, bool]]:
    """Returns the manual's table of states and actions, which is generated from the code."""
    lines = (harness.HERE.parents[1] / "docs/concepts/lifecycle.md").read_text().splitlines()
    start = next(number for number, line in enumerate(lines) if line.startswith("| State | use |"))
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[start:lines.index("", start)]]

    # The first row has the actions, and the second is the table's rule. An empty cell forbids the action.
    actions = rows[0][1:]
    return {row[0].replace("`", ""): dict(zip(actions, map(bool, row[1:]))) for row in rows[2:]}


@functools.cache
def fleets() -> dict[str, Fleet]:
    """Starts a cluster with two nodes and a small, cordoned spare, and another with one node."""
    clusters = {HOME: Fleet("world-home", 7700), AWAY: Fleet("world-away", 7740)}
    clusters[HOME].add_node("n2")
    clusters[HOME].add_small_node("spare", 2048)
    clusters[HOME].operator.tow("node", "cordon", "spare")

    for fleet in clusters.values():
        fleet.operator.tow("image", "import", "--shared", image(), "git:1")
    return clusters


@functools.cache
def embedded() -> Embedded:
    """Starts an embedded cluster."""
    user = Embedded("world-embedded")
    user.tow("image", "import", "--shared", image(), "git:1")
    user.secret("KEY", "api.forge.example")
    return user


@functools.cache
def image() -> Path:
    return images.build("world", programs=["/usr/bin/git", "/usr/bin/curl"], files={BUNDLE: network().ca.read_bytes()})


class World:
    """Two users of one project with a folder each, a third folder, and a named disk."""

    def __init__(self) -> None:
        self.fleet = fleets()[HOME]
        self.project = unique()
        self.furnish([self.new_user(), self.new_user()])
        self.backups = [self.fleet.back_up()]

    def furnish(self, users: list[Client]) -> None:
        self.users = users
        self.charges_before = self.charges()
        self.folders = [Folder(self.users[0]), Folder(self.users[0]), Folder(self.users[1])]
        self.boxes: list[Box] = []
        self.checkpoints: list[Checkpoint] = []

        self.users[0].tow("disk", "create", "data", "--size=32m")
        # The content of /data/rows on the named disk.
        self.disk = ""

    def new_user(self) -> Client:
        user = Client(unique(), self.fleet.operator.prefix)
        for context, fleet in fleets().items():
            token = fleet.token("--project", self.project)
            user.tow("login", fleet.endpoint, "--name", context, "--user", user.root.name, input=token)
            user.secret("KEY", "api.forge.example", flags=["--context", context])
        user.tow("context", "use", HOME)
        return user

    def charges(self) -> dict[str, int]:
        used = self.users[0].json("quota", "ls")[0]["used"]
        return {resource: amount for resource, amount in used.items() if amount}

    def tow(self, box: Box, *words: str, check: bool = True):
        return box.folder.user.tow(*words, cwd=box.folder.path, check=check)

    def record(self, box: Box) -> dict:
        return json.loads(self.tow(box, "inspect", box.name, "--json").out)

    def lifecycle(self, box: Box) -> str:
        """Returns the state in which a sandbox comes to rest."""
        resting = ("running", "paused", "asleep", "stopped")
        return wait_for(f"{box.name} to rest", lambda: (state := self.record(box)["lifecycle"]) in resting and state)

    def request(self, box: Box, action: str, *words: str, may_fail: bool = False):
        """Makes a request. It succeeds if the table permits it, and changes nothing if it fails."""
        before = self.lifecycle(box)
        done = self.tow(box, *words, check=False)
        if done.returncode:
            assert may_fail or not permitted()[before][action], f"{words} failed for a {before} sandbox: {done.err}"
            # A removal wakes a sandbox to look for work, and a stop would then discard its memory.
            after = ["running"] if (action, before) == ("rm", "asleep") else [before]
            assert self.lifecycle(box) in after, f"{words} was refused, but changed the sandbox: {done.err}"
            return None
        return done

    def inside(self, box: Box, script: str) -> str:
        """Runs a script without a sync. It starts the sandbox if use would not wake it."""
        if self.lifecycle(box) in ("paused", "stopped"):
            self.tow(box, "start", box.name)
        return self.tow(box, "exec", "--no-sync", "-w", str(box.folder.path), box.name, "--", "sh", "-ec", script).out

    def jobs(self, box: Box) -> list[dict]:
        commands = map(json.loads, self.tow(box, "top", "--commands", box.name, "--json").out.splitlines())
        return [command for command in commands if command["argv"][0] == "sleep" and command["state"] == "running"]

    def check(self) -> None:
        for folder in self.folders:
            folder.check()

    def arrived(self, box: Box) -> None:
        """Requires the folder to have all changes of a sandbox that syncs."""
        for path, content in box.unsynced.items():
            box.folder.allowed[path] = {content}
        box.unsynced = {}
        box.folder.check()

    def excuse(self, box: Box) -> None:
        """Stops checking the changes whose loss a command has named."""
        box.folder.unchecked |= set(box.unsynced)
        box.unsynced = {}

    # Steps that create and remove sandboxes.

    def create(self, folder: Folder, private: bool = False, protected: bool = False, disk: bool = False,
               vm: bool = False) -> Box:
        box = Box(folder, private, is_vm=vm, is_protected=protected, has_secret=True)

        # A process sandbox cannot use a disk that a microVM has written.
        box.writes_disk = disk and not vm and not any(other.writes_disk for other in self.boxes)

        flags = ["--secret=KEY", f"--isolation={'vm' if vm else 'process'}"]
        flags += ["--private"] if private else [f"--volume={folder.volume}:/volume"]
        flags += ["--on-node-loss=restore", "--checkpoint-every=1h"] if protected else []
        flags += ["--disk-mount=data:/data"] if box.writes_disk else []

        self.tow(box, "run", "--name", box.name, *SHAPE, *flags, "--", "true")
        self.boxes.append(box)
        if box.writes_disk:
            self.inside(box, "chown 999 /data; touch /data/rows; chown 999 /data/rows")
        return box

    def run_once(self, folder: Folder, leaves_work: bool) -> None:
        """Runs a command with `--rm`. With `leaves_work`, it also writes a file that does not sync."""
        box = Box(folder, False)
        path = f"out/{box.name}-0"
        folder.allow(path, "one")
        box.unsynced[path] = "one"
        script = f"mkdir -p out; printf one >{path}" + f"; {HIDDEN_WORK}" * leaves_work
        self.tow(box, "run", "--rm", "--name", box.name, *SHAPE, "--isolation=process", "--", "sh", "-ec", script)

        self.arrived(box)
        assert (box.name in folder.user.tow("ls", "--names").out.split()) == leaves_work, "`--rm` has misjudged the work"
        if leaves_work:
            self.tow(box, "rm", "--force", box.name)

    def create_from(self, checkpoint: Checkpoint, folder: Folder) -> Box | None:
        origin = checkpoint.then
        box = Box(folder, origin.is_private, is_vm=origin.is_vm, state=origin.state, packages=origin.packages,
                  needs_force=origin.is_private)

        flags = [] if origin.is_private else [f"--volume={folder.volume}:/volume"]
        is_own = folder.user is origin.folder.user

        done = self.tow(box, "run", "--name", box.name, "--from", checkpoint.name, *flags, "--", "true", check=is_own)
        if not is_own:
            assert done.returncode, "a user has started from the checkpoint of another"
            return None

        if folder is origin.folder and not origin.is_private:
            folder.unchecked |= set(origin.unsynced)
        self.boxes.append(box)
        return box

    def fork(self, box: Box) -> Box | None:
        """Only a microVM has memory to fork."""
        name = unique()
        done = self.request(box, "fork", "fork", box.name, "--name", name, "--json", may_fail=not box.is_vm or box.has_service)
        if not done:
            return None

        fork = dataclasses.replace(box, name=json.loads(done.out)["name"], is_private=True, is_protected=False,
                                   is_fork=True, port=0, logs={}, unsynced={}, needs_force=False)
        self.boxes.append(fork)
        return fork

    def remove(self, box: Box) -> bool:
        """Returns whether the removal succeeded without `--force`."""
        is_paused = self.lifecycle(box) == "paused"
        done = self.request(box, "rm", "rm", box.name, may_fail=box.needs_force or box.is_private or is_paused)
        if done:
            assert not box.needs_force or box.is_private, f"work was removed without --force: {done.err}"
            if box.results and not is_paused:
                assert "tow create --from" in done.err, f"results were removed silently: {done.err}"
            self.arrived(box)
        else:
            self.tow(box, "rm", "--force", box.name)
            self.excuse(box)
        self.boxes.remove(box)
        return bool(done)

    def prune(self, folder: Folder) -> None:
        self.tow(Box(folder, False), "prune", "--yes", check=False)
        remaining = folder.user.tow("ls", "--names").out.split()
        for box in [box for box in self.boxes if box.folder.user is folder.user and box.name not in remaining]:
            assert not box.needs_force or box.is_private, f"{box.name} was pruned with work"
            self.arrived(box)
            self.boxes.remove(box)

    # Steps that change files and commands.

    def write(self, box: Box, directory: str, number: int, content: str | None) -> None:
        """Writes or deletes a file in a sandbox. Each sandbox has its own names, so none conflict."""
        if box.is_private:
            directory = "out"
        path = f"{directory}/{box.name}-{number}"
        if content is None and box.lacks_sync and not box.is_private:
            self.sync(box)

        self.inside(box, f"rm -f {path}" if content is None else f"mkdir -p {directory}; printf {content} >{path}")
        if not box.is_private:
            box.unsynced[path] = content
            box.folder.allow(path, content)

    def write_result(self, box: Box) -> None:
        """Writes an ignored file into a tracked directory, as a job's checkpoint is."""
        name, directory = f"{unique()}.result", box.folder.experiment
        self.inside(box, f"mkdir -p {directory}; printf {name} >{directory}/{name}")
        box.results |= {name}

    def begin_experiment(self, folder: Folder, renames: bool) -> None:
        folder.begin_experiment(renames)

    def rename_folder(self, folder: Folder) -> None:
        """Renames a folder whose sandboxes can restart without a question."""
        boxes = [box for box in self.boxes if box.folder is folder]
        if any(box.job or box.has_service for box in boxes):
            return
        for box in boxes:
            self.inside(box, "true")

        folder.path = folder.path.rename(folder.path.with_name(unique()))
        for box in boxes:
            self.tow(box, "run", "--name", box.name, "--", "true")

    def commit_inside(self, box: Box) -> None:
        branch = unique()
        self.inside(box, f"git branch {branch} $({GIT} commit-tree -p HEAD -m {branch} 'HEAD^{{tree}}')")
        if not box.is_private:
            box.unsynced[f"branch {branch}"] = ""
            box.folder.allowed[f"branch {branch}"] = {None, ""}

    def edit_locally(self, folder: Folder, number: int, content: str | None) -> None:
        file = folder.path / f"local-{number}"
        if content is None:
            file.unlink(missing_ok=True)
        else:
            file.write_text(content)

        folder.allow(file.name, content)
        folder.allowed[file.name] = {content}
        folder.commit()

    def install_locally(self, folder: Folder) -> None:
        folder.packages = unique()
        for path in PACKAGE_FILES:
            (folder.path / path).parent.mkdir(parents=True, exist_ok=True)
            (folder.path / path).write_text(folder.packages)
            folder.allowed[path] = {folder.packages}

    def install_packages(self, box: Box) -> None:
        if not box.is_private:
            self.sync(box)
            version = unique()
            script = f"for file in {' '.join(PACKAGE_FILES)}; do mkdir -p ${{file%/*}}; printf {version} >$file; done"
            self.tow(box, "exec", box.name, "--", "sh", "-ec", script)
            box.packages |= {version}

    def publish(self, box: Box) -> None:
        if not box.port:
            self.inside(box, "true")
            harness.counts["ports"] += 1
            box.port = 20_000 + harness.counts["ports"]
            self.tow(box, "ports", box.name, "--publish", f"{box.port}:8000")

    def install(self, box: Box) -> None:
        box.state = unique()
        self.inside(box, f"printf {box.state} >/state")
        if box.writes_disk:
            self.disk = box.state
            self.inside(box, f"printf {self.disk} >/data/rows")

    def toggle_job(self, box: Box) -> None:
        """Starts a restarting command, or ends it."""
        self.inside(box, "true")
        if box.job:
            [job] = wait_for(f"the job {box.job}", lambda: self.jobs(box), 5)
            self.tow(box, "kill", "--exec", job["exec_id"], box.name)
            box.job = ""
        else:
            box.job = str(100_000 + harness.counts["jobs"])
            harness.counts["jobs"] += 1
            self.tow(box, "run", "-d", "--restart", "--name", box.name, "--", "sleep", box.job)

    def log(self, box: Box) -> None:
        """Runs a command in the background, which prints a word and exits with 3."""
        self.inside(box, "true")
        word = unique()
        exec_id = self.tow(box, "exec", "--no-sync", "-d", box.name, "--", "sh", "-c", f"echo {word}; exit 3").out
        wait_for("its log", lambda: word in self.tow(box, "logs", "--exec", exec_id, box.name, check=False).out)
        box.logs = {exec_id: word}

    def stop_daemon(self, folder: Folder, by: signal.Signals = signal.SIGTERM) -> None:
        """Ends the live sync, as closing the laptop does."""
        def daemons() -> list[int]:
            commands = harness.processes(folder.user.root)
            return [pid for pid, command in commands.items() if command.endswith("/tow daemon ")]

        for pid in daemons():
            os.kill(pid, by)
        wait_for("the daemon to stop", lambda: not daemons())

    def kill_daemon(self, folder: Folder) -> None:
        """Ends it without a chance to save anything."""
        self.stop_daemon(folder, signal.SIGKILL)

    # Steps that look at a sandbox.

    def use(self, box: Box) -> None:
        """Checks what the first command after any earlier step finds."""
        # One command reads everything, because a second one would give the sandbox time to catch up.
        script = "cat /state 2>/dev/null || true"
        expected = box.state
        if box.has_secret:
            script = f"{USE_SECRET}; {script}"
            expected = f"hello{expected}"
        if box.writes_disk:
            script += "; echo; stat -c %u /data /data/rows; cat /data/rows"
            expected += f"\n999\n999\n{self.disk}"
        if box.has_service:
            script += "; echo; wget -qO- web.service.internal:8080"
            expected += "\nup"
        output = self.inside(box, script)
        assert output == expected.rstrip("\n"), f"{box.name} has {output!r}, not {expected!r}"

        wait_for(f"{box.name} to run the jobs [{box.job}]", lambda: [job["argv"][1] for job in self.jobs(box)] == box.job.split(), 5)

        if box.results:
            results = self.inside(box, "find . -name '*.result' -exec cat {} ';' -exec echo ';'").split()
            assert box.results <= set(results), f"{box.name} has the results {results}, not {box.results}"

        for exec_id, word in box.logs.items():
            assert self.tow(box, "logs", "--exec", exec_id, box.name).out == word

        if box.port:
            self.inside(box, f"mkdir -p /site; printf {box.name} >/site/index.html; httpd -p 8000 -h /site")
            served = run(*box.folder.user.prefix, "curl", "-sS", "-m", "30", f"http://127.0.0.1:{box.port}/").out
            self.inside(box, "killall httpd")
            assert served == box.name, f"the port of {box.name} leads to {served!r}"

    def sync(self, box: Box) -> None:
        """Syncs a sandbox, or applies the changes of a private one."""
        if box.is_private:
            self.apply(box)
            return

        self.inside(box, "true")

        packages = "; ".join(f"cat {path} || printf none; echo" for path in PACKAGE_FILES)
        script = f"{packages}; git rev-parse HEAD; grep '' /dev/null local-* || true"
        first, second, head, *files = self.tow(box, "exec", box.name, "--", "sh", "-c", script).out.split()
        self.arrived(box)
        box.lacks_sync = False

        # Both packages must be of one installation, and not a mixture of two.
        versions = {box.folder.packages or "none", *box.packages}
        assert first == second and first in versions, f"{box.name} has the packages {first} and {second}, not {versions}"

        local = [f"{path}:{content}" for path, content in sorted(box.folder.contents().items()) if path.startswith("local-")]
        assert (head, files) == (box.folder.git("rev-parse HEAD"), local), f"{box.name} has {head} and {files}"

    def apply(self, box: Box) -> None:
        self.inside(box, "true")
        review = json.loads(self.tow(box, "diff", box.name, "--folder", "--json").out)

        before = box.folder.contents()
        applied = self.tow(box, "apply", box.name, "--expect", review["digest"], check=False)
        after = box.folder.contents()
        listed = {file["path"] for file in review["files"]}
        assert not applied.returncode or "conflict" in applied.err, applied.err

        for path in listed - box.folder.unchecked:
            if not applied.returncode:
                content = self.inside(box, f"cat {path} 2>/dev/null || true") or None
                assert after.get(path) == content, f"{path} is {after.get(path)!r} after the apply, not {content!r}"
            if after.get(path) != before.get(path):
                box.folder.allowed[path] = {after.get(path)}

    # Steps of the lifecycle.

    def act(self, box: Box, action: str) -> None:
        if action in PLAIN_ACTIONS:
            self.request(box, action, *PLAIN_ACTIONS[action], box.name)
        elif action == "idle":
            self.idle(box)
        elif action == "settings":
            self.request(box, action, "ttl", box.name, "1h")
        elif action == "service" and not box.has_service and not box.is_protected:
            service = ["base:1", "--name=web", "--port=8080", "--memory=128m", "--disk=256m", "--", "sh", "-c", SERVE]
            box.has_service = bool(self.request(box, action, "service", "add", "--sandbox", box.name, *service))

    def idle(self, box: Box) -> None:
        """Leaves a sandbox alone. It falls asleep, unless its job runs."""
        self.inside(box, "true")
        self.request(box, "idle", "run", "--name", box.name, "--idle=2s", "--", "true")
        if box.job:
            time.sleep(4)
            assert self.lifecycle(box) == "running", "idleness has ended a job"
        else:
            wait_for("the sleep", lambda: self.lifecycle(box) == "asleep")
        self.request(box, "idle", "run", "--name", box.name, "--idle=off", "--", "true")

    def restart_agent(self, box: Box) -> None:
        """Kills the agent of the first node, and uses a sandbox at once."""
        self.fleet.restart("node")
        self.use(box)

    def checkpoint(self, box: Box, locked: bool = False) -> Checkpoint:
        """Takes a checkpoint. With `locked`, a git command seems to be running in it."""
        name = unique()
        if locked:
            self.inside(box, "touch .git/index.lock")
        self.request(box, "checkpoint", "checkpoint", box.name, "--name", name, *["--no-sync"] * locked)
        if locked:
            self.inside(box, "rm -f .git/index.lock")

        checkpoint = Checkpoint(name, box, dataclasses.replace(box, unsynced=dict(box.unsynced)), self.disk)
        self.checkpoints.append(checkpoint)
        return checkpoint

    def restore(self, checkpoint: Checkpoint, folder: Folder | None = None) -> None:
        """Restores a checkpoint by its name, in its own folder or in another."""
        box = checkpoint.box
        if box not in self.boxes or not checkpoint.is_restorable:
            return

        if folder and folder is not box.folder:
            if any(other.folder is folder for other in self.boxes):
                done = folder.user.tow("restore", checkpoint.name, cwd=folder.path, check=False)
                assert done.returncode, "a name has selected the sandbox of another folder"
            return

        before = self.lifecycle(box)
        stderr = self.request(box, "restore", "restore", checkpoint.name).err
        listed = [it["name"] for it in box.folder.user.json("checkpoint", "ls")]
        assert any(f"`tow restore {name}` undoes" in stderr for name in listed if name), f"nothing undoes the restore: {stderr}"

        box.state = checkpoint.then.state
        box.results = checkpoint.then.results
        # Until it syncs, a restored sandbox cannot delete a version that is newer than its checkpoint.
        box.lacks_sync = before != "running"
        if box.writes_disk:
            assert "disk data" in stderr, f"the restore has not named the disk: {stderr}"
            self.disk = checkpoint.disk
            box.needs_force = True

        if before == "paused" and not box.is_private:
            assert "warning" in stderr, f"the restore has not said that it could not sync: {stderr}"
            self.excuse(box)
            box.needs_force = True
        else:
            assert before == "paused" or self.lifecycle(box) == before
            self.arrived(box)

        box.folder.unchecked |= set(checkpoint.then.unsynced)

    def move(self, box: Box) -> None:
        target = "n2" if self.fleet.node_of(self.record(box)) == "n1" else "n1"
        self.request(box, "move", "move", box.name, "--node", target, may_fail=box.has_service)

    def drain(self, node: str) -> None:
        self.fleet.operator.tow("node", "drain", node, "--stop-after=2s")
        self.fleet.operator.tow("node", "uncordon", node)

    def travel(self, box: Box) -> None:
        """Moves a sandbox to the other cluster, and back."""
        # The move may be refused for a sandbox with a service or a disk, and for a user whose checkpoint has a disk.
        own_checkpoints = [checkpoint for checkpoint in self.checkpoints if checkpoint.box.folder.user is box.folder.user]
        is_bound = box.has_service or box.writes_disk or any(checkpoint.then.writes_disk for checkpoint in own_checkpoints)

        if self.request(box, "move --to", "move", box.name, "--to", AWAY, may_fail=is_bound or box.needs_force):
            assert not box.needs_force or box.is_private, "a move has deleted the checkpoint with the only copy of some work"
            self.tow(box, "--context", AWAY, "move", box.name, "--to", HOME)
            box.logs = {}
            for checkpoint in self.checkpoints:
                checkpoint.is_restorable &= checkpoint.box is not box

    def move_to_spare(self, box: Box) -> None:
        self.fleet.operator.tow("node", "uncordon", "spare")
        self.tow(box, "move", box.name, "--node=spare")
        self.fleet.operator.tow("node", "cordon", "spare")
        self.use(box)

    def lose_node(self, box: Box) -> None:
        """Starts or ends the job of a protected sandbox, and cuts the power of its node."""
        if not box.is_protected:
            return

        self.sync(box)

        self.move_to_spare(box)
        self.toggle_job(box)
        # The manual promises a checkpoint within seconds. An earlier one may still be under way.
        time.sleep(6)

        def is_protected() -> bool:
            storage = self.record(box)["storage"]
            return storage["protected_ms"] == storage["checkpoint_ms"]

        wait_for("its copy", is_protected)

        self.fleet.power_off("spare")
        wait_for("the recovery", lambda: self.fleet.node_of(self.record(box)) != "spare")

        self.fleet.start("spare")
        self.fleet.until_node_is_ready("spare", 60)
        self.use(box)

    # Steps of an operator's bad day.

    def fill_disk(self, box: Box, leaves: bool = False) -> None:
        """Fills the disk of a sandbox's node. The sandbox says so, and then waits for room or leaves."""
        if box.has_service:
            return

        self.inside(box, "true")
        self.move_to_spare(box)
        self.install(box)

        with self.fleet.full_disk("spare"):
            wait_for("the pause", lambda: "disk is full" in self.tow(box, "why", box.name, check=False).out)
            if leaves:
                self.tow(box, "move", box.name, "--node=n1")

        wait_for("the sandbox to run", lambda: self.lifecycle(box) == "running")
        self.use(box)
        self.install(box)
        if not leaves:
            self.tow(box, "move", box.name, "--node=n1")

    def replace_node(self) -> None:
        """Drains and removes the second node, and lets an empty machine join under its name."""
        operator = self.fleet.operator
        operator.tow("node", "drain", "n2", "--stop-after=2s")
        if any(self.fleet.node_of(self.record(box)) == "n2" for box in self.boxes):
            operator.tow("node", "uncordon", "n2")
            return

        self.fleet.power_off("n2")
        wait_for("the silence", lambda: self.fleet.nodes()["n2"]["state"] != "ready")
        operator.tow("node", "rm", "n2")
        shutil.rmtree(self.fleet.root / "n2")
        self.fleet.add_node("n2")

    def back_up(self) -> None:
        self.backups.append(self.fleet.back_up())

    def restore_backup(self, backup: Path) -> None:
        """Takes the control plane back. Everything that exists must be adopted as it is."""
        def states() -> list[str]:
            return [self.lifecycle(box) for box in self.boxes]

        before = states()
        self.fleet.restore(backup)
        # Requests that could contradict a later offer are refused for a few seconds more.
        time.sleep(6)

        # The backup can bring back sandboxes that were removed since.
        for user in self.users:
            own = {box.name for box in self.boxes if box.folder.user is user}
            own |= {f"{name}.web" for name in own}
            for revived in set(user.tow("ls", "--names").out.split()) - own:
                user.tow("rm", "--force", revived, check=False)

        assert states() == before, f"the sandboxes were {before}, and are {states()}"
        for box in self.boxes:
            box.has_secret &= "KEY" in (self.record(box).get("secrets") or [])

    def finish(self) -> None:
        """Checks every sandbox once more, and removes everything. Nothing may stay charged."""
        for box in list(self.boxes):
            self.use(box)

            # A new worktree in an ignored directory exists only in the sandbox.
            self.inside(box, HIDDEN_WORK)
            removal = self.tow(box, "rm", box.name, check=False)
            # Forks are made to be discarded, so their removal needs no `--force`.
            if box.is_fork and not removal.returncode:
                assert ".worktrees/fix" in removal.err, f"the removal of a fork has not named its work: {removal.err}"
                self.boxes.remove(box)
                continue
            assert removal.returncode, "work that does not sync was removed without --force"
            self.inside(box, "git worktree remove --force .worktrees/fix")

            # With the daemon stopped, only the removal can find this change. It must sync the change, or
            # refuse to remove a private copy.
            self.stop_daemon(box.folder)
            self.write(box, "out", 9, "last")
            assert not self.remove(box) or not box.is_private, "a private copy's work was removed without --force"

        self.check()
        for checkpoint in self.checkpoints:
            checkpoint.box.folder.user.tow("checkpoint", "rm", checkpoint.name)
        self.users[0].tow("disk", "rm", "data")
        wait_for("the charges to end", lambda: self.charges() == self.charges_before, 10)

    def close(self) -> None:
        for folder in self.folders:
            folder.user.remove_all()
            self.stop_daemon(folder)


class EmbeddedWorld(World):
    """One user with three folders and a named disk, on the embedded cluster."""

    def __init__(self) -> None:
        self.furnish([embedded(), embedded()])

    def create(self, folder: Folder, private: bool = False, protected: bool = False, disk: bool = False,
               vm: bool = False) -> Box:
        # One node cannot protect a sandbox against its own loss.
        return super().create(folder, private, False, disk, vm)
