"""The keys valid at each level (file, task, step) of both dialects, derived from the key table.

In the YAML dialect, the levels are `DEFINITION` (the file), `GROUP` (a task) and `STEP`. In pipeline JSON, they are
`PIPELINE`, `JSON_TASK` and `JSON_STEP`.

A "setting" is a key that configures tasks or steps, such as `timeout`. Its declaration has a reader function,
`KeySpec.read`. `ROOTS`, `TASKS` and `STEPS` are `KeyPlacement` flags that each cover one level in both dialects.

`level_of` builds a level from its name in messages and its keys. If two keys have the same name, the later one wins.
Its two flags affect how an unknown key is reported. `has_work` marks a level that contains commands, as all levels here
do. `is_pipeline` marks a level of pipeline JSON.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from pistage.core.definition.document.declaration import KeyPlacement, KeySpec, Level, level_of, spellings_of
from pistage.core.definition.document.findings import KeyHome
from pistage.core.definition.document.tasks_key import TASKS_KEYS
from pistage.core.definition.keys.table import JSON, KEYS, ROOTS, STEPS, TASKS, WHOLE_DEFINITION
from pistage.core.definition.repository.events import events_schema
from pistage.core.plans.plan import Plan
from pistage.value import replace


def _keys_at(place: KeyPlacement, but: Iterable[str] = ()) -> list[KeySpec]:
    """Return the declarations of the keys that are valid at `place`: in a file, a task or a step.

    The keys named in `but` are left out. `place` also identifies the file format, YAML or pipeline JSON, and the keys
    get that format's spelling.
    """
    keys = [key for key in KEYS if place in key.places and key.name not in but]
    if place not in JSON:  # only pipeline JSON has alternative spellings
        return [replace(key, spellings=()) if key.spellings else key for key in keys]
    return [
        replace(key, name=key.json_name, spellings=(key.name, *key.spellings)) if key.json_name else key for key in keys
    ]


def _settings_of(level: Level) -> tuple[KeySpec, ...]:
    return tuple(key for key in level.declared if key.read and not _is_of_plan(key))


def _is_of_plan(key: KeySpec) -> bool:
    """Return whether a key sets a field of `Plan`, rather than a field of a task or a step."""
    if key.sets is None:
        return False
    target_class, _field_name = key.sets
    return target_class is Plan


def _home_of(name: str) -> str:
    """Describe where the key `name` is valid, such as "a task or a step", for an error about a misplaced key.

    The description normally lists the levels at which the key has a reader. If it has a reader at no level, or at all
    of them, the result is the `home` text of the key's declaration, which is usually "".
    """
    level_names = {ROOTS: "a pipeline", TASKS: "a task", STEPS: "a step"}
    keys = [key for key in KEYS if key.name == name]  # the table may declare one name several times
    with_reader = [key for key in keys if key.read]
    levels = [level for level in level_names if any(level & key.places for key in with_reader)]
    if levels == [ROOTS]:
        return WHOLE_DEFINITION
    if not levels or len(levels) == len(level_names):
        return next((key.home for key in keys if key.home), "")
    *first, last = (level_names[level] for level in levels)
    return f"{', '.join(first)} or {last}" if first else last


DEFINITION: Final = level_of("a pipeline file", *_keys_at(KeyPlacement.DEFINITION), has_work=True)
GROUP: Final = level_of("a task", *_keys_at(KeyPlacement.TASK), has_work=True)
STEP: Final = level_of("a step", *_keys_at(KeyPlacement.STEP), has_work=True)
#: A pipeline file that consists of a single step. It has the keys of a step and of a file, and a few keys of a task.
#: For a name that a step and a file share, the file's declaration applies.
LEAF: Final = level_of(
    "a pipeline file",
    *_keys_at(KeyPlacement.STEP, but=("from", "may_fail")),
    *_keys_at(KeyPlacement.DEFINITION, but=TASKS_KEYS),
    *(key for key in GROUP.declared if key.name in {"artifacts", "reports", "approve", "deploys", "retires", "reuse"}),
    KeySpec(
        "on", "The events that trigger the pipeline, and the retries of its step.", events_schema(is_of_step_too=True)
    ),
    has_work=True,
)
#: A task that consists of a single step. It has the keys of a step and of a task. For a name that both have, the task's
#: declaration applies, except for `cache`.
SHORT_GROUP: Final = level_of(
    "a task",
    *_keys_at(KeyPlacement.STEP, but=("name", "async", "from")),
    *_keys_at(KeyPlacement.TASK, but=("steps", "cache")),
    has_work=True,
)
#: The keys of a task with `call`. The called tasks inherit no settings, so that they behave as they do alone.
WITH_CALL: Final = frozenset(
    {"call", "with", "needs", "when", "files", "paths", "checkout", "may_fail", "description", "todo"}
    | {"matrix", "max_parallel", "fail_fast"}
)
#: Keys that apply to a whole run, and so cannot take effect in a called pipeline. Triggers and the title are omitted,
#: because a call simply does not use them.
OF_WHOLE_RUNS: Final = ("concurrency", "notify", "priority", "queue", "run_timeout")
#: Keys that define what a step runs. `settings` and `build` count only if no key before them is present.
COMMANDS: Final = ("dep", "run", "script", "command", "entrypoint", "settings", "build", "publish")

PIPELINE: Final = level_of("a pipeline", *_keys_at(KeyPlacement.JSON_PIPELINE), has_work=True, is_pipeline=True)
JSON_TASK: Final = level_of("a task", *_keys_at(KeyPlacement.JSON_TASK), has_work=True, is_pipeline=True)
JSON_STEP: Final = level_of("a step", *_keys_at(KeyPlacement.JSON_STEP), has_work=True, is_pipeline=True)
PIPELINE_SPELLINGS: Final = spellings_of((*PIPELINE.declared, *JSON_TASK.declared, *JSON_STEP.declared))

_LEVELS: Final = {
    KeyPlacement.DEFINITION: DEFINITION,
    KeyPlacement.TASK: GROUP,
    KeyPlacement.STEP: STEP,
    KeyPlacement.JSON_PIPELINE: PIPELINE,
    KeyPlacement.JSON_TASK: JSON_TASK,
    KeyPlacement.JSON_STEP: JSON_STEP,
}
#: The settings of each level: the keys that have a reader and whose values tasks and steps inherit.
SETTINGS_AT: Final[Mapping[KeyPlacement, tuple[KeySpec, ...]]] = {
    place: _settings_of(level) for place, level in _LEVELS.items()
}
#: The names of the settings in the YAML dialect. Templates are rendered in their values.
SETTINGS: Final = frozenset(key.name for level in (DEFINITION, GROUP, STEP) for key in _settings_of(level))
#: The keys that set a field of the plan itself, by dialect: "pistages" is YAML, and "pipeline" is pipeline JSON.
OF_PLAN: Final[Mapping[str, tuple[KeySpec, ...]]] = {
    "pistages": tuple(filter(_is_of_plan, DEFINITION.declared)),
    "pipeline": tuple(filter(_is_of_plan, PIPELINE.declared)),
}
#: The levels at which each key is valid. The readers get this through `LintReport`, because importing the key table
#: would be circular.
#:
#: - `level` names the first of file, task and step that accepts the key.
#: - `only` describes all its levels, as in "a task or a step". If it is set, the key is misplaced anywhere else.
#: - `is_minor` makes a misplaced key a warning instead of an error.
HOMES: Final[Mapping[str, KeyHome]] = {
    key.name: KeyHome(
        level=next((level.what for level in (DEFINITION, GROUP, STEP) if key.name in level.keys), None),
        only=_home_of(key.name),
        is_minor=key.is_minor,
    )
    for key in KEYS
}
