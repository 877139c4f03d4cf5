"""`make bench-mcp`: prints the time that the gateway adds to a call, and that `find` takes.

    gateway.py FOLDER_OF_THE_BINARIES [RUNS]

The same server answers `echo` directly and, in turns, through a gateway that acts for a sandbox under
process isolation. `find` searches 10,000 entries whose words have Zipf's distribution, so the common
words of a query match most of them.
"""
import random
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import embedded
from mcp_client import Stdio
from test_gateway import TINY

RUNS = int(sys.argv[2]) if sys.argv[2:] else 500
CALL_GOAL_MS = 3
FIND_GOAL_MS = 10
ENTRIES = 10_000
WORDS = [f"word{rank}x" for rank in range(1, 5001)]
WEIGHTS = [1 / rank for rank in range(1, 5001)]


def milliseconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1000


def words(count: int) -> str:
    return " ".join(random.choices(WORDS, WEIGHTS, k=count))


def catalog() -> str:
    def entry(number: int) -> str:
        tools = ", ".join(f'tool{tool} = "{words(6)}"' for tool in range(4))
        return f'[servers.s{number}]\nimage = "base:1"\ndescription = "{words(15)}"\ntools = {{ {tools} }}\n'

    return "".join(entry(number) for number in range(ENTRIES))


def row(figure: str, goal: int, value: float, detail: str) -> None:
    print(f"| {figure} | ≤ {goal} ms | {value:.1f} ms ({detail}) | {'yes' if value <= goal else '**no**'} |")


def main() -> None:
    random.seed(1)
    user = embedded()
    (user.root / "large.toml").write_text(catalog())
    user.tow("mcp", "catalog", "add", "tiny", *TINY)
    user.tow("mcp", "catalog", "import", user.root / "large.toml")
    gateway = Stdio(user.command("mcp", "gateway", "--sandbox", user.create().name), user.env, user.root)
    server = Stdio(["/bin/busybox", "sh", harness.HERE / "tiny_server.sh"])

    def through_gateway() -> None:
        gateway.call("exec", server="tiny", tool="echo", arguments={"text": "hello"})

    def find() -> float:
        query = words(3)
        return milliseconds(lambda: gateway.call("find", query=query))

    through_gateway()
    pairs = [(milliseconds(through_gateway), milliseconds(lambda: server.call("echo", text="hello")))
             for _ in range(RUNS)]
    through, direct = (statistics.median(times) for times in zip(*pairs, strict=True))
    row("Warm gateway call over the server's own time", CALL_GOAL_MS, through - direct,
        f"{through:.1f} against {direct:.1f} ms")
    first, times = find(), sorted(find() for _ in range(RUNS))
    row(f"`find` over {ENTRIES:,} entries", FIND_GOAL_MS, statistics.median(times),
        f"99th percentile {times[RUNS * 99 // 100]:.1f} ms; the first, which builds the index, {first:.0f} ms")
    gateway.close()
    server.close()


with harness.session(sys.argv[1]):
    main()
