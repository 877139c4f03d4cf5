"""`make bench-attest`: prints the time that signing and provenance add to `tow save`.

    sign.py FOLDER_OF_THE_BINARIES [RUNS]

Saves with and without `--attest` take turns, on a sandbox that has run 50 commands. The node has no
Syft, so no SBOM is made. The peer is `cosign attest` of the same provenance, to a registry on loopback.
"""
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
import supply_chain
from clusters import embedded
from registries import PLAIN, registry

RUNS = int(sys.argv[2]) if sys.argv[2:] else 30
GOAL_MS = 100


def milliseconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1000


def main() -> None:
    user, reference = embedded(), f"{PLAIN}/app:1"
    (user.root / "cache/tools").unlink(missing_ok=True)
    sandbox = user.create()
    for number in range(50):
        sandbox.exec("touch", f"/{number}")

    def save(*flags: str) -> object:
        return user.tow("save", sandbox.name, reference, *flags)

    def cosign(*words: str) -> object:
        env = user.env | {"COSIGN_PASSWORD": ""}
        return harness.run(supply_chain.tool("cosign"), *words, env=env, cwd=user.root)

    def peer() -> object:
        return cosign("attest", "--yes", "--key=cosign.key", "--use-signing-config=false", "--tlog-upload=false",
                      "--type=slsaprovenance1", "--predicate=provenance.json", reference)

    registry()
    save("--attest", "--push")
    (user.root / "provenance.json").write_text(user.tow("image", "provenance", reference).out)
    cosign("generate-key-pair")
    runs = [(milliseconds(lambda: save("--attest")), milliseconds(save), milliseconds(peer)) for _ in range(RUNS)]
    attested, plain, other = (statistics.median(times) for times in zip(*runs, strict=True))
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    print(f"| Signing and provenance | ≤ {GOAL_MS} ms | {attested - plain:+.0f} ms ({attested:.0f} against "
          f"{plain:.0f} ms); `cosign attest` {other:.0f} ms | {'yes' if attested - plain <= GOAL_MS else '**no**'} |")


with harness.session(sys.argv[1]):
    main()
