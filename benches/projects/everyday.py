"""`make bench-projects`: times three real projects through `tow run`, and locally.

A cold run starts from the sources and downloaded packages, and includes creating the sandbox. The
other runs follow an edit. Both sides use this machine's toolchains, and neither has a network.
"""
import argparse
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True
sys.path.append(str(REPOSITORY / "tests/scenarios"))
import harness
from clusters import Embedded
from harness import run

GOAL_RATIO = 1.05
GOAL_EXTRA_SECONDS = 0.1
EDITS = 2
HOT_LAYER_SECONDS = 40
CRATE = "regex-syntax", "0.8.5"
PACKAGE = "click", "8.1.7"


def fetch_crate(folder: Path) -> None:
    name, version = CRATE
    user = folder.with_name("user")
    run("cargo", "new", user)
    run("cargo", "add", f"{name}@={version}", cwd=user)
    run("cargo", "vendor", "--respect-source-config", cwd=user)
    (user / "vendor" / name).rename(folder)
    run("cargo", "fetch", cwd=folder)


def fetch_console(folder: Path) -> None:
    generated = shutil.ignore_patterns("node_modules", "dist")
    shutil.copytree(REPOSITORY / "control-plane/console", folder, ignore=generated)
    run("npm", "ci", "--cache=packages", "--ignore-scripts", "--no-audit", cwd=folder)
    shutil.rmtree(folder / "node_modules")


def fetch_package(folder: Path) -> None:
    name, version = PACKAGE
    run("python3", "-m", "pip", "download", "--no-deps", f"--no-binary={name}", f"{name}=={version}", cwd=folder.parent)
    shutil.unpack_archive(folder.with_name(f"{name}-{version}.tar.gz"), folder.parent)
    folder.with_name(f"{name}-{version}").rename(folder)


@dataclass
class Project:
    fetch: Callable[[Path], None]
    command: str
    edited_file: str
    added_line: str
    install: str = "true"


PROJECTS = {
    "cargo": Project(fetch_crate, "cargo build --offline", "src/lib.rs", "/// New.\npub const EDIT_{}: u8 = 0;"),
    "npm": Project(fetch_console, "node_modules/.bin/vite build", "web/main.tsx", "console.debug({});",
                   install="npm ci --offline --cache=packages --ignore-scripts --no-audit --logs-max=0"),
    "pytest": Project(fetch_package, "PYTHONPATH=src /usr/bin/python3 -m pytest -q", "src/click/core.py", "EDIT = {}"),
}


def work(user: Embedded, project: Project, source: Path, prefix: list[str]) -> list[float]:
    """Returns the time of the cold run in a new copy, followed by those after each edit."""
    folder = Path(tempfile.mkdtemp(dir=user.root / "work"))
    shutil.copytree(source, folder, dirs_exist_ok=True)
    (folder / ".gitignore").write_text("target\nnode_modules\ndist\n__pycache__\n")
    run("git", "init", cwd=folder)
    os.sync()
    times = []
    for number, script in enumerate([f"{project.install} && {project.command}", *[project.command] * EDITS]):
        began = time.perf_counter()
        run(*prefix, "sh", "-c", script, cwd=folder, env=user.env)
        times.append(time.perf_counter() - began)
        with (folder / project.edited_file).open("a") as file:
            print(project.added_line.format(number), file=file)
    user.remove_all()
    return times


def row(label: str, our_times: list[float], local_times: list[float]) -> None:
    ours = statistics.median(our_times)
    local = statistics.median(local_times)
    met = "yes" if ours <= GOAL_RATIO * local + GOAL_EXTRA_SECONDS else "**no**"
    print(f"| {label} | {ours / local:.2f} × ({ours:.2f} against {local:.2f} s) | {met} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries")
    parser.add_argument("--only", choices=PROJECTS, nargs="+", default=list(PROJECTS))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--isolation", choices=["process", "vm"], default="process")
    arguments = parser.parse_args()
    toolchains = {name: os.environ[name] for name in ["HOME", "PATH", "CARGO_HOME", "RUSTUP_HOME"] if name in os.environ}
    with tempfile.TemporaryDirectory() as sources:
        for name in arguments.only:
            PROJECTS[name].fetch(Path(sources, name))
        with harness.session(arguments.binaries):
            user = Embedded(env=toolchains, warm=True)
            shape = user.flags(image="local", isolation=arguments.isolation, cpus=os.cpu_count(), memory="4g")
            # A node lists this machine's system once, for its first sandbox.
            user.tow("run", "--rm", *shape, "--", "true")
            for name in arguments.only:
                ours: list[list[float]] = []
                local: list[list[float]] = []
                # The first sandbox shows the node which files belong into the hot layer.
                first = work(user, PROJECTS[name], Path(sources, name), user.command("run", *shape, "--"))
                time.sleep(HOT_LAYER_SECONDS)
                for _ in range(arguments.runs):
                    local.append(work(user, PROJECTS[name], Path(sources, name), []))
                    ours.append(work(user, PROJECTS[name], Path(sources, name), user.command("run", *shape, "--")))
                row(f"{name}, first sandbox", first[:1], [each[0] for each in local])
                for label, part in [("cold", slice(1)), ("after an edit", slice(1, None))]:
                    times = [[took for each in side for took in each[part]] for side in [ours, local]]
                    row(f"{name}, {label}", *times)


main()
