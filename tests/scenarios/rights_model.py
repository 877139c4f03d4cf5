"""Who may read and change what in a shared cluster. It knows nothing of how the product decides that."""
import dataclasses

from network import unique


@dataclasses.dataclass(eq=False)
class Project:
    """A later project of the same name is another one."""
    name: str
    markers: list[str] = dataclasses.field(default_factory=list, repr=False)


@dataclasses.dataclass(eq=False)
class Person:
    """A later user of the same name is another person."""
    name: str
    project: Project
    is_revoked: bool = False


@dataclasses.dataclass(eq=False)
class Credential:
    """A login, or with `sandboxes` a scoped token that covers only those."""
    person: Person
    has_ended: bool = False
    sandboxes: list["Thing"] | None = None

    def __repr__(self) -> str:
        kind = "login" if self.sandboxes is None else "token"
        return f"the {'ended ' if self.has_ended else ''}{kind} of {self.person.name}"


@dataclasses.dataclass(eq=False)
class Thing:
    """A sandbox, a checkpoint, an image, a template or a named disk. Only the first two have an owner."""
    kind: str
    name: str
    project: Project
    owner: Person | None = None
    id: str = ""
    markers: list[str] = dataclasses.field(default_factory=list)
    is_removed: bool = False
    # The sandbox of a checkpoint.
    source: "Thing | None" = None

    def __repr__(self) -> str:
        return f"{'removed ' if self.is_removed else ''}{self.kind} {self.project.name}/{self.name}"

    def new_marker(self, author: Person) -> str:
        marker = f"marker-{author.name}-{unique()}"
        self.markers.append(marker)
        self.project.markers.append(marker)
        return marker


def may_use(credential: Credential, thing: Thing) -> bool:
    """Returns whether the holder of a credential may read or change a thing."""
    if credential.has_ended:
        return False
    if thing.owner is None:
        return not thing.is_removed and thing.project is credential.person.project
    if thing.owner is not credential.person:
        return False

    # The events of a removed sandbox remain, and so does its disk for a while.
    if thing.kind == "checkpoint" and thing.is_removed:
        return False
    return credential.sandboxes is None or (thing.source or thing) in credential.sandboxes


def must_work(credential: Credential, thing: Thing) -> bool:
    """Returns whether a login must be able to read a thing. This keeps the probes from passing by failing."""
    is_member = credential.sandboxes is None and credential.person.project is thing.project
    return is_member and not thing.is_removed and may_use(credential, thing)


def readable_markers(credential: Credential, things: list[Thing]) -> set[str]:
    """Returns the markers that may appear in an answer. A copy makes a marker part of several things."""
    return {marker for thing in things if may_use(credential, thing) for marker in thing.markers}
