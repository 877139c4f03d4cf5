"""Generated histories of sandboxes, and the shortest ones that once broke a rule.

TOWLINE_SEED chooses other histories, and TOWLINE_HISTORIES their number. A failure prints its steps.
"""
import os
import unittest

import harness
from harness import long_only
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as choose
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from lifecycle_world import PLAIN_ACTIONS, World, permitted

ACTIONS = [*PLAIN_ACTIONS, "fork", "idle", "settings", "service"]
# The other actions of the lifecycle's table, with their rules.
RULES = {"use": "use", "checkpoint": "checkpoint", "restore": "restore", "move": "move", "move --to": "travel", "rm": "remove"}
BOXES_MAX = 4

NUMBER = choose.integers(0, 3)
FOLDER = choose.integers(0, 2)
FLAG = choose.booleans()
# Few contents, so that they repeat. `None` deletes the file.
CONTENT = choose.sampled_from(["one", "two", None])

has_box = precondition(lambda self: self.world.boxes)
has_checkpoint = precondition(lambda self: self.world.checkpoints)
has_room = precondition(lambda self: len(self.world.boxes) < BOXES_MAX)


class History(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.world = World()
        self.has_failed = False

    def box(self, number):
        return self.world.boxes[number % len(self.world.boxes)]

    def taken(self, number):
        return self.world.checkpoints[-1 - number % len(self.world.checkpoints)]

    def step(self, name, *arguments):
        self.has_failed = True
        harness.counts["steps"] += 1
        getattr(self.world, name)(*arguments)
        self.world.check()
        self.has_failed = False

    @initialize(private=FLAG, protected=FLAG, disk=FLAG)
    def begin(self, private, protected, disk):
        self.create(0, private, protected, disk)
        self.checkpoint(0, locked=False)

    @has_room
    @rule(folder=FOLDER, private=FLAG, protected=FLAG, disk=FLAG)
    def create(self, folder, private, protected, disk):
        self.step("create", self.world.folders[folder], private, protected, disk)

    @has_room
    @has_checkpoint
    @rule(checkpoint=NUMBER, folder=FOLDER)
    def create_from(self, checkpoint, folder):
        self.step("create_from", self.taken(checkpoint), self.world.folders[folder])

    @has_box
    @rule(box=NUMBER, directory=choose.sampled_from(["out", "/volume", "dist"]), file=choose.integers(0, 1), content=CONTENT, away=FLAG)
    def write(self, box, directory, file, content, away):
        if away:
            self.step("kill_daemon", self.box(box).folder)
        self.step("write", self.box(box), directory, file, content)

    @rule(folder=FOLDER, file=choose.integers(0, 1), content=CONTENT)
    def edit_locally(self, folder, file, content):
        self.step("edit_locally", self.world.folders[folder], file, content)

    @has_box
    @rule(box=NUMBER, name=choose.sampled_from(["install", "toggle_job", "log", "commit_inside"]))
    def work(self, box, name):
        self.step(name, self.box(box))

    @has_box
    @rule(box=NUMBER, action=choose.sampled_from(ACTIONS))
    def act(self, box, action):
        self.step("act", self.box(box), action)

    @has_box
    @rule(box=NUMBER, action=choose.sampled_from(["sleep", "stop"]))
    def rest(self, box, action):
        self.step("act", self.box(box), action)

    @has_box
    @rule(box=NUMBER)
    def use(self, box):
        self.step("use", self.box(box))

    @has_box
    @rule(box=NUMBER)
    def sync(self, box):
        self.step("sync", self.box(box))

    @has_box
    @rule(box=NUMBER, locked=FLAG)
    def checkpoint(self, box, locked):
        self.step("checkpoint", self.box(box), locked)

    @has_checkpoint
    @rule(checkpoint=NUMBER, folder=choose.sampled_from([None, None, None, 1]))
    def restore(self, checkpoint, folder):
        self.step("restore", self.taken(checkpoint), folder and self.world.folders[folder])

    @has_box
    @rule(box=NUMBER)
    def move(self, box):
        self.step("move", self.box(box))

    @has_box
    @rule(box=NUMBER)
    def travel(self, box):
        self.step("travel", self.box(box))

    @has_box
    @rule(box=NUMBER, prune=FLAG)
    def remove(self, box, prune):
        self.step("prune", self.box(box).folder) if prune else self.step("remove", self.box(box))

    @has_box
    @precondition(lambda self: harness.LONG)
    @rule(box=NUMBER, name=choose.sampled_from(["n1", "n2", "n1", "n2", None]))
    def disturb(self, box, name):
        self.step("drain", name) if name else self.step("lose_node", self.box(box))

    @invariant()
    def holds(self):
        self.world.check()

    def teardown(self):
        try:
            if not self.has_failed:
                self.world.finish()
        finally:
            self.world.close()


class Generated(unittest.TestCase):
    def test_every_action_of_the_lifecycle_is_generated(self):
        self.assertEqual({*ACTIONS, *RULES}, set(permitted()["running"]))
        self.assertTrue(all(hasattr(History, name) for name in RULES.values()))

    def test_histories_follow_the_rules(self):
        histories = int(os.environ.get("TOWLINE_HISTORIES", "8" if harness.LONG else "2"))
        # Shrinking repeats a history many times, which only a developer waits for.
        phases = [Phase.generate] + [Phase.shrink] * (os.environ.get("TOWLINE_SHRINK") == "1")
        limits = settings(max_examples=histories, stateful_step_count=25 if harness.LONG else 10, phases=phases,
                          deadline=None, database=None, suppress_health_check=list(HealthCheck), report_multiple_bugs=False)
        run_state_machine_as_test(seed(int(os.environ.get("TOWLINE_SEED", "1")))(History), settings=limits)


@long_only
class Known(unittest.TestCase):
    def setUp(self):
        self.world = World()
        self.addCleanup(self.world.close)
        self.folder, self.other_folder, _ = self.world.folders

    def tearDown(self):
        self.world.finish()

    def write_while_away(self, box, content, file=0):
        self.world.kill_daemon(box.folder)
        self.world.write(box, "out", file, content)

    def test_an_apply_changes_only_what_the_review_lists(self):
        box = self.world.create(self.folder, private=True)
        start = self.world.checkpoint(box)
        for file, content in [(0, "one"), (1, "two"), (1, None)]:
            self.world.write(box, "out", file, content)
            self.world.apply(box)
            self.world.check()
        self.world.restore(start)
        self.world.write(box, "out", 2, "one")
        self.world.apply(box)
        self.assertEqual(set(self.folder.contents()), {f"out/{box.name}-0", f"out/{box.name}-2"})

    def test_a_restore_syncs_a_sandbox_that_does_not_run(self):
        box = self.world.create(self.folder)
        start = self.world.checkpoint(box)
        self.world.toggle_job(box)
        for file, action in enumerate(["stop", "sleep", "pause"]):
            self.write_while_away(box, "one", file)
            self.world.kill_daemon(self.folder)
            self.world.act(box, action)
            self.world.restore(start)

    def test_a_restore_keeps_the_jobs_and_drops_a_lock(self):
        box = self.world.create(self.folder)
        for _ in range(2):
            before = self.world.checkpoint(box, locked=True)
            self.world.toggle_job(box)
            self.world.restore(before)
            self.world.use(box)
            self.world.edit_locally(self.folder, 0, "one")
            self.world.sync(box)

    def test_output_that_is_written_again_after_a_restore_stays(self):
        box = self.world.create(self.folder)
        start = self.world.checkpoint(box)
        for content in ["one", None]:
            self.world.write(box, "out", 0, content)
            self.world.sync(box)
        self.world.act(box, "stop")
        self.world.restore(start)
        self.write_while_away(box, "one")
        self.world.sync(box)

    def test_a_checkpoint_brings_another_folder_only_its_tools(self):
        box = self.world.create(self.folder)
        self.world.install(box)
        self.world.commit_inside(box)
        for directory in ["out", "/volume"]:
            self.world.write(box, directory, 0, "one")
        taken = self.world.checkpoint(box)
        copy = self.world.create_from(taken, self.other_folder)
        self.world.restore(taken, self.other_folder)
        self.write_while_away(copy, "two")
        self.world.act(copy, "stop")
        self.world.sync(copy)

    def test_a_copy_of_a_private_sandbox_is_private(self):
        box = self.world.create(self.folder, private=True)
        self.world.write(box, "out", 0, "one")
        copy = self.world.create_from(self.world.checkpoint(box), self.folder)
        self.world.check()
        self.world.apply(copy)
        self.assertEqual(self.folder.contents(), {f"out/{box.name}-0": "one"})

    def test_a_named_disk_keeps_its_owners_and_its_last_content(self):
        box = self.world.create(self.folder, disk=True)
        start = self.world.checkpoint(box)
        self.world.install(box)
        self.world.restore(start)

    def test_a_checkpoint_is_charged_for_what_its_disk_has_dropped(self):
        box = self.world.create(self.folder, disk=True)
        charges = lambda: [listed["charged_bytes"] for listed in self.folder.user.json("checkpoint", "ls") if listed["kind"] == "manual"]
        for _ in range(2):
            self.world.inside(box, "head -c 8000000 /dev/urandom >/data/noise")
            self.world.checkpoint(box)
        self.assertLess(charges()[1], 4_000_000)
        self.world.remove(box)
        self.folder.user.tow("disk", "rm", "data")
        self.assertGreater(sum(charges()), 16_000_000)
        self.folder.user.tow("disk", "create", "data", "--size=32m")

    def test_logs_and_deletions_follow_a_move(self):
        box = self.world.create(self.folder)
        self.world.log(box)
        self.world.move(box)
        self.world.use(box)
        self.world.write(box, "out", 0, "one")
        self.world.sync(box)
        self.write_while_away(box, None)
        self.world.act(box, "stop")
        self.world.travel(box)
        self.world.sync(box)

    def test_a_recovery_knows_a_job_that_was_just_started(self):
        self.world.lose_node(self.world.create(self.folder, protected=True))

    def test_a_wake_waits_for_the_services(self):
        box = self.world.create(self.folder)
        self.world.act(box, "service")
        self.world.act(box, "sleep")

    def test_a_full_quota_does_not_force_a_removal(self):
        box = self.world.create(self.folder)
        self.write_while_away(box, "one")
        self.world.act(box, "stop")
        self.world.fleet.operator.tow("quota", "set", self.world.project, "--memory=1m")
        self.assertIn("right now", self.world.tow(box, "rm", box.name, check=False).err)
        self.world.fleet.operator.tow("quota", "set", self.world.project, "--memory=1g")
