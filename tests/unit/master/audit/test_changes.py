"""Tests of the readable changes that are derived from the details of audit log entries."""

from random import Random
from typing import Any

import pytest

from pistage.core.machine.audited_settings import changes_between
from pistage.master.audit.changes import changes_in


def changes(before: dict[str, Any], after: dict[str, Any]) -> list[tuple[object, ...]]:
    return [tuple(one.values()) for one in changes_in({"user": "ada", **dict(changes_between(before, after))})]


def test_structure_shows_only_its_changed_fields() -> None:
    rule = {"branches": [], "pipeline": "Build", "state": "succeeded"}
    before = {"afters": [rule], "is_enabled": True, "runs": 0, "owner": "ada"}
    after = {"afters": [rule | {"branches": ["a", "b"]}], "is_enabled": False, "runs": None, "owner": "ada"}
    assert changes(before, after) == [
        ("afters.1.branches", None, "a,b"),
        ("is_enabled", "yes", "no"),
        ("runs", "0", None),
    ]


@pytest.mark.parametrize(
    ("name", "text"),
    [("freeze_reason", '{"a":"b"}'), ("owner", "null"), ("tags", "[1]"), ("when", "[" * 1999)],
    ids=range(4),
)
def test_text_that_looks_like_json_stays_text(name: str, text: str) -> None:
    assert changes({}, {name: text}) == [(name, None, text)]


def test_change_past_the_length_limit_is_still_listed() -> None:
    groups = [f"group-{number}" for number in range(300)]
    shown = ",".join(groups)[:1999] + "…"
    assert changes({"groups": groups}, {"groups": [*groups, "admins"]}) == [("groups", shown, shown)]


def test_no_recorded_change_is_hidden_or_unprintable() -> None:
    rng = Random(1)

    def value(depth: int = 0) -> Any:
        if depth < 3 and (kind := rng.random()) < 0.5:
            items = [value(depth + 1) for _ in range(rng.randrange(3))]
            return items if kind < 0.25 else {rng.choice(["a", "\x1b"]): one for one in items}
        return rng.choice([None, "", "a", '["a"]', "\n\u202e", True, 2])

    for _ in range(2000):
        before, after = {"setting": value()}, {"setting": value()}
        details, found = dict(changes_between(before, after)), changes(before, after)
        assert bool(found) == (len(set(details.values())) > 1), (before, after)
        assert all(text.isprintable() for one in found for text in one if isinstance(text, str))
