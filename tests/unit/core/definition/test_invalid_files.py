"""Tests that each invalid pipeline file is rejected with exactly the recorded diagnostics."""

import pytest

from pistage.core import limits
from pistage.core.definition import lint_pipeline
from pistage.errors import PistageError
from tests.support.cases import each
from tests.support.core.definition.documents import library, planned, refused
from tests.support.core.definition.wrong import ACTIONS, WRONG, Wrong, findings_of


@each("wrong", WRONG, lambda wrong: wrong.name)
def test_invalid_file_is_rejected_with_position_and_hint(wrong: Wrong) -> None:
    assert findings_of(wrong.text) == wrong.findings
    for finding in refused(wrong.text, ACTIONS):  # independently of the snapshot
        assert finding["code"] and finding["message"] and finding["hint"]
        assert finding["line"] >= 1 and finding["column"] >= 1


@each("wrong", WRONG, lambda wrong: wrong.name)
def test_lint_does_not_crash_on_invalid_files(wrong: Wrong) -> None:
    lint_pipeline(wrong.text, actions=library(ACTIONS))
    lint_pipeline(wrong.text, actions=None)


def test_exception_message_is_the_first_error() -> None:
    with pytest.raises(PistageError) as caught:
        planned("name: a\nimage: alpine\nrun: x\ntimeout: soon\nqueue: a/b\n")
    assert caught.value.message == (
        "line 4, column 10, timeout: timeout must be a duration up to 7d: 90s, 10m, 1h30m or a number of seconds,"
        " not the string 'soon' (and 1 more)"
    )
    assert caught.value.hint == "for example, write 10m"


def test_all_errors_of_a_file_are_reported_together() -> None:
    text = "name: a\nuses:\n  one: [{image: alpine, run: 5}]\n  two: [{image: 5, run: x}]\n  three: []\n"
    assert [finding["path"] for finding in refused(text)] == ["uses.one[0].run", "uses.two[0].image", "uses.three"]


def test_at_most_a_hundred_errors_are_reported() -> None:
    steps = "".join(f"  - {{image: alpine, run: {number}}}\n" for number in range(300))
    findings = refused(f"name: a\nuses:\n main:\n{steps}")
    assert len(findings) == limits.FINDINGS_MAX


def test_an_error_inside_an_action_names_the_action_and_its_own_line() -> None:
    (finding,) = refused("name: a\nuses:\n  main:\n    - dep: Broken\n", ACTIONS)
    assert (finding["action"], finding["line"], finding["path"]) == ("Broken", 4, "timeout")


def test_error_in_a_repeatedly_used_action_is_reported_once() -> None:
    steps = "    - dep: Broken\n" * 20
    assert len(refused(f"name: a\nuses:\n  main:\n{steps}", ACTIONS)) == 1
