"""With the portable calls, local edits reach a running command, from hints or by polling."""
import functools
import os
import subprocess
import unittest
from pathlib import Path

from clusters import Embedded
from harness import HERE, PYTHON, TIMEOUT, long_only, wait_for
from network import unique

POLLED = "the folder is polled"
# The command answers each edit with a file, so that the test makes the next one while it runs.
SCRIPT = """touch started
until grep -q edited file; do sleep 0.1; done; touch saw-edit
until test -e new/moved && ! test -e file; do sleep 0.1; done; cat new/moved"""


@functools.cache
def portable() -> Embedded:
    return Embedded("portable", env={"TOWLINE_SYSTEM_CALLS": "portable"})


class PortableCalls(unittest.TestCase):
    def edit_during_a_command(self, root: Path) -> str:
        """Edits and moves a file while a command waits for that. Returns what `tow` has reported."""
        client = portable()
        name = unique()
        root.mkdir()
        (root / "towline.toml").touch()
        (root / "file").write_text("old")
        self.addCleanup(client.tow, "rm", "--force", name, check=False)
        command = client.command("run", "--name", name, *client.flags(), "--", "sh", "-ec", SCRIPT)
        tow = self.enterContext(subprocess.Popen(command, env=client.env, cwd=root, text=True, stdin=subprocess.DEVNULL,
                                                 stdout=subprocess.PIPE, stderr=subprocess.PIPE))
        self.addCleanup(tow.kill)
        wait_for("the command", (root / "started").exists)
        (root / "file").write_text("edited")
        wait_for("the edit", (root / "saw-edit").exists)
        (root / "new").mkdir()
        (root / "file").rename(root / "new/moved")
        out, err = tow.communicate(timeout=TIMEOUT)
        self.assertEqual((tow.returncode, out), (0, "edited"), err)
        return err

    @long_only
    def test_hints_bring_edits_to_a_running_command(self) -> None:
        self.assertNotIn(POLLED, self.edit_during_a_command(portable().root / "work" / unique()))

    @unittest.skipUnless(os.access("/dev/fuse", os.W_OK), "FUSE is not available")
    def test_polling_brings_edits_to_a_running_command(self) -> None:
        command = [PYTHON, HERE.parent / "support/file_systems.py", "folding"]
        mount = self.enterContext(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        self.assertIn(POLLED, self.edit_during_a_command(Path(mount.stdout.readline().strip(), "project")))
