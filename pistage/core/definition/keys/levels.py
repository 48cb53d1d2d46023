"""The keys valid at each level (file, task, step) of both dialects, derived from the key table.

The "dialects" are the two formats of a pipeline file: the usual YAML, and "pipeline JSON". Their levels are:

    level   YAML         pipeline JSON   `KeyPlacement` flags for both
    file    DEFINITION   PIPELINE        ROOTS
    task    GROUP        JSON_TASK       TASKS
    step    STEP         JSON_STEP       STEPS

The flag `JSON` covers the levels of pipeline JSON. YAML also has two short forms, in which a file (`LEAF`) or a task
(`SHORT_GROUP`) is written as a single step.

A key's "reader" is the function that parses its value, `KeySpec.read`. A "setting" is a key that has a reader and
configures tasks or steps, which inherit it. `timeout` is one. A key that sets a field of the whole plan is not.

`level_of` builds a level from its name in messages and its keys. If two keys have the same name, the later one wins.
`has_work` marks a level that contains commands, as all levels here do. Other tools' keys get advice only
there. `is_pipeline` marks a level of pipeline JSON, so that hints use that dialect's names.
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

    The result depends on the levels at which the key has a reader:

    - Only in a file: "the whole pipeline" (`WHOLE_DEFINITION`).
    - Nowhere or everywhere: the readers imply no restriction, so the declaration's `home` text applies, usually "".
    - Otherwise: a list of those levels.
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
#: For a name that a step and a file share, the file's declaration applies. `TASKS_KEYS` are left out because they list
#: a file's tasks. `on` accepts both of its meanings: a file's Git events, and what a step does after a failure.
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
#: Keys that define what a step runs. The keys named "settings" and "build" count only if the step has none of the keys
#: that precede them in this tuple.
COMMANDS: Final = ("dep", "run", "script", "command", "entrypoint", "settings", "build", "publish")

PIPELINE: Final = level_of("a pipeline", *_keys_at(KeyPlacement.JSON_PIPELINE), has_work=True, is_pipeline=True)
JSON_TASK: Final = level_of("a task", *_keys_at(KeyPlacement.JSON_TASK), has_work=True, is_pipeline=True)
JSON_STEP: Final = level_of("a step", *_keys_at(KeyPlacement.JSON_STEP), has_work=True, is_pipeline=True)
#: For each key of pipeline JSON that has alternative spellings: its name, followed by those spellings.
PIPELINE_SPELLINGS: Final = spellings_of((*PIPELINE.declared, *JSON_TASK.declared, *JSON_STEP.declared))

_LEVELS: Final = {
    KeyPlacement.DEFINITION: DEFINITION,
    KeyPlacement.TASK: GROUP,
    KeyPlacement.STEP: STEP,
    KeyPlacement.JSON_PIPELINE: PIPELINE,
    KeyPlacement.JSON_TASK: JSON_TASK,
    KeyPlacement.JSON_STEP: JSON_STEP,
}
#: The settings of each level.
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
#: The levels at which each key is valid. Reader functions get this through `LintReport`. They cannot import it,
#: because the key table imports them.
#:
#: - `level` names the first of file, task and step that accepts the key.
#: - `only` describes all its levels, as in "a task or a step". If it is set, the key is misplaced anywhere else.
#: - `is_minor` lets a stored file keep running with the key in the wrong place.
HOMES: Final[Mapping[str, KeyHome]] = {
    key.name: KeyHome(
        level=next((level.what for level in (DEFINITION, GROUP, STEP) if key.name in level.keys), None),
        only=_home_of(key.name),
        is_minor=key.is_minor,
    )
    for key in KEYS
}
