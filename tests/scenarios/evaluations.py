"""Tasks for Harbor and Inspect, and the way to run both. `tests/setup/harnesses.sh` installs them."""
import json
import os
from pathlib import Path

import e2b_api
import harness
from harness import run
from network import unique

BIN = e2b_api.CACHE / "towline-harnesses/bin"
VERBS = "--verbs=create,exec,stop,remove,images"
# Both would otherwise fetch lists of models, or report their use.
OFFLINE = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "HARBOR_TELEMETRY": "0"}
REACHES = "curl -fsm 20 -o /dev/null https://{}/".format

# The lines of each task's Dockerfile, its solution, its check, and further tables of its `task.toml`.
TASKS = {
    "workdir": ("WORKDIR /app\nCOPY data.txt .", "sort data.txt >sorted", '[ "$(head -n 1 /app/sorted)" = a ]', ""),
    "variables": ("ENV WORD=hello PATH=/opt/tools:$PATH", 'echo "$WORD $PATH" >/answer', "grep -q '^hello /opt/tools:' /answer", ""),
    "user": ("USER user", "id -un >/tmp/who", "grep -qx user /tmp/who", '[verifier]\nuser = "root"'),
    "steps": ("RUN echo 1 >/n\nRUN echo 2 >>/n\nCOPY data.txt /tmp/\nRUN cat /tmp/data.txt >>/n", "wc -l </n >/count", "grep -qx 4 /count", ""),
    "size": ("", "dd if=/dev/zero of=/dev/null bs=600M count=1 && touch /fits",
             "[ -e /fits ]", "[environment]\ncpus = 1\nmemory_mb = 768"),
    "fixture": (f"RUN echo ghp_{os.urandom(18).hex()} >/fixture", "wc -c </fixture >/size", "grep -qx 41 /size", ""),
    "service": ("RUN mkdir /site", "echo up >/site/index.html; httpd -p 8000 -h /site", "curl -fs localhost:8000 | grep -qx up", ""),
    "output": ("", "seq 300000 | tee /numbers", '[ "$(wc -l </numbers)" = 300000 ]', ""),
    "offline": ("", f"{REACHES('outside.example')} || touch /denied", "[ -e /denied ]", '[environment]\nnetwork_mode = "no-network"'),
    "phases": ("", f"{REACHES('www.corp.example')} && ! {REACHES('outside.example')} && touch /narrow",
               f"[ -e /narrow ] && {REACHES('outside.example')}",
               '[agent]\nnetwork_mode = "allowlist"\nallowed_hosts = ["www.corp.example"]'),
}


def write_files(folder: Path, files: dict[str, str]) -> Path:
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)
    return folder


def dataset(names: list[str], base: str = "base") -> Path:
    """Returns a folder with these tasks in Harbor's format."""
    folder = harness.root / unique()
    for name in names:
        lines, solution, check, tables = TASKS[name]
        write_files(folder / name, {
            "instruction.md": f"Solve the task `{name}`.\n",
            "task.toml": f'schema_version = "1.4"\n{tables}\n',
            "environment/Dockerfile": f"FROM {base}\n{lines}\n",
            "environment/data.txt": "b\na\n",
            "solution/solve.sh": f"#!/bin/bash\n{solution}\n",
            "tests/test.sh": f"#!/bin/bash\nif {check}; then echo 1; else echo 0; fi >/logs/verifier/reward.txt\n",
        })
    return folder


def harbor(tasks: Path, env: dict[str, str], *flags: str) -> list[tuple[str, float | str]]:
    """Runs a job. Returns each trial's task, and its reward or else its error."""
    jobs = harness.root / unique()
    run(BIN / "harbor", "run", "--path", tasks, "--jobs-dir", jobs, "--quiet", "--yes", *flags,
        env=env | OFFLINE, cwd=tasks.parent, timeout=3600)
    trials = [json.loads(path.read_text()) for path in jobs.glob("*/*/result.json")]
    return [(trial["task_name"], reward_or_error(trial)) for trial in trials]


def reward_or_error(trial: dict) -> float | str:
    if trial["exception_info"]:
        return str(trial["exception_info"])[:2000]
    return trial["verifier_result"]["rewards"]["reward"]
