"""`make bench-mcp`: prints the time that `sandbox_exec` adds to `tow exec`.

    serve.py FOLDER_OF_THE_BINARIES [RUNS]

Both run `true` in the same sandbox and take turns. The sandbox uses process isolation, so that
emulation has no effect, and has a private copy of a folder, as an agent's does.
"""
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import embedded
from mcp_client import Stdio

RUNS = int(sys.argv[2]) if sys.argv[2:] else 500
GOAL_MS = 5


def milliseconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1000


def main() -> None:
    user = embedded()
    (user.root / "work/towline.toml").touch()
    server = Stdio(user.command("mcp", "serve", *user.flags()), user.env, user.root / "work")
    name = server.call("sandbox_create")["name"]

    def over_mcp() -> None:
        assert server.call("sandbox_exec", sandbox=name, argv=["true"])["exit_code"] == 0

    def direct() -> None:
        # Outside the folder, `tow exec` takes its shortest path.
        subprocess.run(user.command("exec", name, "--", "true"), env=user.env, cwd="/", check=True,
                       stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    pairs = [(milliseconds(over_mcp), milliseconds(direct)) for _ in range(RUNS)]
    server.close()
    mcp, tow = (statistics.median(times) for times in zip(*pairs, strict=True))
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    print(f"| `sandbox_exec` over `tow exec` | ≤ {GOAL_MS} ms | {mcp - tow:+.1f} ms ({mcp:.1f} against {tow:.1f} ms) "
          f"| {'yes' if mcp - tow <= GOAL_MS else '**no**'} |")


with harness.session(sys.argv[1]):
    main()
