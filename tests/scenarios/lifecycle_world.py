"""Real folders and sandboxes beside a small model of what they must contain.

Each public method of `World` is one step of a user, and checks the rules of
docs/concepts/checkpoints.md#guarantees that concern it. `check` holds after every step.
"""
import dataclasses
import functools
import json
import os
import signal
import time
from pathlib import Path

import harness
import images
from clusters import Client, Fleet
from harness import run, wait_for
from network import unique

HOME, AWAY = "home", "away"
SHAPE = ["--isolation=process", "--cpus=1", "--memory=256m", "--policy=none"]
SERVE = "sleep 1; mkdir -p /www; echo up >/www/index.html; exec httpd -f -p 8080 -h /www"
GIT = "git -c user.name=Tester -c user.email=tester@example.invalid"
OWN_FILES = (".git", ".tow", ".towignore", "towline.toml")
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
    return {row[0].replace("`", ""): dict(zip(rows[0][1:], map(bool, row[1:]))) for row in rows[2:]}


@functools.cache
def fleets() -> dict[str, Fleet]:
    """Starts a cluster with two nodes and a cordoned spare, and another with one node."""
    started = {HOME: Fleet("world-home", 7700), AWAY: Fleet("world-away", 7740)}
    started[HOME].add_node("n2")
    started[HOME].add_node("spare")
    started[HOME].operator.tow("node", "cordon", "spare")
    image = images.build("world", programs=["/usr/bin/git"])
    for fleet in started.values():
        fleet.operator.tow("image", "import", "--shared", image, "git:1")
    return started


class Folder:
    """A git repository and its volume, on the machine of a user."""

    def __init__(self, user: Client) -> None:
        self.user = user
        self.path = user.root / "work" / unique()
        self.volume = self.path.with_suffix(".volume")
        self.path.mkdir()
        self.volume.mkdir()
        (self.path / "towline.toml").touch()
        (self.path / ".towignore").write_text("down: /dist/\n")
        self.git("init -q -b main")
        self.commit()
        # The contents that each path may have now. `None` is a missing file.
        self.allowed: dict[str, set[str | None]] = {}
        # Paths whose loss a command has named, or that a restored disk may bring back.
        self.unchecked: set[str] = set()

    def __repr__(self) -> str:
        return f"folder_{self.path.name[-3:]}"

    def git(self, words: str) -> str:
        return run("sh", "-c", f"{GIT} {words}", cwd=self.path, env=self.user.env).out

    def commit(self) -> None:
        # Sync holds git's lock for a moment when it updates the index.
        commit = f"{GIT} add -A && {GIT} commit -q --allow-empty -m step"
        wait_for("a commit", lambda: not run("sh", "-c", commit, cwd=self.path, env=self.user.env, check=False).returncode)

    def contents(self) -> dict[str, str]:
        """Returns the files by their paths in a sandbox, and the branches other than `main`."""
        found = {f"branch {name}": "" for name in self.git("branch '--format=%(refname:short)'").split() if name != "main"}
        for top, prefix in [(self.path, ""), (self.volume, "/volume/")]:
            for directory, directories, names in os.walk(top):
                directories[:] = [name for name in directories if not name.startswith(OWN_FILES)]
                for path in [Path(directory, name) for name in names if not name.startswith(OWN_FILES)]:
                    try:
                        found[prefix + str(path.relative_to(top))] = path.read_text()
                    except FileNotFoundError:
                        continue
        return found

    def check(self) -> None:
        found = self.contents()
        for path in {*found, *self.allowed} - self.unchecked:
            allowed = self.allowed.get(path, {None})
            assert found.get(path) in allowed, f"{path} is {found.get(path)!r} in the folder, not one of {allowed}"


@dataclasses.dataclass
class Box:
    """The model of a sandbox."""

    folder: Folder
    is_private: bool
    name: str = dataclasses.field(default_factory=unique)
    is_protected: bool = False
    has_service: bool = False
    writes_disk: bool = False
    # The content of /state, which stands for installed tools.
    state: str = ""
    # The argument of its restarting command, or "" if it has none.
    job: str = ""
    # The exec ids of finished commands, with their output.
    logs: dict[str, str] = dataclasses.field(default_factory=dict)
    # Its changes that have not been seen in the folder yet.
    unsynced: dict[str, str | None] = dataclasses.field(default_factory=dict)
    # Whether something exists only in this sandbox or its checkpoints, so that `tow rm` must fail.
    needs_force: bool = False

    def __repr__(self) -> str:
        return f"box_{self.name[-3:]}"


@dataclasses.dataclass
class Checkpoint:
    name: str
    # The sandbox, and a copy of its model at that time.
    box: Box
    then: Box
    disk: str
    is_restorable: bool = True

    def __repr__(self) -> str:
        return f"checkpoint_{self.name[-3:]}_of_{self.box}"


class World:
    """Two users of one project with a folder each, a third folder, and a named disk."""

    def __init__(self) -> None:
        self.fleet = fleets()[HOME]
        self.project = unique()
        self.users = [self.new_user(), self.new_user()]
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
        user.tow("context", "use", HOME)
        return user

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
            after = "running" if (action, before) == ("rm", "asleep") else before
            assert self.lifecycle(box) == after, f"{words} was refused, but changed the sandbox: {done.err}"
        return None if done.returncode else done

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

    def create(self, folder: Folder, private: bool = False, protected: bool = False, disk: bool = False) -> Box:
        box = Box(folder, private, is_protected=protected)
        box.writes_disk = disk and not any(other.writes_disk for other in self.boxes)
        flags = ["--private"] if private else [f"--volume={folder.volume}:/volume"]
        flags += ["--on-node-loss=restore", "--checkpoint-every=1h"] if protected else []
        flags += ["--disk-mount=data:/data"] if box.writes_disk else []
        self.tow(box, "run", "--name", box.name, "--image=git:1", "--disk=256m", *SHAPE, *flags, "--", "true")
        self.boxes.append(box)
        if box.writes_disk:
            self.inside(box, "chown 999 /data; touch /data/rows; chown 999 /data/rows")
        return box

    def create_from(self, checkpoint: Checkpoint, folder: Folder) -> Box | None:
        origin = checkpoint.then
        box = Box(folder, origin.is_private, state=origin.state, needs_force=origin.is_private)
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

    def remove(self, box: Box) -> None:
        is_paused = self.lifecycle(box) == "paused"
        done = self.request(box, "rm", "rm", box.name, may_fail=box.needs_force or box.is_private or is_paused)
        if done:
            assert not box.needs_force or box.is_private, f"work was removed without --force: {done.err}"
            self.arrived(box)
        else:
            self.tow(box, "rm", "--force", box.name)
            self.excuse(box)
        self.boxes.remove(box)

    def prune(self, folder: Folder) -> None:
        self.tow(Box(folder, False), "prune", "--yes", check=False)
        left = folder.user.tow("ls", "--names").out.split()
        for box in [box for box in self.boxes if box.folder.user is folder.user and box.name not in left]:
            assert not box.needs_force or box.is_private, f"{box.name} was pruned with work"
            self.arrived(box)
            self.boxes.remove(box)

    # Steps that change files and commands.

    def write(self, box: Box, directory: str, number: int, content: str | None) -> None:
        """Writes or deletes a file in a sandbox. Each sandbox has its own names, so none conflict."""
        if box.is_private:
            directory = "out"
        if directory == "dist":
            # A one-way path holds a file back that an earlier sandbox has written.
            number, content = len(box.folder.allowed), content or "built"
        path = f"{directory}/{box.name}-{number}"
        if content is None and not self.inside(box, f"ls {path} 2>/dev/null || true"):
            # A restored sandbox lacks the files that are newer than its checkpoint, until it syncs.
            return
        self.inside(box, f"rm -f {path}" if content is None else f"mkdir -p {directory}; printf {content} >{path}")
        if not box.is_private:
            box.unsynced[path] = content
            box.folder.allowed.setdefault(path, {None}).add(content)

    def commit_inside(self, box: Box) -> None:
        branch = unique()
        self.inside(box, f"git branch {branch} $({GIT} commit-tree -p HEAD -m {branch} 'HEAD^{{tree}}')")
        if not box.is_private:
            box.unsynced[f"branch {branch}"] = ""
            box.folder.allowed[f"branch {branch}"] = {None, ""}

    def edit_locally(self, folder: Folder, number: int, content: str | None) -> None:
        file = folder.path / f"local-{number}"
        file.unlink(missing_ok=True) if content is None else file.write_text(content)
        folder.allowed[file.name] = {content}
        folder.commit()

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

    def stop_daemon(self, folder: Folder) -> None:
        """Ends the live sync, as closing the laptop does."""
        daemons = lambda: [pid for pid, command in harness.processes(folder.user.root).items() if command.endswith("/tow daemon ")]
        for pid in daemons():
            os.kill(pid, signal.SIGTERM)
        wait_for("the daemon to stop", lambda: not daemons())

    # Steps that look at a sandbox.

    def use(self, box: Box) -> None:
        """Checks what the first command after any earlier step finds."""
        script = "cat /state 2>/dev/null || true"
        script += "; echo; stat -c %u /data /data/rows; cat /data/rows" if box.writes_disk else ""
        script += "; echo; wget -qO- web.service.internal:8080" if box.has_service else ""
        expected = box.state + (f"\n999\n999\n{self.disk}" if box.writes_disk else "") + ("\nup" if box.has_service else "")
        found = self.inside(box, script)
        assert found == expected.rstrip("\n"), f"{box.name} has {found!r}, not {expected!r}"
        wait_for(f"{box.name} to run the jobs [{box.job}]", lambda: [job["argv"][1] for job in self.jobs(box)] == box.job.split(), 5)
        for exec_id, word in box.logs.items():
            assert self.tow(box, "logs", "--exec", exec_id, box.name).out == word

    def sync(self, box: Box) -> None:
        """Syncs a sandbox, or applies the changes of a private one."""
        if box.is_private:
            return self.apply(box)
        self.inside(box, "true")
        script = "git rev-parse HEAD; grep '' /dev/null local-* 2>/dev/null || true"
        head, *files = self.tow(box, "exec", box.name, "--", "sh", "-c", script).out.split()
        self.arrived(box)
        local = [f"{path}:{content}" for path, content in sorted(box.folder.contents().items()) if path.startswith("local-")]
        assert (head, files) == (box.folder.git("rev-parse HEAD"), local), f"{box.name} has {head} and {files}"
        return None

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
        elif action == "fork":
            # Only a microVM has memory to fork.
            assert not self.request(box, action, "fork", box.name, "--no-sync", may_fail=True)
        elif action == "idle":
            self.inside(box, "true")
            self.request(box, action, "run", "--name", box.name, "--idle=1h", "--", "true")
        elif action == "settings":
            self.request(box, action, "ttl", box.name, "1h")
        elif action == "service" and not box.has_service and not box.is_protected:
            service = ["base:1", "--name=web", "--port=8080", "--memory=128m", "--disk=256m", "--", "sh", "-c", SERVE]
            box.has_service = bool(self.request(box, action, "service", "add", "--sandbox", box.name, *service))

    def checkpoint(self, box: Box, locked: bool = False) -> Checkpoint:
        """Takes a checkpoint. With `locked`, a git command seems to be running in it."""
        name = unique()
        if locked:
            self.inside(box, "touch .git/index.lock")
        self.request(box, "checkpoint", "checkpoint", box.name, "--name", name, *["--no-sync"] * locked)
        if locked:
            self.inside(box, "rm -f .git/index.lock")
        taken = Checkpoint(name, box, dataclasses.replace(box, unsynced=dict(box.unsynced)), self.disk)
        self.checkpoints.append(taken)
        return taken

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
        said = self.request(box, "restore", "restore", checkpoint.name).err
        box.state = checkpoint.then.state
        if box.writes_disk:
            assert "disk data" in said, f"the restore has not named the disk: {said}"
            self.disk, box.needs_force = checkpoint.disk, True
        if before == "paused" and not box.is_private:
            assert "warning" in said, f"the restore has not said that it could not sync: {said}"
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
        is_bound = box.has_service or box.writes_disk or any(
            checkpoint.then.writes_disk for checkpoint in self.checkpoints if checkpoint.box.folder.user is box.folder.user)
        if self.request(box, "move --to", "move", box.name, "--to", AWAY, may_fail=is_bound or box.needs_force):
            self.tow(box, "--context", AWAY, "move", box.name, "--to", HOME)
            box.logs = {}
            for checkpoint in self.checkpoints:
                checkpoint.is_restorable &= checkpoint.box is not box

    def lose_node(self, box: Box) -> None:
        """Starts or ends the job of a protected sandbox, and cuts the power of its node."""
        if not box.is_protected:
            return
        self.sync(box)
        self.fleet.operator.tow("node", "uncordon", "spare")
        self.tow(box, "move", box.name, "--node=spare")
        self.fleet.operator.tow("node", "cordon", "spare")
        self.use(box)
        self.toggle_job(box)
        # The manual promises a checkpoint within seconds. An earlier one may still be under way.
        time.sleep(6)
        storage = lambda: self.record(box)["storage"]
        wait_for("its copy", lambda: (now := storage())["protected_ms"] == now["checkpoint_ms"])
        self.fleet.power_off("spare")
        wait_for("the recovery", lambda: self.fleet.node_of(self.record(box)) != "spare")
        self.fleet.start("spare")
        wait_for("the node", lambda: self.fleet.nodes()["spare"]["state"] == "ready")
        self.use(box)

    def finish(self) -> None:
        """Checks every sandbox once more, and removes everything. Nothing may stay charged."""
        for box in list(self.boxes):
            self.use(box)
            self.remove(box)
        self.check()
        for checkpoint in self.checkpoints:
            checkpoint.box.folder.user.tow("checkpoint", "rm", checkpoint.name)
        self.users[0].tow("disk", "rm", "data")
        used = lambda: self.users[0].json("quota", "ls")[0]["used"]
        wait_for("the charges to end", lambda: not any(used().values()), 10)

    def close(self) -> None:
        for folder in self.folders:
            folder.user.remove_all()
            self.stop_daemon(folder)
