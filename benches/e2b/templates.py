"""`make bench-templates`: prints the costs of E2B templates, and Harbor's trials per minute.

    templates.py FOLDER_OF_THE_BINARIES [--only start|rebuild|disk|harbor] [--runs N] [--images N]
"""
import argparse
import json
import os
import statistics
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import e2b_api
import e2b_images
import evaluations
import harness
from harness import run

START_GOAL = 1.5
REBUILD_GOAL_S = 1
DISK_GOAL = 1.2
MIB = 1 << 20
# The tasks that pass with both backends. Podman enforces no network policy, and fails the task `user`.
TASKS = ["workdir", "variables", "steps", "fixture", "output"]
ATTEMPTS = 5

TIMING = """
import json, time
def seconds(work):
    began = time.perf_counter()
    sandbox = work()
    elapsed = time.perf_counter() - began
    if hasattr(sandbox, "kill"):
        sandbox.kill()
    return elapsed
"""

# The two take turns. The first start of each makes its snapshot, and is not counted.
STARTS = """
import e2b_code_interpreter
def with_code():
    sandbox = e2b_code_interpreter.Sandbox.create(request_timeout=1800)
    assert sandbox.run_code("6 * 7").text == "42"
    return sandbox
def plain():
    sandbox = Sandbox.create(request_timeout=1800)
    sandbox.commands.run("true")
    return sandbox
print(json.dumps([(seconds(with_code), seconds(plain)) for _ in range({runs} + 1)][1:]))
"""

REBUILDS = """
build = lambda: Template.build(Template().from_template("base").run_cmd("seq 100000 >/tmp/numbers"), "same")
print(json.dumps([seconds(build) for _ in range({runs} + 1)]))
"""

TASK_IMAGES = """
for number in range({count}):
    step = f"head -c {size} /dev/urandom >/task-{{number}}"
    Template.build(Template().from_template("base").run_cmd(step, user="root"), f"task-{{number}}")
    Sandbox.create(f"task-{{number}}").kill()
"""


def row(figure: str, goal: str, measured: str, is_met: bool) -> None:
    print(f"| {figure} | {goal} | {measured} | {'yes' if is_met else '**no**'} |", flush=True)


def start(args: argparse.Namespace) -> None:
    api = e2b_api.Cluster("start", 'isolation = "vm"\nmemory_mib = 1024\n', env={"TOWLINE_ACCEL": "auto"})
    api.tow("image", "import", e2b_images.archive("code-interpreter-v1"), "code-interpreter-v1")
    pairs = json.loads(api.python(TIMING + STARTS.format(runs=args.runs), sdk=e2b_images.CURRENT).out)
    with_code, plain = (statistics.median(times) for times in zip(*pairs, strict=True))
    row("create, until `run_code` answers, in a microVM", f"≤ {START_GOAL} × a warm start and a command",
        f"{with_code / plain:.2f} × ({with_code:.2f} against {plain:.2f} s)", with_code <= START_GOAL * plain)


def rebuild(args: argparse.Namespace) -> None:
    api = e2b_api.Cluster("rebuild")
    first, *others = json.loads(api.python(TIMING + REBUILDS.format(runs=args.runs), api.variables(evaluations.VERBS)).out)
    again = statistics.median(others)
    row("building an unchanged template again", f"≤ {REBUILD_GOAL_S} s",
        f"{again:.2f} s; the first build took {first:.2f} s", again <= REBUILD_GOAL_S)


def disk(args: argparse.Namespace) -> None:
    base = e2b_images.archive("base")
    api = e2b_api.Cluster("disk", base=base)
    api.python(TASK_IMAGES.format(count=args.images, size=MIB), api.variables(evaluations.VERBS))
    used = int(run("du", "--summarize", "--one-file-system", "--block-size=1", api.root).out.split()[0])
    layers = base.stat().st_size + args.images * MIB
    row(f"the disk use of {args.images} task images on a shared base", f"≤ {DISK_GOAL} × their distinct layers",
        f"{used / layers:.2f} × ({used // MIB} against {layers // MIB} MiB)", used <= DISK_GOAL * layers)


def trials_per_minute(base: str, env: dict[str, str], backend: str) -> float:
    """Times a job, after a smaller one has built the tasks' images."""
    tasks = evaluations.dataset(TASKS, base)
    for attempts in [1, ATTEMPTS]:
        began = time.perf_counter()
        trials = evaluations.harbor(tasks, env, f"--env={backend}", "--agent=oracle", f"--n-attempts={attempts}", "--n-concurrent=4")
        assert [reward for _, reward in trials] == [1] * attempts * len(TASKS), trials
    return 60 * len(trials) / (time.perf_counter() - began)


def podman() -> dict[str, str]:
    """Returns the environment of a Podman with its own storage, which has the image `localhost/base`."""
    # crun refuses a host that mixes both versions of cgroups. This mount is private to the benchmark.
    if Path("/sys/fs/cgroup/unified").is_dir():
        run("umount", "/sys/fs/cgroup/unified")

    folder = harness.root / "podman"
    evaluations.write_files(folder, {
        "storage.conf": f'[storage]\ndriver = "overlay"\ngraphroot = "{folder}/graph"\nrunroot = "{folder}/run"\n',
        "containers.conf": f'[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "none"\ntmp_dir = "{folder}/tmp"\n'
                           f'[network]\nnetwork_config_dir = "{folder}/networks"\n[containers]\ndefault_ulimits = []\n',
    })
    env = {"PATH": f"{evaluations.BIN}{os.pathsep}{harness.PATH}", "HOME": str(folder),
           "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf", "CONTAINERS_CONF": f"{folder}/containers.conf"}
    harness.cleanup.callback(run, "podman", "system", "reset", "--force", env=env, check=False)
    run("skopeo", "copy", f"oci:{e2b_api.tiny_image()}", "containers-storage:localhost/tiny:latest", env=env)

    # E2B's SDK runs a Dockerfile's steps as root, whatever the user of its base is.
    context = evaluations.write_files(folder / "base", {"Dockerfile": "FROM localhost/tiny\nUSER root\n"})
    run("podman", "build", "--tag=localhost/base", context, env=env)
    return env


def harbor(_: argparse.Namespace) -> None:
    ours = trials_per_minute("base", e2b_api.Cluster("harbor").variables(evaluations.VERBS), "e2b")
    theirs = trials_per_minute("localhost/base", podman(), "podman")
    row("Harbor's trials per minute, with process isolation", "≥ its Podman backend", f"{ours:.0f} against {theirs:.0f}", ours >= theirs)


ROWS = {measure.__name__: measure for measure in [start, rebuild, disk, harbor]}
parser = argparse.ArgumentParser()
parser.add_argument("binaries")
parser.add_argument("--only", choices=ROWS, action="append")
parser.add_argument("--runs", type=int, default=9)
parser.add_argument("--images", type=int, default=200)
arguments = parser.parse_args()
harness.LONG, harness.TIMEOUT = True, 3600
with harness.session(arguments.binaries):
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    for name in arguments.only or ROWS:
        ROWS[name](arguments)
