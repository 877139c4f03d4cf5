"""`make bench-policy`: prints a table of the cost of decisions, splicing and TLS termination.

    egress.py FOLDER_OF_THE_BINARIES [RUNS [MIB]]

The paths take turns in each run. Sandboxes use process isolation, so that emulation has no effect.
mitmproxy streams bodies, and its client runs outside any sandbox, which favours it.
"""
import json
import socket
import statistics
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
BENCHES = Path(__file__).resolve().parents[1]
sys.path.append(str(BENCHES.parent / "tests/scenarios"))
import harness
from clusters import embedded
from harness import PYTHON, run, wait_for
from network import BUNDLE, INSIDE, network

RUNS = int(sys.argv[2]) if sys.argv[2:] else 7
MIB = int(sys.argv[3]) if sys.argv[3:] else 256
REQUESTS, TCP_PORT, PROXY_PORT = 300, 7778, 8080
POLICY = """
[egress]
allow = ["*.corp.example"]
http = [{ host = "api.forge.example", methods = ["GET"], path = "/**" }]
[limits]
egress_bytes = "1000GiB"
"""


def start_mitmproxy():
    """Returns the curl command that uses it."""
    folder = harness.root / "mitmproxy"
    settings = [f"confdir={folder}", "stream_large_bodies=1", f"ssl_verify_upstream_trusted_ca={BUNDLE}"]
    subprocess.Popen(["mitmdump", "--quiet", "--listen-host=127.0.0.1", f"--listen-port={PROXY_PORT}",
                      *(f"--set={it}" for it in settings)])

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", PROXY_PORT)) == 0

    wait_for("mitmproxy", listens)
    return ["curl", "--noproxy", "", "-x", f"127.0.0.1:{PROXY_PORT}",
            "--cacert", folder / "mitmproxy-ca-cert.pem"]


def https(execute, curl, host):
    """Returns the MB/s of a download, and the small requests per second on one connection."""
    def timed(path):
        words = ["-fsS", "--http1.1", "-o", "/dev/null", "-w", "%{time_total}\n", f"https://{host}/{path}"]
        return sum(map(float, execute(*curl, *words).out.split()))

    return {"https": (MIB << 20) / 1e6 / timed(f"bytes?{MIB}"), "requests": REQUESTS / timed(f"?[1-{REQUESTS}]")}


def tcp(box):
    """Returns the MB/s of plain TCP in each direction."""
    client, size = (BENCHES / "src/egress/client.py").read_text(), 2 * MIB << 20
    seconds = json.loads(box.exec(PYTHON, "-c", client, "www.corp.example", TCP_PORT, size, 1).out)
    return {"down": size / 1e6 / seconds["d"], "up": size / 1e6 / seconds["u"]}


def row(label, goal, measured, is_met):
    met = "-" if goal == "for information" else "yes" if is_met else "**no**"
    print(f"| {label} | {goal} | {measured} | {met} |", flush=True)


def main():
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    median, p99 = map(float, run(harness.binaries / "towline-bench-policy").out.split())
    row("decision at 1,000 rules, p99", "< 50 µs", f"{p99:.1f} µs (p50 {median:.1f} µs)", p99 < 50)

    network().serve("tcp", PYTHON, BENCHES / "src/egress/serve.py", INSIDE, str(TCP_PORT))
    embedded().secret("TOKEN", "api.forge.example", flags=["--header=Authorization: Bearer {}"])
    shape = {"image": "local", "cpus": 2, "memory": "1g"}
    public = embedded().create(**shape)
    bound = embedded().create("--policy", embedded().policy(POLICY), "--secret=TOKEN", **shape)
    mitmproxy = start_mitmproxy()
    paths = {
        "`public`": lambda: tcp(public) | https(public.exec, ["curl"], "www.corp.example"),
        "spliced": lambda: tcp(bound) | https(bound.exec, ["curl"], "www.corp.example"),
        "terminated": lambda: https(bound.exec, ["curl"], "api.forge.example"),
        "mitmproxy": lambda: https(run, mitmproxy, "api.forge.example"),
    }
    runs = [{name: measure() for name, measure in paths.items()} for _ in range(RUNS)]
    for label, figure, ours, baseline, goal in [
        ("TCP download", "down", "spliced", "`public`", 0.9),
        ("TCP upload", "up", "spliced", "`public`", 0.9),
        ("HTTPS download", "https", "spliced", "`public`", 0.9),
        ("HTTPS download with a secret", "https", "terminated", "spliced", 0.5),
        ("HTTPS download with a secret", "https", "terminated", "mitmproxy", 1),
        ("small requests with a secret", "requests", "terminated", "mitmproxy", 1),
        ("small requests with a secret", "requests", "terminated", "spliced", None),
    ]:
        one, other = (statistics.median(it[path][figure] for it in runs) for path in [ours, baseline])
        unit = "a second" if figure == "requests" else "MB/s"
        row(f"{label}, {ours}", f"≥ {goal} × {baseline}" if goal else "for information",
            f"{one / other:.2f} × {baseline} ({one:.0f} against {other:.0f} {unit})",
            goal and one >= goal * other)
    print(f"\nMedians of {RUNS} runs; {run('mitmdump', '--version').out.splitlines()[0]}")


with harness.session(sys.argv[1]):
    main()
