"""`make bench-previews`: compares a preview with a published port, in latency and in throughput.

    ingress.py FOLDER_OF_THE_BINARIES [process|vm] [RUNS]

One server in one sandbox of an embedded cluster answers over both paths, in turns.
"""
import http.client
import statistics
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import embedded
from previews import Preview, serve

ISOLATION = sys.argv[2] if sys.argv[2:] else "process"
RUNS = int(sys.argv[3]) if sys.argv[3:] else 1000
GOAL_MS, GOAL_RATIO = 2, 0.7
PUBLISHED = 18000
DOWNLOAD_BYTES, DOWNLOADS = 128 << 20, 5
BUFFER = bytearray(1 << 20)


class Route:
    """A client that reaches the server at a local port."""

    def __init__(self, port: int, headers: dict[str, str]) -> None:
        self.connection, self.headers = http.client.HTTPConnection("127.0.0.1", port), headers

    def milliseconds(self, path: str, is_new: bool) -> float:
        if is_new:
            self.connection.close()
        began = time.perf_counter()
        self.connection.request("GET", path, headers=self.headers)
        response = self.connection.getresponse()
        assert response.status == 200, response.read()
        while response.readinto(BUFFER):
            pass
        return (time.perf_counter() - began) * 1000


def medians(routes: list[Route], runs: int, path: str, is_new: bool) -> list[float]:
    rounds = [[route.milliseconds(path, is_new) for route in routes] for _ in range(runs + 1)][1:]
    return [statistics.median(times) for times in zip(*rounds, strict=True)]


def row(figure: str, goal: str, value: str, is_met: bool) -> None:
    print(f"| {figure} | {goal} | {value} | {'yes' if is_met else '**no**'} |")


def main() -> None:
    box = serve(embedded(), isolation=ISOLATION)
    embedded().tow("ports", box.name, "--publish", f"{PUBLISHED}:8000")
    share = Preview(box)
    routes = [Route(share.parts.port, {"Host": share.parts.netloc, "X-Towline-Token": share.token}), Route(PUBLISHED, {})]
    closing = "/raw?text=HTTP/1.0+200+OK%0d%0a%0d%0ahello"
    for figure, path, is_new in [("on an open connection", "/zeros?length=100", False),
                                 ("on a new connection", "/zeros?length=100", True),
                                 ("to a server that closes each connection", closing, True)]:
        preview, port = medians(routes, RUNS, path, is_new)
        row(f"Preview request {figure}, over a published port", f"≤ {GOAL_MS} ms",
            f"{preview - port:+.2f} ms ({preview:.2f} against {port:.2f} ms)", preview - port <= GOAL_MS)
    times = medians(routes, DOWNLOADS, f"/zeros?length={DOWNLOAD_BYTES}", True)
    preview, port = (DOWNLOAD_BYTES / 1000 / milliseconds for milliseconds in times)
    row("Preview's throughput, of a published port's", f"≥ {GOAL_RATIO} ×",
        f"{preview / port:.2f} × ({preview:.0f} against {port:.0f} MB/s)", preview / port >= GOAL_RATIO)


with harness.session(sys.argv[1]):
    main()
