"""The model of generated histories: what a folder, a sandbox and a checkpoint must contain."""
import dataclasses
import os
import shutil
from pathlib import Path

from clusters import Client
from harness import run, wait_for
from network import unique

GIT = "git -c user.name=Tester -c user.email=tester@example.invalid"
OWN_FILES = (".git", ".tow", "towline.toml", "ballast")
# A remote node takes a folder of more than 1 MiB as a seed, which has a sync state of its own kind.
BALLAST_BYTES = 2 << 20


class Folder:
    """A git repository and its volume, on the machine of a user."""

    def __init__(self, user: Client) -> None:
        self.user = user
        self.path = user.root / "work" / unique()
        self.volume = self.path.with_suffix(".volume")
        self.path.mkdir()
        self.volume.mkdir()

        (self.path / "towline.toml").touch()
        (self.path / ".towignore").write_text("down: /dist/\nup: /node_modules/\n")
        (self.path / ".gitignore").write_text("/node_modules/\n/.worktrees/\n*.result\n")
        (self.path / "ballast").write_bytes(os.urandom(BALLAST_BYTES))

        self.git("init -q -b main")
        self.commit()

        # The contents that each path may have now. `None` is a missing file.
        self.allowed: dict[str, set[str | None]] = {}
        # Paths whose loss a command has named, or that a restored disk may bring back.
        self.unchecked: set[str] = set()
        # The version of the packages in its dependency directory.
        self.packages = ""
        # The tracked directory into which sandboxes write their ignored results.
        self.experiment = ""
        self.begin_experiment()

    def __repr__(self) -> str:
        return f"folder_{self.path.name[-3:]}"

    def git(self, words: str) -> str:
        return run("sh", "-c", f"{GIT} {words}", cwd=self.path, env=self.user.env).out

    def commit(self) -> None:
        # Sync holds git's lock for a moment when it updates the index.
        commit = f"{GIT} add -A && {GIT} commit -q --allow-empty -m step"
        wait_for("a commit", lambda: not run("sh", "-c", commit, cwd=self.path, env=self.user.env, check=False).returncode)

    def begin_experiment(self, renames: bool = False) -> None:
        """Replaces the directory for results with one of another name, as a change of branch can."""
        old = self.experiment
        new = f"experiment-{unique()}"
        if renames:
            (self.path / old).rename(self.path / new)
        else:
            if old:
                shutil.rmtree(self.path / old)
            (self.path / new).mkdir()
            (self.path / new / "settings").write_text("tracked")

        self.experiment = new
        self.allowed.pop(f"{old}/settings", None)
        self.allowed[f"{new}/settings"] = {"tracked"}
        self.commit()

    def contents(self) -> dict[str, str]:
        """Returns the files by their paths in a sandbox, and the branches other than `main`."""
        contents = {f"branch {name}": "" for name in self.git("branch '--format=%(refname:short)'").split() if name != "main"}
        for top, prefix in [(self.path, ""), (self.volume, "/volume/")]:
            for directory, directories, names in os.walk(top):
                directories[:] = [name for name in directories if not name.startswith(OWN_FILES)]
                for path in [Path(directory, name) for name in names if not name.startswith(OWN_FILES)]:
                    try:
                        contents[prefix + str(path.relative_to(top))] = path.read_text()
                    except FileNotFoundError:
                        continue
        return contents

    def allow(self, path: str, content: str | None) -> None:
        """Notes a change that sync may bring at any time."""
        self.allowed.setdefault(path, {None}).add(content)

    def check(self) -> None:
        contents = self.contents()
        for path in {*contents, *self.allowed} - self.unchecked:
            allowed = self.allowed.get(path, {None})
            assert contents.get(path) in allowed, f"{path} is {contents.get(path)!r} in the folder, not one of {allowed}"


@dataclasses.dataclass
class Box:
    """The model of a sandbox."""

    folder: Folder
    is_private: bool
    name: str = dataclasses.field(default_factory=unique)
    is_fork: bool = False
    is_vm: bool = False
    is_protected: bool = False
    has_secret: bool = False
    has_service: bool = False
    writes_disk: bool = False
    # The content of /state, which stands for installed tools.
    state: str = ""
    # The versions of packages that were installed in it, which its dependency directory may have.
    packages: frozenset[str] = frozenset()
    # The names of the ignored files that it has written, and that nothing has fetched.
    results: frozenset[str] = frozenset()
    # The local port at which its port 8000 is published, or 0.
    port: int = 0
    # The argument of its restarting command, or "" if it has none.
    job: str = ""
    # The exec ids of finished commands, with their output.
    logs: dict[str, str] = dataclasses.field(default_factory=dict)
    # Its changes that have not been seen in the folder yet.
    unsynced: dict[str, str | None] = dataclasses.field(default_factory=dict)
    # Whether something exists only in this sandbox or its checkpoints, so that `tow rm` must fail.
    needs_force: bool = False
    # Whether it has been restored, and has not synced since.
    lacks_sync: bool = False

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
