"""The commands of the guides for daily work run as written. guides.py has the rules."""
import test_guides
from harness import long_only

UP = "tow up --detach"
IN_PROJECT = f"{test_guides.PROJECT} && {UP}"


@long_only
class Files(test_guides.Guide):
    def test_work_in_worktrees(self):
        self.start().prepare(IN_PROJECT)
        self.follow()

    def test_get_results_back(self):
        self.start().prepare(IN_PROJECT)
        self.follow()

    def test_resolve_sync_conflicts(self):
        self.start().prepare(IN_PROJECT)
        self.follow()

    def test_share_a_data_set(self):
        self.start()
        self.import_image(test_guides.debian(), "debian:12")
        self.follow()


@long_only
class Commands(test_guides.Guide):
    def test_run_a_dev_server(self):
        self.start().prepare(UP)
        self.follow()

    def test_run_in_the_background(self):
        self.start().prepare(IN_PROJECT)
        self.follow()

    def test_run_a_sweep(self):
        self.start().prepare(test_guides.PROJECT)
        self.import_image(test_guides.debian(), "debian:12")
        self.follow()

    def test_compare_attempts(self):
        self.start().prepare(IN_PROJECT)
        self.follow()


@long_only
class Lifecycle(test_guides.Guide):
    def test_try_changes_in_forks(self):
        self.start().prepare(IN_PROJECT)
        self.follow()

    def test_go_back_to_a_checkpoint(self):
        self.start().prepare(test_guides.PROJECT)
        self.import_image(test_guides.debian(), "debian:12")
        self.follow()

    def test_resize_a_sandbox(self):
        self.start().prepare(IN_PROJECT)
        self.follow()

    def test_free_idle_sandboxes(self):
        self.start().prepare(UP)
        self.follow()
