"""Generated histories of a shared cluster, in which nobody may read a marker that the model forbids.

TOWLINE_SEED chooses the first history, and TOWLINE_HISTORIES their number. A failure prints its steps.
"""
import os
import random
import unittest

import harness
from harness import long_only
from rights_world import World

WEIGHTS = {
    "create": 3, "create_with_key": 2, "write": 1, "checkpoint": 2, "save": 2, "build": 2, "write_disk": 1, "remove": 4,
    "hand_over": 5, "create_token": 2, "revoke_token": 1, "revoke": 2, "admit": 3, "move": 3, "reuse_name": 2,
    "reuse_project_name": 1, "back_up": 2, "restore": 3,
}
# Both projects use the same few names.
NAMES = ["web", "api"]
THINGS_MAX = 6


def choices(world: World, step: str) -> list[tuple]:
    """Returns all arguments with which a step is possible now."""
    things = world.live("sandbox", "checkpoint", "image", "template", "disk")
    sandboxes, people = world.usable_sandboxes(), world.active()
    match step:
        case "create" | "create_with_key" | "checkpoint" | "save" | "build" | "write_disk" if len(things) >= THINGS_MAX:
            return []
        case "create":
            return [(person, has_folder) for person in people for has_folder in (False, True)]
        case "create_with_key" | "revoke_token":
            return [(token,) for token in world.tokens()]
        case "write" | "checkpoint":
            return [(sandbox,) for sandbox in sandboxes]
        case "save":
            return [(sandbox, name) for sandbox in sandboxes for name in NAMES]
        case "build" | "write_disk":
            return [(person, name) for person in people for name in NAMES]
        case "remove":
            return [(thing,) for thing in things]
        case "hand_over":
            return [(it, heir) for it in world.live("sandbox") for heir in people if heir.project is it.project and heir is not it.owner]
        case "create_token":
            return [] if world.tokens() else [(person,) for person in people]
        case "revoke" | "move":
            return [(person,) for person in people]
        case "admit":
            return [(person,) for person in world.people if person.is_revoked]
        case "reuse_name":
            return [(person, project) for person in world.people for project in world.projects]
        case "reuse_project_name":
            return [(project, is_node_away) for project in world.projects for is_node_away in (False, True)]
        case "restore":
            return [(backup,) for backup in world.backups]
    return [()]


def play(seed: int, length: int, script: tuple[str, ...] = ()) -> None:
    """Plays the steps of the `script` and then random ones, all with random arguments."""
    chance = random.Random(seed)
    world = World()
    steps = [f"TOWLINE_SEED={seed}"]
    try:
        world.create(world.people[0])
        pending = list(script)
        while len(steps) <= length:
            step = pending.pop(0) if pending else chance.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
            if possible := choices(world, step):
                arguments = chance.choice(possible)
                steps.append(f"{step}{arguments}")
                harness.counts["steps"] += 1
                getattr(world, step)(*arguments)
                world.check()

        steps.append("finish()")
        world.finish()
    except AssertionError as error:
        raise AssertionError("\n".join([*steps, str(error)])) from error


class Generated(unittest.TestCase):
    seed = int(os.environ.get("TOWLINE_SEED", "1"))

    def test_a_restored_backup_undoes_no_handover_revocation_or_removal(self) -> None:
        script = ("create_token", "build", "back_up", "hand_over", "revoke", "remove", "restore", "admit", "hand_over", "remove")
        play(self.seed, len(script), script)

    @long_only
    def test_what_an_earlier_recovery_has_adopted_goes_to_no_later_user_of_its_owners_name(self) -> None:
        world = World()
        owner = world.people[0]
        world.back_up()
        world.create(owner)
        world.restore(world.backups[-1])

        world.back_up()
        world.reuse_project_name(owner.project, False)
        world.restore(world.backups[-1])
        world.finish()

    @long_only
    def test_restoring_too_old_a_backup_first_undoes_no_removal(self) -> None:
        world = World()
        owner = world.people[0]
        heir = next(person for person in world.people[1:] if person.project is owner.project)
        world.back_up()
        world.create(owner)
        world.build(owner, "web")
        world.checkpoint(world.live("sandbox")[0])
        world.back_up()

        [sandbox] = world.live("sandbox")
        world.hand_over(sandbox, heir)
        for thing in world.live("sandbox", "template"):
            world.remove(thing)
        world.wait_for_removals(owner.project)
        # As after each generated step. Meanwhile the nodes get the rights, which nothing acknowledges.
        world.check()

        for backup in world.backups[-2:]:
            world.restore(backup)
        world.finish()

    @long_only
    def test_histories_follow_the_model(self) -> None:
        for seed in range(self.seed, self.seed + int(os.environ.get("TOWLINE_HISTORIES", "2"))):
            play(seed, 25)
            harness.counts["histories"] += 1
