"""Runs tests of this directory in new network and mount namespaces, which have no route out.

    run.py FOLDER_OF_THE_BINARIES [MODULE[.CLASS[.TEST]]]...

Without names it runs every test. TOWLINE_LONG=1 adds the slow ones.
"""
import sys
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
import harness


def main():
    with harness.session(sys.argv[1]):
        loader, here = unittest.defaultTestLoader, str(Path(__file__).parent)
        tests = loader.loadTestsFromNames(sys.argv[2:]) if sys.argv[2:] else loader.discover(here)
        result = unittest.TextTestRunner(verbosity=2).run(tests)
        for test, reason in result.skipped:
            print(f"SKIPPED: {test.id()}: {reason}")
        if not result.wasSuccessful():
            print(harness.log_tails(), file=sys.stderr)
        return 0 if result.wasSuccessful() and result.testsRun else 1


sys.exit(main())
