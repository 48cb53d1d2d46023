"""The JSON Schema (2020-12) of pipeline files for editors, built from each key's schema and the rules between keys.

The schema accepts every file for which `lint` reports nothing. It also accepts more, since it does not follow
references: only `lint` checks templates, cron expressions and the names of tasks and actions. Editors that support only
draft 7 can use it too. They ignore `dependentSchemas`, and so leave the rules that it expresses to `lint`.

A file has one of three forms: a file with tasks, a single step, or pipeline JSON. A "level", such as `STEP`, lists the
keys of one kind of mapping, and `mapping(level)` is its schema. Rules between keys are merged into that with `|`.

Pistage treats a null value as an absent key. So a key is "set" if its value is not null, and "written" if it appears
at all. `none_of(keys, message)` forbids setting any of the keys, and `one_present` requires setting at least one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Final

from pistage.core.definition.document.declaration import Schema, level_of
from pistage.core.definition.document.schemas import (
    NULL,
    absent_or,
    any_of,
    list_of,
    map_of,
    mapping,
    none_of,
    one_present,
    refer,
)
from pistage.core.definition.document.tasks_key import TASKS_KEYS
from pistage.core.definition.inputs.parsing import input_schema
from pistage.core.definition.keys.levels import (
    DEFINITION,
    GROUP,
    HOMES,
    JSON_STEP,
    JSON_TASK,
    LEAF,
    PIPELINE,
    SHORT_GROUP,
    STEP,
    WITH_CALL,
)
from pistage.core.definition.readers.agent_labels import agent_schema
from pistage.core.definition.readers.builds import NOT_WITH_BUILD
from pistage.core.definition.readers.concurrency import concurrency_schema
from pistage.core.definition.readers.resources import RESOURCES
from pistage.core.definition.readers.retries import retry_schema
from pistage.core.definition.readers.scripts import SCRIPT_ONLY_KEYS
from pistage.core.definition.readers.services import services_schema

_DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_EXCLUDED_BY_SCRIPT: Final = ("command", "entrypoint")
_EXCLUDED_BY_RUN: Final = ("script", *_EXCLUDED_BY_SCRIPT)
_COMMANDS: Final = ("run", *_EXCLUDED_BY_RUN)


@cache
def definition_schema() -> Schema:
    """Return the JSON Schema (2020-12) of pipeline files, in the usual format or as pipeline JSON."""
    file_with_tasks = _file_with_tasks()
    descriptions = {key: {"description": file_with_tasks["properties"][key]["description"]} for key in TASKS_KEYS}
    usual_format: Schema = {
        "if": _any_written(*TASKS_KEYS),
        "then": refer("definition"),
        "else": refer("alone"),
        "allOf": [one_present("name", "on")],  # a file in a repository gets a default name
    }
    return {
        "$schema": _DIALECT,
        "title": "Pistage",
        "description": "A pipeline, or an action that other pipelines call with `dep`.",
        "type": "object",
        "properties": {**descriptions, "pipelineTasks": {"description": "Pipeline JSON: tasks with dependencies."}},
        "if": _any_written("pipelineTasks", "pipeline"),
        "then": refer("pipeline"),
        "else": usual_format,
        "$defs": {
            # The usual format
            "definition": file_with_tasks,
            "steps-or-task": _task(),
            "alone": mapping(LEAF) | _command_rules(),  # a file that is a single step
            "step": _step(),
            # Pipeline JSON
            "pipeline": _json_file(),
            "task": _json_task(),
            "task-step": mapping(JSON_STEP, "image"),
            # Values that the schemas of keys refer to
            "input": absent_or(input_schema()),
            "retry": absent_or(retry_schema()),
            "resources": absent_or(mapping(RESOURCES)),
            "agent": absent_or(agent_schema()),
            "services": absent_or(services_schema()),
            "concurrency": absent_or(concurrency_schema()),
        },
    }


def only_with_matrix(*keys: str) -> Schema:
    """Return a schema that rejects `keys` in a task without `matrix` or `split`, where they have no effect."""
    has_neither: Schema = {"not": _is_set("matrix"), **_are_unset("split")}
    return {"if": has_neither, "then": {"properties": {key: {"enum": [None, False]} for key in keys}}}


def _file_with_tasks() -> Schema:
    """Return the schema of a file that lists its tasks under exactly one of `TASKS_KEYS`."""
    schema: Schema = mapping(DEFINITION) | {"oneOf": [_is_written(key) for key in TASKS_KEYS]}
    for key in TASKS_KEYS:
        schema["properties"][key] |= map_of(refer("steps-or-task"), least=1)
    return schema


def _task() -> Schema:
    """Return the schema of a task: a list of steps, a mapping with `steps`, or a mapping that is a single step."""
    list_or_mapping = any_of(list_of(refer("step"), least=1), _task_mapping())
    steps_or_command = {
        "if": _is_set("steps"),
        "then": _no_keys_of_a_step(),
        "else": _command_rules(optional_with=("wait", "call")),
    }
    not_with_call = sorted((SHORT_GROUP.keys | GROUP.keys) - WITH_CALL)
    return list_or_mapping | {"allOf": [steps_or_command]} | _exclusions({"call": not_with_call})


def _task_mapping() -> Schema:
    """Return the schema of a mapping with the keys of a task with `steps` (`GROUP`) or of one step (`SHORT_GROUP`)."""
    # Both levels declare `cache`. Use the step's declaration, because only that one allows `save`.
    task_keys = (key for key in GROUP.declared if key.name != "cache")
    # `steps` may be omitted, but must not be null. Naming it as required rules out null, and `del` makes it optional.
    schema = mapping(level_of(GROUP.what, *SHORT_GROUP.declared, *task_keys), "steps")
    del schema["required"]
    return schema | only_with_matrix("max_parallel", "fail_fast")


def _no_keys_of_a_step() -> Schema:
    """Return the rule that a task with `steps` must not set the keys of a single step."""
    step_keys = sorted(SHORT_GROUP.keys - GROUP.keys)
    schema = _no_effect_with("steps", step_keys)
    # A task may have `cache`, but only a step's `cache` may contain `save`.
    schema["properties"]["cache"] = _never_written(["save"])
    # `HOMES` says where each key belongs. If `only` is true, `lint` reports the key anywhere else, even if it is null.
    misplaced_keys = [key for key in step_keys if key in HOMES and HOMES[key].only]
    return schema | _never_written(misplaced_keys)


def _step() -> Schema:
    shell_needs_run: Schema = {"if": _are_unset("run"), "then": none_of(("shell",), "applies only to 'run'")}
    return mapping(STEP) | _command_rules() | shell_needs_run


def _command_rules(*, optional_with: tuple[str, ...] = ()) -> Schema:
    """Return the rules that a step has exactly one kind of command, and only the keys that suit that kind.

    The command is optional if one of the keys `optional_with` is set.
    """
    # A plugin's `settings` count as a command, and so does the placeholder `todo`.
    requires_command = one_present("run", "dep", *_EXCLUDED_BY_RUN, "settings", "todo")
    # That rule is {"if": none of the keys is set, "then": an error}. Narrow its condition.
    requires_command["if"] = requires_command["if"] | _are_unset("build", "publish", *optional_with)
    no_dep: Schema = {"not": _is_written("dep")}
    no_script_keys = none_of(sorted(SCRIPT_ONLY_KEYS), "has no effect without 'script'")
    rules = [
        requires_command,
        {"if": _is_set("dep"), "then": _no_effect_with("dep", ("cache", "settings"))},
        {"if": _is_written("run") | no_dep, "then": _no_effect_with("run", _EXCLUDED_BY_RUN)},
        {"if": _is_written("script") | no_dep, "then": _no_effect_with("script", _EXCLUDED_BY_SCRIPT)},
        {"if": {"not": _is_written("script")}, "then": no_script_keys},
    ]
    # `build` and `publish` replace the command.
    command_keys = ("dep", *_COMMANDS, "settings", *NOT_WITH_BUILD)
    return _exclusions({"build": (*command_keys, "publish"), "publish": command_keys}) | {"allOf": rules}


def _json_file() -> Schema:
    named_if_triggered = {"if": _any_written("crontab", "after"), "then": _is_written("name")}
    return mapping(PIPELINE) | {"allOf": [one_present("pipelineTasks", "pipeline"), named_if_triggered]}


def _json_task() -> Schema:
    matrix_rule = only_with_matrix("maxParallel", "max_parallel", "failFast", "fail_fast")
    return mapping(JSON_TASK, "name", "steps") | matrix_rule


# --- conditions and rules about keys ---


def _is_written(key: str) -> Schema:
    return {"required": [key]}


def _any_written(*keys: str) -> Schema:
    return {"anyOf": [_is_written(key) for key in keys]}


def _never_written(keys: list[str]) -> Schema:
    return {"propertyNames": {"not": {"enum": keys}}}


def _is_set(key: str) -> Schema:
    return {"required": [key], "properties": {key: {"not": NULL}}}


def _are_unset(*keys: str) -> Schema:
    return {"properties": dict.fromkeys(keys, NULL)}


def _no_effect_with(key: str, other_keys: Iterable[str]) -> Schema:
    """Forbid setting any of `other_keys`, with a message that names `key` as the reason."""
    return none_of(other_keys, f"has no effect together with '{key}'")


def _exclusions(excluded_by: Mapping[str, Iterable[str]]) -> Schema:
    """Return the rule that each key, if it is set, forbids setting the keys to which `excluded_by` maps it."""
    rules = {key: {"if": _are_unset(key), "else": _no_effect_with(key, others)} for key, others in excluded_by.items()}
    return {"dependentSchemas": rules}
