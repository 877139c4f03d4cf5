"""The test suites of git and coreutils give the same results in a sandbox, and all that they leave is synced.

Each batch of scripts runs locally in `here`, and then in the sandbox in `there`. Both directories are in the synced
folder and are kept. Their names and contents have random parts, so the two sides are compared with each other.
"""
import re
import unittest
from collections.abc import Callable

import harness
from differential import Side, Twins
from differential_laptop import Laptop, installed, laptop
from harness import long_only

# argv: the scratch directory and the scripts. Prints a line for each test, without its title.
GIT = """
out=$PWD/$1; shift; cd /opt/git-suite/t
for script; do
  env -i PATH=/usr/bin:/bin HOME=/nonexistent GIT_TEST_INSTALLED=/usr/bin TEST_OUTPUT_DIRECTORY="$out" \\
    sh "./$script" --debug --no-chain-lint </dev/null 2>/dev/null |
    sed -nE "s/^ok ([0-9]+) # skip.*/$script \\1 skipped/p; s/^(ok|not ok) ([0-9]+) .*/$script \\2 \\1/p"
done
"""
# Many of these scripts test permissions, so they run as `nobody`.
COREUTILS = """
install -d -o nobody "$1"; cd "$1"; shift; suite=/opt/coreutils-suite
programs=$(dpkg --listfiles coreutils | sed -n 's,.*/s\\?bin/,,p' | xargs)
for script; do
  env -i PATH=/usr/bin:/bin:/usr/sbin LC_ALL=C KEEP=yes fail=0 built_programs="$programs ginstall" AWK=awk PERL=perl \\
    EGREP='grep -E' CONFIG_HEADER=/dev/null srcdir=$suite abs_srcdir=$suite top_srcdir=$suite abs_top_srcdir=$suite \\
    abs_top_builddir="$PWD" setpriv --reuid=nobody --regid=nogroup --clear-groups \\
    bash "$suite/tests/$script" </dev/null >/dev/null 2>&1 9>&1 && status=0 || status=$?
  case $status in 0) echo "$script 1 ok" ;; 77) echo "$script 1 skipped" ;; *) echo "$script 1 not ok" ;; esac
done
"""
# Scripts of coreutils that work on something else than their scratch directory, or that leave a sparse file of a
# terabyte, which takes too long to hash.
LEFT_OUT = re.compile(
    r"require_root_|other-fs-tmpdir|\bmount\b|preserve-root|/proc/|/dev/(?!null|zero|std)|truncate -s *1T")


def run_batch(machines: Laptop, suite: str, program: str, scripts: list[str]) -> None:
    with Twins(machines, {}, "git init -q") as twins:
        arguments = " ".join(scripts)
        expected = twins.sh(Side.LOCAL, f"set -- here {arguments}\n{program}").out
        found = twins.sh(Side.SANDBOX, f"set -- there {arguments}\n{program}").out
        assert re.search(r"\d ok$", expected, re.MULTILINE), f"no test passes without tow:\n{expected}"
        twins.compare_text("the tests' results", expected, found)
        results = [line for line in found.splitlines() if not line.endswith("skipped")]
        harness.counts[f"scripts of {suite}"] += len({line.split()[0] for line in results})
        harness.counts[f"tests of {suite}"] += len(results)
        harness.counts["outside tests that also fail without tow"] += expected.count("not ok")
        twins.compare_sides()
        twins.conclude(arguments)


def batches(suite: str, program: str, folder: str, *patterns: str) -> type[unittest.TestCase]:
    """Returns a class with a test for each of the patterns, which are lists of globs of scripts."""
    def case(globs: str) -> Callable[[unittest.TestCase], None]:
        def test(_: unittest.TestCase) -> None:
            root = installed(f"{suite}-suite") / folder
            paths = sorted(path for glob in globs.split() for path in root.glob(f"{glob}.sh"))
            scripts = [str(path.relative_to(root)) for path in paths
                       if suite == "git" or not LEFT_OUT.search(path.read_text(errors="replace"))]
            run_batch(laptop(f"{suite}-suite"), suite, program, scripts)

        return test

    tests = {"test_" + re.sub(r"\W+", "_", globs).strip("_"): case(globs) for globs in patterns}
    return long_only(type("Batches", (unittest.TestCase,), tests))


Coreutils = batches("coreutils", COREUTILS, "tests", "cp/*", "mv/*", "ln/* readlink/* mkdir/* rmdir/*",
                    "touch/* chmod/* install/*", "rm/*")
GitCheckouts = batches("git", GIT, "t", "t200*", "t201*", "t202*", "t210* t220*", "t240[1-6]*", "t1011* t1090*")
GitHistory = batches("git", GIT, "t", "t3200* t3203*", "t340[0-3]* t3407*", "t350[1-7]*", "t3903* t3905*",
                     "t7001* t3600* t3700*", "t710[1-7]*", "t7501* t7502*", "t7600* t7611*")
