"""Tests that the JSON Schema for pipeline files agrees with `lint`, as far as a schema can.

The inputs are all pipeline files that are shipped or appear in a test, and random edits of them.
"""

import ast
import json
import random
import re
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from pistage.core.definition import Lint, lint_pipeline
from pistage.core.definition.document.findings import LintReport
from pistage.core.definition.keys.json_schema import definition_schema
from pistage.core.definition.source.loading import read_document
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_true
from pistage.core.values.scalars import ScalarKind, number_of
from pistage.predefined import predefined_actions
from tests.support import nightly
from tests.support.core.definition.documents import library, seed_actions, sound
from tests.support.core.definition.wrong import WRONG
from tests.support.manual import TEXT
from tests.support.paths import TESTS

SCHEMA = definition_schema()
VALIDATOR = Draft202012Validator(SCHEMA)
ACTIONS = library(predefined_actions() | seed_actions())
#: Codes of structural errors, which a schema can detect. Other codes concern the meaning of values.
OF_SHAPE = {
    "empty",
    "misplaced-key",
    "no-cron",
    "no-effect",
    "no-image",
    "no-name",
    "no-options",
    "no-receiver",
    "no-run",
    "no-script",
    "no-steps",
    "not-yet",
    "reserved-variable",
    "run-and-command",
    "script-and-command",
    "unknown-key",
    "wrong-kind",
}
#: Errors that a schema cannot detect. It cannot compute sizes and durations, or know whether a word in `when` names a
#: parameter, and an editor reads `.nan` as a number.
BEYOND = (
    "must be a duration up to 7d",
    "must be a size of at least 6m",
    "always or a condition, not the string",
    "not the number .nan",
)


def plain(node: Node | None) -> Any:
    """Convert a document to the plain values that an editor would validate."""
    match node:
        case MapNode():
            return {key: plain(item) for key, item in node.entries.items()}
        case ListNode():
            return [plain(item) for item in node.items]
        case ScalarNode(kind=ScalarKind.BOOLEAN):
            return is_true(node)
        case ScalarNode(kind=ScalarKind.INTEGER | ScalarKind.FLOAT):
            return number_of(node.text)
        case ScalarNode(kind=ScalarKind.TEXT):
            return node.text
        case _:
            return None


@cache
def written() -> dict[str, str]:
    """Return all pipeline files that are shipped or appear as a string in a test, each with its origin."""
    found = {text: name for name, text in {**sound(), **predefined_actions()}.items()}
    found |= dict.fromkeys(re.findall(r"(?ms)^```yaml\n(.*?)^```", TEXT), "the manual")
    found |= {wrong.text: wrong.name for wrong in WRONG if isinstance(wrong.text, str)}
    for file in sorted(TESTS.rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and "name" in node.value:
                found.setdefault(node.value, f"{file.name}:{node.lineno}")
    return found


@cache
def judged() -> tuple[tuple[str, Lint, bool], ...]:
    """Return the origin, the `lint` result and the schema's verdict for each readable pipeline file."""
    found = []
    for text, where in written().items():
        document = read_document(text, LintReport())
        if document is not None and (said := lint_pipeline(text, actions=ACTIONS)).dialect is not None:
            found.append((where, said, VALIDATOR.is_valid(plain(document.root))))
    return tuple(found)


def is_misshapen(found: Lint) -> bool:
    return any(error.code in OF_SHAPE and not any(words in error.message for words in BEYOND) for error in found.errors)


def test_pipeline_schema_is_valid_json_schema() -> None:
    Draft202012Validator.check_schema(SCHEMA)
    assert json.loads(json.dumps(SCHEMA)) == SCHEMA


def test_files_without_diagnostics_match_the_schema() -> None:
    fine = [(where, is_valid) for where, found, is_valid in judged() if not found.findings]
    assert len(fine) > 150
    assert [where for where, is_valid in fine if not is_valid] == []


def test_files_with_structural_errors_do_not_match_the_schema() -> None:
    wrong = [(where, is_valid) for where, found, is_valid in judged() if is_misshapen(found)]
    assert len(wrong) > 100
    assert [where for where, is_valid in wrong if is_valid] == []


def test_pipeline_file_may_have_a_schema_key() -> None:
    for text in ('{"$schema": "schema.json", "name": "a", "image": "b", "run": "c"}', PIPELINE):
        assert lint_pipeline(text, actions=None).findings == ()
        assert VALIDATOR.is_valid(json.loads(text))


PIPELINE = """{"$schema": "schema.json", "name": "a", "pipelineTasks": [{"name": "b", "steps": [{"image": "c"}]}]}"""
VALUES = [
    *(
        None,
        True,
        False,
        0,
        1,
        7,
        0.5,
        -1,
        "",
        " ",
        "a",
        "90s",
        "2g",
        "a b",
        "/a",
        "a:/a",
        "a=1",
        "always",
        "* * * * *",
    ),
    *([], ["a"], [1], [{}], {}, {"a": 1}, {"name": "a"}, {"image": "a"}, {"run": "a"}, {"steps": [{"run": "a"}]}),
]
KEYS = sorted({key for part in SCHEMA["$defs"].values() for key in part.get("properties", ())})


def places(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield every mapping and list in `value`, paired with each of its keys or indexes."""
    for key in list(value) if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield value, key
        yield from places(value[key])


def edited(document: Any, rng: random.Random) -> Any:
    """Return a copy with one value replaced, or one key removed, added or misspelled."""
    copy = json.loads(json.dumps(document))
    holder, key = rng.choice(list(places(copy)))
    match rng.randrange(4) if isinstance(holder, dict) else 0:
        case 0:
            holder[key] = rng.choice(VALUES)
        case 1:
            del holder[key]
        case 2:
            holder[rng.choice(KEYS)] = rng.choice(VALUES)
        case 3:
            holder[f"{key}z"] = holder.pop(key)
    return copy


@pytest.mark.parametrize(
    "task",
    [
        {"when": False, "run": "c", "retires": " "},
        {"run": "c", "services": {"db": {"image": "b", "env": {"A": "1"}, "environment": True}}},
        {"run": "c", "workdir": " "},
        {"steps": [{"run": "c"}], "script": None},
        [{"command": ["c"], "shell": "bash"}],
    ],
)
def test_lint_and_the_schema_both_report_a_key_without_effect(task: Any) -> None:
    document = {"name": "a", "image": "b", "tasks": {"a": {"run": "c"}, "b": task}}
    assert lint_pipeline(json.dumps(document), actions=None).findings
    assert not VALIDATOR.is_valid(document)


def test_an_invalid_image_that_no_task_uses_is_only_a_warning() -> None:
    document = {"name": "a", "image": {"image": "b"}, "tasks": {"a": {"image": "b", "steps": [{"run": "c"}]}}}
    findings = lint_pipeline(json.dumps(document), actions=None).findings
    assert [(one.severity, one.path) for one in findings] == [("warning", "image")]


@pytest.mark.parametrize(("own", "severity"), [({"image": "b"}, "warning"), ({}, "error")])
def test_an_image_that_is_a_number_gets_one_hint_to_quote_it(own: dict[str, str], severity: str) -> None:
    tasks = {"a": {"image": "b", "steps": [{"run": "c"}]}, "b": {"steps": [{"run": "c"}], **own}}
    findings = lint_pipeline(json.dumps({"name": "a", "image": 3.12, "tasks": tasks}), actions=None).findings
    assert [(one.severity, one.hint) for one in findings] == [(severity, "quote it: '3.12'")]


@pytest.mark.parametrize("seed", range(nightly.seeds(4, 1000)))
def test_the_schema_agrees_with_lint_after_random_edits(seed: int) -> None:
    rng = random.Random(seed)
    bases = [plain(read_document(text, LintReport()).root) for text in sound().values()]
    for _ in range(100):
        document = edited(rng.choice(bases), rng)
        text = json.dumps(document)
        found = lint_pipeline(text, actions=ACTIONS)
        is_valid = VALIDATOR.is_valid(document)
        assert is_valid or found.findings, text
        assert not (is_valid and is_misshapen(found)), (text, list(map(str, found.errors)))


def test_schema_accepts_tasks_or_uses_but_not_both() -> None:
    tasks = {"a": {"run": "x"}}
    assert VALIDATOR.is_valid({"name": "a", "tasks": tasks})
    assert VALIDATOR.is_valid({"name": "a", "uses": tasks})
    for wrong in ({"uses": tasks}, {"run": "x"}, {"tasks": {}}, {"tasks": {"a": {"rnu": "x"}}}, {"tasks": [tasks]}):
        assert not VALIDATOR.is_valid({"name": "a", "tasks": tasks} | wrong)
