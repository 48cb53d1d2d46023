"""Tests of rewording stored reasons and error messages for display.

The state keeps the wording of earlier releases, and a table of templates maps it to the current wording. Text that
users wrote is never changed.
"""

import ast
from string import Formatter

import pytest

from pistage.core import wording
from pistage.core.wording import WORDINGS, displayed, displayed_error, displayed_fields, displayed_in_cli
from pistage.errors import Code, PistageError
from tests.support.paths import ROOT

_SAMPLES = {"n": "12", "name": "'a b'", "run": "My CI#3", "file": ".pistage/ci.yaml", "more": "", "reason": "other"}


def _literals(template: str) -> list[str]:
    return [literal for literal, *_ in Formatter().parse(template) if literal]


def _filled(template: str) -> str:
    names = {name for _, name, *_ in Formatter().parse(template) if name}
    return template.format_map({name: _SAMPLES.get(name.rstrip("2"), name) for name in names})


def _strings_in(source: str) -> set[str]:
    """Return the string literals of a module, including the parts of f-strings, without docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = (node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return {node.value for node in constants if isinstance(node.value, str) and node.value}


def _is_joined_from(text: str, strings: set[str]) -> bool:
    return not text or any(text.startswith(one) and _is_joined_from(text[len(one) :], strings) for one in strings)


def test_every_stored_template_occurs_in_the_source() -> None:
    """A failure means that a stored string was edited, which breaks mixed clusters, or that a row is stale."""
    files = [*(ROOT / "pistage/core").rglob("*.py"), ROOT / "pistage/master/api/runs/routes.py"]
    modules = [_strings_in(file.read_text()) for file in files if str(file) != wording.__file__]

    def occurs(stored: str, strings: set[str]) -> bool:
        return all(
            any(literal in one for one in strings) or _is_joined_from(literal, strings) for literal in _literals(stored)
        )

    assert [stored for stored, _ in WORDINGS if not any(occurs(stored, strings) for strings in modules)] == []


def test_no_rewording_template_is_shadowed_by_an_earlier_one() -> None:
    assert [displayed(_filled(stored)) for stored, _ in WORDINGS] == [
        _filled(shown or stored) for stored, shown in WORDINGS
    ]


def test_rewording_twice_changes_nothing() -> None:
    shown = [displayed(_filled(stored)) for stored, _ in WORDINGS]
    assert [displayed(one) for one in shown] == shown


def test_the_prefixes_that_released_clients_match_are_retained() -> None:
    for prefix in ("task ", "waits", "with "):
        assert all((shown or stored).startswith(prefix) for stored, shown in WORDINGS if stored.startswith(prefix))


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("task 'test': 1 of 2 legs failed: test:legs", "task 'test': 1 of 2 matrix jobs failed: test:legs"),
        ('task "it\'s": nobody approved it in time', 'task "it\'s": the approval timed out'),
        ("task 'a': its matrix has no legs", "task 'a': its matrix has no jobs"),
        ("ci.yaml: its matrix has no legs", "ci.yaml: its matrix has no jobs"),
        (
            "waits for an approval by bob (not ada); it is not known who pushed, so it takes two approvers; "
            "ada, cluster had a shell in CI#1",
            "waits for an approval by bob (not ada); it is not known who pushed, so it takes two approvers; "
            "ada, a user with the cluster token opened a debug shell in CI#1",
        ),
        (
            "its receiver has stopped: it was set up by ada, who was removed; an editor takes it over: pistage x",
            "its notification channel has stopped: it was set up by ada, who was removed; an editor can take it over: "
            "pistage x",
        ),
    ],
)
def test_nested_reasons_are_reworded(stored: str, shown: str) -> None:
    assert displayed(stored) == shown


@pytest.mark.parametrize(
    "text",
    [
        None,
        "",
        "task '1 of 2 legs failed: x': exit code 1",
        "task 'a': rejected by ada: nobody approved it in time",
        "task 'a': service db ended with exit code 1: x; somebody paused it",
        "step 1 (log): CI#2 took its place in the concurrency group 'g'",
        "somebody paused it by mistake",
        "no secret 'forge'",
    ],
)
def test_text_of_users_is_unchanged(text: str | None) -> None:
    assert displayed(text) == text


@pytest.mark.parametrize("part", ["task 'a': ", "a, ", "#1", "'", "a.yaml", "1"])
def test_long_repetitive_text_needs_no_recursion_or_backtracking(part: str) -> None:
    assert displayed(part * 20_000) == part * 20_000


@pytest.mark.parametrize(
    ("state", "shown"), [("failed", "failed"), ("skipped", "was skipped"), ("cancelled", "was cancelled")]
)
def test_unmet_need_is_reworded_only_in_the_cli(state: str, shown: str) -> None:
    stored = f"needs 'a', which ended {state}"
    assert (displayed(stored), displayed_in_cli(stored)) == (stored, f"needs 'a', which {shown}")


def test_only_the_named_fields_are_reworded() -> None:
    stored, shown = "somebody paused it", "paused by a user"
    fields = {"reason": stored, "notes": [stored], "message": stored}
    expected = {"reason": shown, "notes": [shown], "message": stored}
    assert displayed_fields(fields, "reason", "notes", "absent") == expected


def test_rewording_an_error_leaves_the_original_unchanged() -> None:
    error = PistageError(Code.NOT_FOUND, "no forge 'hub'", hint="see pistage forge ls")
    shown = displayed_error(error)
    assert (shown.code, shown.message, shown.hint) == (error.code, "no Git provider 'hub'", error.hint)
    assert error.message == "no forge 'hub'"
