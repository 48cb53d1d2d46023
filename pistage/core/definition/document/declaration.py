"""The declaration of a key, and the levels of a document: kinds of mappings, each with the keys that it takes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Flag, auto
from typing import Any, Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.plan import Plan, Step, Task
from pistage.core.values.nodes import MapNode, Node
from pistage.value import Frozen

#: How keys begin that say nothing to the program: notes of an author, and where an editor finds the schema.
NOTE: Final = r"x-|\$schema$"

Schema = dict[str, Any]
#: Checks the value of a key, whose name is the third argument. After an error it returns None or a default.
Reader = Callable[[DocumentReport, Node, str], Any]
#: A class of the plan, and the name of one of its fields.
PlanField = tuple[type[Plan | Task | Step], str]


class Where(Flag):
    """Where a key can stand: in the dialect with `run` and `uses`, or in pipeline JSON."""

    INSIDE_A_KEY = 0
    DEFINITION = auto()
    TASK = auto()
    STEP = auto()
    JSON_PIPELINE = auto()
    JSON_TASK = auto()
    JSON_STEP = auto()


class KeySpec(Frozen, kw_only=False):
    """One key. A key inside another, such as `limit` of `retry`, has a name, help, a schema and spellings only."""

    name: str
    help: str  # for editors and the manual
    schema: Schema
    places: Where = Where.INSIDE_A_KEY
    read: Reader | None = None  # None: the planner reads it, since it needs other keys or parameters for that
    sets: PlanField | None = None  # gets the value; None with `read`: `SharedSettings` has a field for it
    more: str = ""  # Markdown that follows the help in the manual
    json_name: str = ""  # its name in pipeline JSON, where `name` is accepted, too
    spellings: tuple[str, ...] = ()  # other names; the dialect with `run` and `uses` has none for its own keys
    home: str = ""  # where it belongs, for the finding about it in another place; with `read` the places say so
    is_minor: bool = False  # in another place it is a warning, not an error: a run without it does no harm
    reaches_in: bool = True  # with `sets`: a caller could get at an action's secrets by it; see `isolation`


class Level(Frozen):
    """A kind of mapping in a document: its name for messages, and the names and declarations of its keys.

    `has_work` is true for definitions, tasks and steps, where other tools have keys for when and where work runs.
    """

    what: str
    keys: frozenset[str]
    declared: tuple[KeySpec, ...] = ()
    has_work: bool = False
    is_pipeline: bool = False  # of the JSON dialect


def level_of(what: str, *declared: KeySpec, has_work: bool = False, is_pipeline: bool = False) -> Level:
    """The level with these keys. Of two with one name the later counts."""
    named = {key.name: key for key in declared}
    return Level(
        what=what, keys=frozenset(named), declared=tuple(named.values()), has_work=has_work, is_pipeline=is_pipeline
    )


def spellings_of(keys: Iterable[KeySpec]) -> tuple[tuple[str, ...], ...]:
    """A row for each key that has other spellings, with its name first."""
    return tuple(dict.fromkeys((key.name, *key.spellings) for key in keys if key.spellings))


def read_keys(report: DocumentReport, node: MapNode, keys: Iterable[KeySpec]) -> Iterator[tuple[KeySpec, Any]]:
    """Those of the keys that have a reader and a sound value in the mapping, each with that value."""
    for key in keys:
        if key.name in node.entries and key.read is not None and (item := node.get(key.name)) is not None:
            value = key.read(report, item, key.name)
            if value is not None:
                yield key, value
