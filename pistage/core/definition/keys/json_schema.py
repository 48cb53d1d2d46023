"""The JSON Schema (2020-12) of pipeline files for editors, built from each key's schema and the rules between keys.

The schema accepts every file for which `lint` reports nothing. It also accepts more, since it does not follow
references: only `lint` checks templates, cron expressions and the names of tasks and actions. Editors that support only
draft 7 can use it too. They ignore `dependentSchemas`, and so leave the rules that it expresses to `lint`.

A key whose value is null counts as absent. `{"properties": {KEY: NULL}}` therefore means "KEY is not set", and
`{"required": [KEY], "properties": {KEY: {"not": NULL}}}` means "KEY is set".

A file is one of three `$defs`: "pipeline" (pipeline JSON), "definition" (a file with tasks) or "alone" (a single step).

A "level" lists the keys of one kind of mapping, and `mapping(level)` is its schema. The levels are:

- `DEFINITION`, a file with tasks, and `LEAF`, a file that is a single step.
- `GROUP`, a task with `steps`, and `SHORT_GROUP`, a task that is written as a single step.
- `STEP`, an item of `steps`.
- `PIPELINE`, `JSON_TASK` and `JSON_STEP`, the file, task and step of pipeline JSON.

These imported functions build the parts, which `|` then merges into one schema:

- `mapping(level, "a", "b")` also requires the keys `a` and `b`.
- `one_present("a", "b")` requires at least one of the keys to be set. `none_of(keys, message)` forbids setting any.
- `absent_or(schema)` also accepts null, and `refer(name)` is a `$ref` to an entry of `$defs`.
"""

from __future__ import annotations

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
    is_pipeline = {"anyOf": [{"required": ["pipelineTasks"]}, {"required": ["pipeline"]}]}
    has_trigger = {"anyOf": [{"required": ["crontab"]}, {"required": ["after"]}]}
    named_if_triggered = {"if": has_trigger, "then": {"required": ["name"]}}
    tasks_key_tests = [{"required": [key]} for key in TASKS_KEYS]  # one for each key under which tasks can be listed
    usual_file: Schema = {"if": {"anyOf": tasks_key_tests}, "then": refer("definition"), "else": refer("alone")}
    usual_file["allOf"] = [one_present("name", "on")]  # a file in a repository gets a default name
    definition: Schema = mapping(DEFINITION) | {"oneOf": tasks_key_tests}
    without_run = none_of(("shell",), "applies only to 'run'")
    for key in TASKS_KEYS:
        definition["properties"][key] |= map_of(refer("steps-or-task"), least=1)
    return {
        "$schema": _DIALECT,
        "title": "Pistage",
        "description": "A pipeline, or an action that other pipelines call with `dep`.",
        "type": "object",
        "properties": {
            **{key: {"description": definition["properties"][key]["description"]} for key in TASKS_KEYS},
            "pipelineTasks": {"description": "Pipeline JSON: tasks with dependencies."},
        },
        "if": is_pipeline,
        "then": refer("pipeline"),
        "else": usual_file,
        "$defs": {
            "definition": definition,
            "steps-or-task": _task_schema(),
            "alone": mapping(LEAF) | _command_rules(),
            "step": mapping(STEP) | _command_rules() | {"if": {"properties": {"run": NULL}}, "then": without_run},
            "pipeline": mapping(PIPELINE) | {"allOf": [one_present("pipelineTasks", "pipeline"), named_if_triggered]},
            "task": mapping(JSON_TASK, "name", "steps")
            | only_with_matrix("maxParallel", "max_parallel", "failFast", "fail_fast"),
            "task-step": mapping(JSON_STEP, "image"),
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
    # "Not set" and "unset" mean the same. The two forms use different schema keywords, so they fit into one mapping.
    has_neither: Schema = {"not": _is_set("matrix"), **_are_unset("split")}
    return {"if": has_neither, "then": {"properties": {key: {"enum": [None, False]} for key in keys}}}


def _is_set(key: str) -> Schema:
    return {"required": [key], "properties": {key: {"not": NULL}}}


def _are_unset(*keys: str) -> Schema:
    return {"properties": dict.fromkeys(keys, NULL)}


def _task_schema() -> Schema:
    """Return the schema of a task: a list of steps, a mapping with `steps`, or a mapping that is a single step."""
    task_mapping = _task_mapping()
    has_steps = _is_set("steps")
    # `task_mapping` allows the keys of a task and of its only step. A task with `steps` must not set those of a step.
    no_step_keys = none_of(sorted(SHORT_GROUP.keys - GROUP.keys), "has no effect together with 'steps'")
    # `HOMES` says where each key belongs. If `only` is set, `lint` reports the key anywhere else, even if it is null.
    misplaced = [key for key in no_step_keys["properties"] if key in HOMES and HOMES[key].only]
    no_step_keys |= {"propertyNames": {"not": {"enum": misplaced}}}
    # A task may have `cache`, but only a step's `cache` may contain `save`.
    no_step_keys["properties"]["cache"] = {"propertyNames": {"not": {"enum": ["save"]}}}

    # A task with `call` may set only the keys in `WITH_CALL`.
    of_call = none_of(sorted((SHORT_GROUP.keys | GROUP.keys) - WITH_CALL), "has no effect together with 'call'")
    with_call = {"if": _are_unset("call"), "else": of_call}

    single_step_rules = _command_rules(optional_with=("wait", "call"))
    rules = {"allOf": [{"if": has_steps, "then": no_step_keys, "else": single_step_rules}]}
    return any_of(list_of(refer("step"), least=1), task_mapping) | rules | {"dependentSchemas": {"call": with_call}}


def _task_mapping() -> Schema:
    """Return the schema of a mapping that may have the keys of a task and those of a single step."""
    # Both levels declare `cache`. Use the step's declaration, because only that one allows `save`.
    task_keys = (key for key in GROUP.declared if key.name != "cache")
    # `steps` may be omitted, but must not be null. Naming it as required rules out null, and `del` makes it optional.
    task = mapping(level_of(GROUP.what, *SHORT_GROUP.declared, *task_keys), "steps")
    del task["required"]
    return task | only_with_matrix("max_parallel", "fail_fast")


def _command_rules(*, optional_with: tuple[str, ...] = ()) -> Schema:
    """Return the rules for a step's command, to be merged into the schema of the step.

    The step needs exactly one kind of command, such as `run` or `script`, and keys such as `language` require `script`.
    A plugin's `settings` count as a command, and so does the placeholder `todo`. The command is optional if one of the
    keys `optional_with` is set.
    """
    without_dep: Schema = {"not": {"required": ["dep"]}}
    # `one_present` returns {"if": all its keys are missing, "then": an error}. Narrow that condition, so that there is
    # no error if the step has `build`, `publish` or one of `optional_with`.
    requires_command = one_present("run", "dep", *_EXCLUDED_BY_RUN, "settings", "todo")
    requires_command["if"] = requires_command["if"] | _are_unset("build", "publish", *optional_with)
    # `build` and `publish` replace the command. Each maps to the keys that must not be set beside it.
    command_keys = ("dep", *_COMMANDS, "settings", *NOT_WITH_BUILD)
    forbidden_beside = {"build": (*command_keys, "publish"), "publish": command_keys}
    return {
        "dependentSchemas": {
            key: {"if": _are_unset(key), "else": none_of(forbidden, f"has no effect together with '{key}'")}
            for key, forbidden in forbidden_beside.items()
        },
        "allOf": [
            requires_command,
            {
                "if": _is_set("dep"),
                "then": none_of(("cache", "settings"), "has no effect together with 'dep'"),
            },
            {
                "if": {"required": ["run"], **without_dep},
                "then": none_of(_EXCLUDED_BY_RUN, "has no effect together with 'run'"),
            },
            {
                "if": {"required": ["script"], **without_dep},
                "then": none_of(_EXCLUDED_BY_SCRIPT, "has no effect together with 'script'"),
            },
            {
                "if": {"not": {"required": ["script"]}},
                "then": none_of(sorted(SCRIPT_ONLY_KEYS), "has no effect without 'script'"),
            },
        ],
    }
