"""Describes a folder as JSON: its entries, and what git says about each repository in it.

The same program runs in the plain folder, the local folder and the sandbox. It shares no code with Towline's
scanner, and asks git which paths are ignored. It takes one optional argument:

    layout          The folder's repository may be outside it. Its common directory is described as `.git`.
    surroundings    Describes the folder's parent instead, without the folder.
"""
import hashlib
import json
import os
import stat
import subprocess
import sys
from typing import Any

# Git can store the same state in these in many ways, so `QUESTIONS` compares their meaning.
GIT_STORAGE = {"index", "logs", "objects", "packed-refs", "refs"}
QUESTIONS = {
    "status": "status --porcelain=v2 --branch --untracked-files=all",
    "refs": "for-each-ref",
    "index": "ls-files --stage -v",
    "stashes": "stash list --format=%H",
    "objects": "rev-list --all --objects --count",
}


def describe(path: str) -> dict[str, Any]:
    status = os.lstat(path)
    mode = oct(stat.S_IMODE(status.st_mode))
    if stat.S_ISLNK(status.st_mode):
        return {"kind": "link", "content": os.readlink(path)}
    if stat.S_ISDIR(status.st_mode):
        return {"kind": "directory", "mode": mode}
    if not stat.S_ISREG(status.st_mode):
        return {"kind": "special", "mode": mode}

    try:
        with open(path, "rb") as file:
            content = hashlib.file_digest(file, "sha1").hexdigest()
    except PermissionError:
        content = f"{status.st_size} unreadable bytes"
    return {"kind": "file", "mode": mode, "content": content, "time": status.st_mtime_ns}


def git(repository: str, words: str, searches: bool = False) -> str:
    # Looking must change nothing, and must find a repository further up only if that is wanted.
    env = os.environ | {"GIT_OPTIONAL_LOCKS": "0"}
    if not searches:
        env |= {"GIT_DIR": ".git", "GIT_WORK_TREE": "."}

    done = subprocess.run(["git", "-c", "core.fsmonitor=false", *words.split()], cwd=repository, env=env,
                          stdin=subprocess.DEVNULL, capture_output=True, check=False)
    return os.fsdecode(done.stdout) if done.returncode == 0 else f"exit status {done.returncode}"


def is_broken_worktree(folder: str) -> bool:
    """Returns whether a linked worktree needs `git worktree repair`. Its index does not sync."""
    if not os.path.isfile(os.path.join(folder, ".git")):
        return False

    git_directory = os.path.join(folder, git(folder, "rev-parse --absolute-git-dir").rstrip("\n"))
    try:
        with open(os.path.join(git_directory, "gitdir")) as pointer:
            registered = os.path.join(git_directory, pointer.read().rstrip("\n"))
    except OSError:
        return False

    is_registered = os.path.realpath(registered) == os.path.realpath(os.path.join(folder, ".git"))
    main = subprocess.run(["git", f"--git-dir={git_directory}/../..", "rev-parse", "--git-dir"], capture_output=True, check=False)
    return not is_registered or main.returncode != 0


def ignored_in(folder: str, searches: bool = False) -> list[str]:
    listed = git(folder, "ls-files -z --others --ignored --exclude-standard --directory", searches)
    return [os.path.join(folder, path)[2:].rstrip("/") for path in listed.split("\0")[:-1]]


def walk(left_out: str = ".tow", has_bare: bool = False) -> dict[str, Any]:
    """Describes the current directory without one of its entries. Towline keeps the sandbox's versions of conflicts
    in `.tow`, and `tow sync` lists those. With `has_bare`, a git directory can have any name."""
    entries = {}
    repositories = {}
    ignored = []
    for folder, directories, files in os.walk("."):
        names = {*directories, *files}

        skipped = {left_out} if folder == "." else set()
        # A directory with a `HEAD` is a git directory, except under `logs`, which has the reflog of that name.
        if (has_bare or ".git" in folder.split("/")) and "HEAD" in files and "logs" not in folder.split("/"):
            skipped = GIT_STORAGE | {name for name in names if name.startswith("sharedindex.")}
        directories[:] = set(directories) - skipped

        for name in names - skipped:
            path = os.path.join(folder, name)[2:]
            try:
                entries[path] = describe(path)
            except OSError as error:
                entries[path] = {"kind": error.strerror}

        if ".git" in names:
            if not is_broken_worktree(folder):
                repositories[folder[2:]] = {name: git(folder, words) for name, words in QUESTIONS.items()}
            ignored += ignored_in(folder)
    return {"entries": entries, "repositories": repositories, "ignored": ignored}


def walk_layout() -> dict[str, Any]:
    tree = walk()

    # In a subdirectory, `:/` makes git list the whole index.
    questions = QUESTIONS | {"index": QUESTIONS["index"] + " :/"}
    tree["repositories"][""] = {name: git(".", words, searches=True) for name, words in questions.items()}
    tree["ignored"] += ignored_in(".", searches=True)

    os.chdir(git(".", "rev-parse --git-common-dir", searches=True).rstrip("\n"))
    tree["entries"] |= {f".git/{path}": entry for path, entry in walk(has_bare=True)["entries"].items()}
    return tree


def walk_surroundings() -> dict[str, Any]:
    parent, name = os.path.split(os.getcwd())
    os.chdir(parent)
    return walk(left_out=name, has_bare=True)


if __name__ == "__main__":
    walks = {"": walk, "layout": walk_layout, "surroundings": walk_surroundings}
    json.dump(walks["".join(sys.argv[1:])](), sys.stdout)
