"""Types that declare the keys of a pipeline file and the levels (kinds of mapping) at which each key is valid."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Flag, auto
from typing import Any, Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.plan import Plan, Step, Task
from pistage.core.values.nodes import MapNode, Node
from pistage.value import Frozen

#: Prefixes of keys that Pistage ignores: the author's `x-` extensions, and `$schema` for editors.
NOTE: Final = r"x-|\$schema$"

Schema = dict[str, Any]
#: Validates the value of a key; the third argument is the key's name. After an error, returns None or a default.
Reader = Callable[[DocumentReport, Node, str], Any]
#: A plan class and the name of one of its fields.
PlanField = tuple[type[Plan | Task | Step], str]


class KeyPlacement(Flag):
    """The levels (file, task or step) at which a key is allowed. The YAML syntax and pipeline JSON have separate
    flags.
    """

    INSIDE_A_KEY = 0  # at no level, but nested in another key, such as `limit` in `retry`
    DEFINITION = auto()  # the top level of a pipeline file
    TASK = auto()
    STEP = auto()
    JSON_PIPELINE = auto()
    JSON_TASK = auto()
    JSON_STEP = auto()


class KeySpec(Frozen, kw_only=False):
    """The declaration of a pipeline key: its schema, its documentation, where it is valid and how it is read.

    A nested key, such as `limit` in `retry`, has only a name, help, a schema, spellings, a default and an example.
    """

    name: str
    help: str  # shown in editors and the manual
    schema: Schema
    places: KeyPlacement = KeyPlacement.INSIDE_A_KEY
    read: Reader | None = None  # None if the planner reads the key, because it depends on other keys or parameters
    # Field that receives the value; if None and `read` is set, it goes to `SharedSettings`.
    sets: PlanField | None = None
    more: str = ""  # Markdown that follows the help in the manual
    json_name: str = ""  # the key's name in pipeline JSON, which also accepts `name`
    spellings: tuple[str, ...] = ()  # alternative spellings of the key; keys of the `run`/`uses` syntax have none
    # Where the key belongs, such as "a task", for the error about a misplaced key. A key with `read` normally needs no
    # such text, because the error then lists its `places`.
    home: str = ""
    is_minor: bool = False  # a stored file keeps running if it has the key in the wrong place
    # For a key with `sets`: whether it can change what a step's commands do, as `env` can. A caller that sets such a
    # key could read an action's bound secrets, so these are then withheld. See `planner.isolation`.
    reaches_in: bool = True
    # The next three fields are documentation. The readers apply the defaults, and a test compares the two.
    default: Any = None  # the JSON value that has the same effect as omitting the key
    default_text: str = ""  # Markdown that describes a default which is not a fixed value
    example: Any = None  # a JSON value
    has_effect: bool = True  # False for a key that is only tolerated, which no hint suggests


class Level(Frozen):
    """A kind of mapping in a pipeline file, such as a task or a step, with the keys that the mapping accepts.

    `what` names the kind in messages. `has_work` is true for the kinds that contain commands: files, tasks and steps.
    Unknown keys matter more in those, since they may be another CI tool's way to control when and where the commands
    run.
    """

    what: str
    keys: frozenset[str]
    declared: tuple[KeySpec, ...] = ()
    has_work: bool = False
    is_pipeline: bool = False  # whether the level belongs to pipeline JSON


def level_of(what: str, *declared: KeySpec, has_work: bool = False, is_pipeline: bool = False) -> Level:
    """Describe one kind of mapping in a pipeline file, such as a step, by the keys that are valid in it.

    If two declared keys have the same name, the later one wins.
    """
    named = {key.name: key for key in declared}
    return Level(
        what=what, keys=frozenset(named), declared=tuple(named.values()), has_work=has_work, is_pipeline=is_pipeline
    )


def spellings_of(keys: Iterable[KeySpec]) -> tuple[tuple[str, ...], ...]:
    """Return a tuple of the name and aliases for each key that has aliases."""
    return tuple(dict.fromkeys((key.name, *key.spellings) for key in keys if key.spellings))


def read_keys(report: DocumentReport, node: MapNode, keys: Iterable[KeySpec]) -> Iterator[tuple[KeySpec, Any]]:
    """Read the given `keys` from a mapping, each with the parsing function in its declaration, and yield (declaration,
    value).

    Keys that are absent, are invalid or have no parsing function are skipped.
    """
    for key in keys:
        if key.name not in node.entries or key.read is None:
            continue
        item = node.get(key.name)  # None if the value is null
        value = None if item is None else key.read(report, item, key.name)
        if value is not None:
            yield key, value
