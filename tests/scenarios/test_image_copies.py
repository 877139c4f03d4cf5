"""Unnamed images: their second copies, and their share of a project's quota."""
import functools
import os

import images
from clusters import Fleet
from harness import long_only, wait_for
from network import unique
from test_run_sets import GATE, Fan


@functools.cache
def cluster():
    return Fleet("image-copies", port=8460)


@long_only
class UnnamedImages(Fan):
    def test_a_retry_survives_the_loss_of_the_node_with_the_source_and_all_attempts(self):
        fleet = cluster()
        fleet.add_node("doomed")
        fleet.operator.tow("node", "cordon", "n1")
        self.source({"a": ""}, client=fleet.user(unique()), isolation="process")
        self.fan("-n", 2, "--detach", "--cmd", GATE + "test -e /prepared")
        wait_for("the attempts", lambda: self.states() == ["running"] * 2, 120)
        fleet.operator.tow("node", "uncordon", "n1")

        fleet.power_off("doomed")
        wait_for("the silence", lambda: fleet.nodes()["doomed"]["state"] != "ready", 60)
        fleet.operator.tow("node", "lost", "doomed")
        wait_for("the end", self.open_gates, 300)
        attempts = [(attempt["state"], attempt["node"], attempt["retries"]) for attempt in self.listed()["attempts"]]
        self.assertEqual(attempts, [("passed", "n1", 1)] * 2)

    def test_uploads_are_refused_beyond_the_quota_unless_they_replace_an_image(self):
        project = unique()
        user = cluster().user(project)
        cluster().operator.tow("quota", "set", "--project", project, "--disk", "10m")

        def upload(name, mib, **options):
            layout = images.build(unique(), files={"/bulk": os.urandom(mib << 20)})
            return user.tow("image", "import", layout, name, **options)

        self.assertIn("has a quota of 10 MiB of disk", upload("app:1", 11, check=False).err)
        upload("app:1", 5)
        before = user.json("quota", "ls")
        upload("app:1", 5)
        self.assertIn("has a quota of 10 MiB of disk", upload("app:2", 5, check=False).err)
        self.assertEqual(user.json("quota", "ls"), before)
