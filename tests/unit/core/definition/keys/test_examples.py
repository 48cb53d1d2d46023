"""Tests that the example and the default of each pipeline key, as the manual and editors show them, are true."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import yaml
from jsonschema import Draft202012Validator

from pistage.core.definition import Catalogue, build_plan, inputs_schema, lint_pipeline
from pistage.core.definition.document.declaration import KeyPlacement, KeySpec
from pistage.core.definition.document.schemas import annotations_of
from pistage.core.definition.keys.json_schema import definition_schema
from pistage.core.definition.keys.table import IGNORED, JSON, KEYS, PISTAGES
from pistage.core.definition.repository.remote_files import CalledCommit
from scripts.reference.definition_keys import SUBJECTS, anchor_of, keys_of_definitions, nested_keys, type_of, yaml_of
from tests.support.core.definition.commits import a_commit
from tests.support.core.definition.documents import library

VALIDATOR = Draft202012Validator(definition_schema())
REGISTERED = library({"Two": "name: Two\nimage: alpine\ntasks: {main: {run: a}, compile: {image: gcc, run: b}}\n"})
FILES = {"build.yaml": "name: Build\nimage: alpine\nrun: make\n"}
CALLED = CalledCommit(id="c" * 40, files={".pistage/lib/test.yaml": FILES["build.yaml"].encode()}, is_private=False)
ACTIONS = Catalogue(REGISTERED, tuple, commits=lambda *_: CALLED)
ABSENT = object()
SCRIPT = {"run": ABSENT, "script": "#!/usr/bin/env python3\nprint(1)\n"}
MATRIX = {"python": ["3.12", "3.13"], "db": ["postgres", "mysql"]}
#: The keys that a key needs next to it, by its path. `ABSENT` removes a key of the surrounding file.
BESIDE: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("language", "file", "args", "stdin", "requirements"), SCRIPT),
    **{
        name: {"run": ABSENT}
        for name in ("script", "command", "entrypoint", "build", "publish", "dep", "settings", "todo")
    },
    **{name: {"matrix": MATRIX} for name in ("max_parallel", "fail_fast")},
    **{name: {"crontab": "30 2 * * *"} for name in ("timezone", "runOnce")},
    "uses": {"tasks": ABSENT},
    **{f"wait.{name}": {"timeout": "4h"} for name in ("runs", "every")},
    "wait.timeout": {"runs": "Orders"},
    "wait.date": {"runs": "Orders", "timeout": "4h"},
    "title": {"with": {"version": "1"}},
    "split": {
        "reports": {"junit": "junit.xml"},
        "steps": [{"run": 'xargs pytest --junitxml=junit.xml <"$PISTAGE_SPLIT"'}],
    },
    "schedule": {"with": {"region": "us"}, "env": {"REGION": "{{ .region }}"}},
    "inputs": {"on": {"manual": True}, "tasks": {"test": {"run": 'echo "$PISTAGE_PARAM_TARGET"'}}},
    "call": {"run": ABSENT, "steps": ABSENT},
    "onSuccess": {"onFailure": True},
    "artifacts.resume": {"every": "10m"},
    "cache.fallback": {"files": "uv.lock"},
    "reports.strict": {"junit": "junit.xml"},
    "build.push": {"tags": "shop"},
    "inputs.items": {"type": "list"},
    "matrix.include": MATRIX,
    "matrix.exclude": MATRIX,
    "networks.aliases": {"name": "backend"},
    "notify.on": {"to": "ops"},
    "notify.body": {"to": "ops"},
    "on.reentry": {"retry": 1},
    "on.changed": {"push": True, "pull_request": True},
    "volumes.target": {"name": "data"},
    "volumes.read_only": {"name": "data"},
    "services.volumes.target": {"name": "data"},
    "services.volumes.read_only": {"name": "data"},
    **{f"on.{name}": {"push": True} for name in ("paths", "manual")},
    **{f"inputs.{name}": {"type": "integer"} for name in ("min", "max")},
    **{f"inputs.{name}": {"type": "list"} for name in ("min_items", "max_items")},
    **{f"schedule.catch_up.{name}": {"mode": "all"} for name in ("limit", "window")},
    **{f"networks.{name}": {"name": "shared"} for name in ("driver", "external")},
    **{f"volumes.{name}": {"name": "shared", "target": ABSENT} for name in ("driver", "external")},
}
#: Keys whose mappings have names of the user's choice, and keys whose mappings are items of a list.
BY_NAME = {"artifacts", "id_tokens", "inputs", "secrets", "services", "services.secrets"}
IN_A_LIST = {"networks", "volumes", "services.volumes"}
#: The planner reads these keys of a file only when another file calls it.
OF_CALLED_FILES = {"async", "effects"}


@dataclass(frozen=True)
class Case:
    """A key at one level of a file, or a key nested in it."""

    key: KeySpec
    place: KeyPlacement
    path: tuple[str, ...]
    annotations: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.place.name}-{'.'.join(self.path)}"

    def file_with(self, value: Any) -> dict[str, Any]:
        """Return a complete pipeline file in which the key has `value`."""
        for depth in range(len(self.path), 1, -1):
            parent = ".".join(self.path[: depth - 1])
            siblings = [one for one in nested_keys(self.key) if one.path[:-1] == self.path[: depth - 1]]
            required = {one.path[-1]: one.schema["examples"][0] for one in siblings if one.is_required}
            value = present(required | BESIDE.get(".".join(self.path[:depth]), {}) | {self.path[depth - 1]: value})
            is_listed = parent in IN_A_LIST or self.path == ("services", "name")
            value = [value] if is_listed else {"target": value} if parent in BY_NAME else value
        entries = BESIDE.get(self.key.name, {})
        return (json_file if self.place in JSON else yaml_file)(self.place, entries | {self.key.name: value})


def present(mapping: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in mapping.items() if value is not ABSENT}


def yaml_file(place: KeyPlacement, entries: dict[str, Any]) -> dict[str, Any]:
    at = {place: entries}.get
    step = present({"run": "make"} | at(KeyPlacement.STEP, {}))
    steps = [{"dep": "Two"}, step] if "from" in entries else [step]
    task = present(
        {"needs": "build", "steps": steps, "retry": 0 if "from" in entries else ABSENT} | at(KeyPlacement.TASK, {})
    )
    tasks = {"build": {"run": "make", "artifacts": {"site": "public/"}}, "test": task}
    root = {"name": "Example", "image": "alpine", "tasks": tasks}
    if "memory" in json.dumps(entries.get("retry"), default=str):
        root["resources"] = {"memory": "1Gi"}
    return present(root | at(KeyPlacement.DEFINITION, {}))


def json_file(place: KeyPlacement, entries: dict[str, Any]) -> dict[str, Any]:
    at = {place: entries}.get
    step = present({"image": "alpine"} | at(KeyPlacement.JSON_STEP, {}))
    task = present({"name": "test", "steps": [step]} | at(KeyPlacement.JSON_TASK, {}))
    root = {"name": "Example", "pipelineTasks": [{"name": "build", "steps": [{"image": "alpine"}]}, task]}
    return present(root | at(KeyPlacement.JSON_PIPELINE, {}))


def cases() -> Iterator[Case]:
    for key in (key for key in KEYS if key not in IGNORED):
        places = list(key.places & PISTAGES or key.places)
        yield from (Case(key, place, (key.name,), annotations_of(key)) for place in places)
        if key.places & PISTAGES and (key.name, places) != ("retry", [KeyPlacement.STEP]):  # a subset of a task's
            yield from (Case(key, places[0], one.path, one.schema) for one in nested_keys(key))


CASES = list(cases())


def outcome_of(case: Case, value: Any) -> object:
    """Return the plan, triggers and inputs of a file in which the key has `value`."""
    text = json.dumps(case.file_with(value))
    if case.place is KeyPlacement.DEFINITION and case.key.name in OF_CALLED_FILES:
        reuse = case.key.name == "effects"
        caller = json.dumps({"name": "Caller", "tasks": {"a": {"reuse": reuse, "steps": [{"dep": "Example"}]}}})
        actions = library(
            {"Example": json.dumps({"name": "Example", "image": "a", "run": "b"} | present({case.key.name: value}))}
        )
        errors = [one.code for one in lint_pipeline(caller, actions=actions, commit=a_commit(caller)).errors]
        return errors or build_plan(caller, actions=actions, commit=a_commit(caller)).plan.tasks
    commit = commit_for(case, text)
    checked = lint_pipeline(text, actions=ACTIONS, commit=commit)
    assert not checked.errors
    if case.key.name == "inputs":
        return inputs_schema(text)
    plan = build_plan(text, actions=ACTIONS, commit=commit).plan
    return (
        plan.tasks,
        plan.priority,
        plan.queue,
        plan.concurrency,
        plan.volumes,
        plan.networks,
        checked.schedules,
        checked.afters,
        checked.events,
    )


def commit_for(case: Case, text: str) -> Any:
    return None if case.place in JSON or case.key.name == "after" else a_commit(text, FILES)


@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_example_of_each_key_is_valid(case: Case) -> None:
    assert "examples" in case.annotations, "give the KeySpec an `example`"
    document = case.file_with(case.annotations["examples"][0])
    text = json.dumps(document)
    findings = [one.message for one in lint_pipeline(text, actions=ACTIONS, commit=commit_for(case, text)).findings]
    if case.key.name == "todo":  # reporting it is the purpose of this key
        assert ["Port the signing step." in message for message in findings] == [True]
    else:
        assert findings == [], "if the key needs other keys, add them to BESIDE"
        VALIDATOR.validate(document)


@pytest.mark.parametrize("case", [case for case in CASES if "default" in case.annotations], ids=str)
def test_omitting_a_key_has_the_effect_of_its_stated_default(case: Case) -> None:
    omitted = outcome_of(case, ABSENT)
    assert outcome_of(case, case.annotations["default"]) == omitted
    is_visible = outcome_of(case, case.annotations["examples"][0]) != omitted
    assert is_visible is (str(case) != "TASK-split.retry")  # that key is accepted only for compatibility


def test_the_manual_prints_each_example_as_equivalent_yaml() -> None:
    for case in CASES:
        example = case.annotations["examples"][0]
        assert yaml.safe_load(yaml_of("key", example) + "\n") == {"key": example}


def test_each_key_has_exactly_one_subject() -> None:
    listed = sorted(name for names in SUBJECTS.values() for name in names)
    declared = sorted({key.name for key in KEYS if key.places & PISTAGES})
    assert listed == declared, "correct SUBJECTS in scripts/reference/definition_keys.py"


def test_no_subject_takes_the_anchor_of_a_key() -> None:
    assert not set(map(anchor_of, SUBJECTS)) & {"".join(case.path) for case in CASES}


def test_each_key_has_its_own_anchor() -> None:
    headings = re.findall(r"(?m)^####? `(.+)`$", keys_of_definitions())
    assert set(headings) == {".".join(case.path) for case in CASES if case.place in PISTAGES}
    assert len({heading.replace(".", "") for heading in headings}) == len(headings)


def test_the_schema_has_the_defaults_and_examples() -> None:
    parts = definition_schema()["$defs"]
    assert parts["step"]["properties"]["workdir"]["default"] == "/workspace"
    assert parts["step"]["properties"]["user"]["description"].endswith("Default: the image's user.")
    assert parts["retry"]["properties"]["limit"]["examples"] == [3]
    assert [name for name, schema in parts["definition"]["properties"].items() if "examples" not in schema] == []


def test_types_are_described_in_the_words_of_the_manual() -> None:
    types = {key.name: type_of(key.schema) for key in KEYS if key.places & PISTAGES}
    assert types["timeout"] == "duration"
    assert types["needs"] == "string or list of strings"
    assert types["retry"] == "integer or mapping"
    assert types["pull"] == "`always`, `missing` or `never`"
