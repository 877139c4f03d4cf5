"""`make bench-containers`: prints a table of the time to a first container on a restarted sandbox.

    start.py FOLDER_OF_THE_BINARIES [RUNS]

The baseline is a sandbox of the same image without `--docker`, in which a script starts dockerd and
then the container. Its mounts and kernel modules are not timed, and its data is in memory, both of
which favour it. The two take turns in each run.
"""
import statistics
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import embedded
from container_images import archive, imported

RUNS = int(sys.argv[2]) if sys.argv[2:] else 5
CONTAINER = ["docker", "run", "--rm", "busybox", "true"]
# Prints the uptime before and after dockerd's start, and before and after the container. The first
# dockerd only loads the image, and the page cache is dropped after it.
BY_HAND = f"""
mount -t cgroup2 none /sys/fs/cgroup; mount -o remount,bind,rw /sys
mkdir -p /var/lib/docker; mount -t tmpfs data /var/lib/docker; mount -t tmpfs run /run
busybox modprobe -a veth br_netfilter nft_compat nft_chain_nat xt_nat xt_MASQUERADE xt_addrtype \\
  xt_conntrack xt_tcpudp nf_conntrack_netlink xfrm_user
mkfifo /run/output
start() {{ dockerd >/run/output 2>&1 & daemon=$!; exec 3</run/output; grep -q 'API listen' <&3; }}
now() {{ read -r seconds _ </proc/uptime; echo $seconds; }}
start; docker load -q >/dev/null; kill $daemon; wait $daemon
sync; echo 3 >/proc/sys/vm/drop_caches
now; start; now; {" ".join(CONTAINER)}; now
"""


def run_in(name: str, flags: list[str], *command: str, stdin: bytes = b"") -> str:
    shape = ["--image", imported("docker"), "--cpus=2", "--memory=1g", "--disk=2g"]
    return embedded().tow("run", "--no-sync", "--name", name, *shape, *flags, "--", *command, input=stdin).out


def timed(name: str, flags: list[str], *command: str) -> float:
    """Returns the seconds of a `tow run` in a stopped sandbox, and stops it again."""
    began = time.monotonic()
    run_in(name, flags, *command)
    seconds = time.monotonic() - began
    embedded().tow("stop", name)
    return seconds


def measure(image: bytes) -> dict[str, float]:
    began, started, ended = map(float, run_in("plain", [], "sh", "-ec", BY_HAND, stdin=image).split())
    embedded().tow("stop", "plain")
    return {"dockerd": started - began, "container": ended - started, "plain": timed("plain", [], "true"),
            "ready": timed("docker", ["--docker"], "true"), "whole": timed("docker", ["--docker"], *CONTAINER)}


def main() -> None:
    image = archive("busybox").read_bytes()
    run_in("docker", ["--docker"], "docker", "load", stdin=image)
    embedded().tow("stop", "docker")
    runs = [measure(image) for _ in range(RUNS)]
    median = {name: statistics.median(it[name] for it in runs) for name in runs[0]}
    daemon = 1.2 * median["dockerd"] + median["plain"]
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    for label, figure, goal, limit in [
        ("first container", "whole", "1.2 × dockerd + a plain start", daemon),
        ("first container", "whole", "the same + the container by hand", daemon + median["container"]),
        ("dockerd answers", "ready", "1.2 × dockerd + a plain start", daemon),
    ]:
        met = "yes" if median[figure] <= limit else "**no**"
        print(f"| {label} | ≤ {goal} ({limit:.1f} s) | {median[figure]:.1f} s | {met} |")
    print(f"\nMedians of {RUNS} runs: dockerd by hand {median['dockerd']:.1f} s, its first container "
          f"{median['container']:.1f} s, a plain start {median['plain']:.1f} s")


harness.LONG = True
with harness.session(sys.argv[1]):
    main()
