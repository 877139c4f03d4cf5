"""Runs the tests of E2B's SDKs, from a checkout of e2b-dev/E2B, against a fleet without a route out.

    /usr/bin/python3 tests/scenarios/e2b_suite.py CHECKOUT python|javascript [PART_OF_A_PATH...]

They test the released SDK instead of the checkout's sources. TOWLINE_BIN_DIR names other binaries than
cargo's debug build.
"""
import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import e2b_api
import harness

SETUP = harness.HERE.parent / "setup"
# These files dial public addresses.
PUBLIC = re.compile("network|internet", re.IGNORECASE)
# Only a microVM can be forked, and has a boot id of its own.
NEEDS_VM = ["fork", "filesystem_only", "filesystem-only"]
# The tests' own limit is 30 seconds, which an emulated microVM can exceed.
TIMEOUT_S = {"process": 30, "vm": 180}
STUBS = "export default { resolve: { alias: [{ find: /^(\\.\\.\\/)+src(\\/.*)?$/, replacement: 'e2b' }] } }"


def python_files(tests: Path) -> list[Path]:
    folders = [*tests.glob("*sync/sandbox_*"), *tests.glob("*sync/api_*"), tests / "shared/git"]
    return [path for folder in folders for path in folder.rglob("test_*.py")]


def javascript_files(tests: Path) -> list[Path]:
    """Returns the files that use a live sandbox."""
    return [path for path in tests.glob("*/**/*.test.ts") if "sandboxTest" in path.read_text()]


def command(language: str, isolation: str, jobs: int) -> list[str | Path]:
    tools = e2b_api.SDKS / f"{language}-suite"
    timeout = TIMEOUT_S[isolation]

    if language == "python":
        needs_vm = " or ".join(NEEDS_VM)
        selection = needs_vm if isolation == "vm" else f"not ({needs_vm})"
        return [tools / "bin/pytest", "--quiet", "--tb=short", f"--timeout={timeout}", "--junitxml=report.xml",
                "-k", selection]

    needs_vm = "|".join(NEEDS_VM)
    selection = needs_vm if isolation == "vm" else f"^(?!.*({needs_vm}))"
    return [tools / "node_modules/.bin/vitest", "run", f"--testTimeout={timeout * 1000}", f"--maxWorkers={jobs}",
            "--reporter=dot", "--reporter=junit", "--outputFile=report.xml", "--testNamePattern", selection]


def outcomes(report: Path) -> list[tuple[str, str | None]]:
    """Returns each test's name, which need not be unique, with the first line of its failure."""
    results = []
    for case in ElementTree.parse(report).iter("testcase"):
        if case.find("skipped") is None:
            problems = [it.get("message") or "failed" for it in case if it.tag in ["failure", "error"]]
            name = f"{case.get('classname')} {case.get('name')}"
            results.append((name, problems[0].splitlines()[0] if problems else None))
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("language", choices=["python", "javascript"])
    parser.add_argument("paths", nargs="*", help="run only the files whose path has one of these texts")
    parser.add_argument("--isolation", choices=TIMEOUT_S, help="run only the tests that use this isolation")
    parser.add_argument("--jobs", type=int, default=1, help="the number of JavaScript files that run at once")
    args = parser.parse_intermixed_args()

    subprocess.run([SETUP / "e2b-sdks.sh", f"{args.language}-suite"], check=True, stdout=subprocess.DEVNULL)
    base = subprocess.check_output([SETUP / "e2b-images.sh", "base"], text=True).strip()
    package = args.checkout.resolve() / "packages" / {"python": "python-sdk", "javascript": "js-sdk"}[args.language]
    target = harness.HERE.parents[1] / os.environ.get("CARGO_TARGET_DIR", "target")

    results = []
    with harness.session(os.environ.get("TOWLINE_BIN_DIR") or target / "debug"):
        work = harness.root / "suite"
        shutil.copytree(package / "tests", work / "tests")
        if args.language == "python":
            shutil.copy(package / "pytest.ini", work)
            files = python_files(work / "tests")
        else:
            (work / "vitest.config.mjs").write_text(STUBS)
            (work / "package.json").write_text(json.dumps({"type": "module"}))
            (work / "node_modules").symlink_to(e2b_api.SDKS / "javascript-suite/node_modules")
            files = javascript_files(work / "tests")

        names = sorted(str(path.relative_to(work)) for path in files if not PUBLIC.search(path.name))
        names = [name for name in names if any(part in name for part in args.paths or [""])]
        if not names:
            parser.error("no file of tests matches")

        for number, isolation in enumerate([args.isolation] if args.isolation else TIMEOUT_S):
            ingress = f'isolation = "{isolation}"\npublic_previews = true\n'
            fleet = e2b_api.Fleet(isolation, 7520 + 100 * number, ingress, Path(base))
            subprocess.run([*command(args.language, isolation, args.jobs), *names], cwd=work, env=fleet.default, check=False)
            results += outcomes(work / "report.xml")
            (work / "report.xml").unlink()
            fleet.operator.remove_all()

    failures = [(name, problem) for name, problem in results if problem]
    for name, problem in failures:
        print(f"failed: {name}: {problem}")
    print(f"{len(results) - len(failures)} of {len(results)} tests passed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
