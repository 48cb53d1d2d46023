"""Tests that this version interprets pipeline files the same way as every earlier release.

They compare the plans (pipelines with their actions, parameters and defaults filled in) of the shipped pipeline files
and of `--with` parameters.
"""

import json
import re
from collections.abc import Container
from pathlib import Path
from typing import Any

import pytest

from pistage.core.values.parameters import value_of_flag
from pistage.predefined import predefined_actions
from tests.released import plans

#: Intended differences, listed in the changelog. In any template, a null is absent and a boolean is rendered as a
#: boolean.
CHANGED_VALUES = {"~", "False"}
CHANGED = {
    ("{% if .x %}yes{% endif %}", "0"): "echo ",
    **{("{{ .x | tojson }}", text): f"echo {text}" for text in ("0", "0.5", "1.20", "3", "true")},
}
#: The text of an example was corrected: its health check passed too early.
CORRECTED_EXAMPLE = ("pg_isready -U postgres", "pg_isready -h 127.0.0.1 -U postgres")

#: The former locations of the seed pipeline files.
MOVED = re.compile(r"conf/examples/seed-|tests/\w+/seeds/")

RECORDS = sorted(Path(__file__).parent.glob("plans-*.json"))
#: The first two records have no inputs. Their actions are in the third record, unchanged.
WITH_INPUTS = [record for record in RECORDS if record.stem not in ("plans-fdf35c0", "plans-513f20e")]


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_pipeline_files_are_planned_as_in_the_release(record: Path) -> None:
    """The script of a predefined action may be corrected. Its inputs must not change: see the next test."""
    released, made = _released(record, "documents"), plans.documents()
    assert [name for name in released if _today(name, released) not in made] == []
    others = {name: _without_actions(plan) for name, plan in released.items() if not name.startswith("conf/actions/")}
    now = {name: _without_actions(made[_today(name, released)]) for name in others}
    assert [name for name, plan in others.items() if not _holds(plan, now[name])] == []


@pytest.mark.parametrize("record", WITH_INPUTS, ids=lambda path: path.stem)
def test_predefined_actions_keep_their_inputs_and_defaults(record: Path) -> None:
    released, made = _released(record, "inputs"), plans.inputs()
    assert len(released) >= 27
    for action, inputs in released.items():
        for name, old in inputs.items():
            new = made[action][name]
            assert set(old.pop("enum", ())) <= set(new.pop("enum", ())), (action, name)
            assert new == old, (action, name)
        assert [name for name in made[action].keys() - inputs.keys() if made[action][name]["required"]] == []


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_parameters_are_rendered_as_in_the_release(record: Path) -> None:
    released, made = _released(record, "templates"), plans.templates(value_of_flag)
    for template, scripts in released.items():
        for text in scripts.keys() - CHANGED_VALUES:
            expected = CHANGED.get((template, text), scripts[text])
            assert (template, text, made[template][text]) == (template, text, expected)


def _today(name: str, released: Container[str]) -> str:
    """Return the current path of a file of the release whose files are `released`."""
    former = name.replace("conf/examples/", "tests/released/examples/")  # the released text of a rewritten example
    if former not in released and (plans.ROOT / former).exists():
        return former
    return MOVED.sub("tests/support/seeds/", name)


def _released(record: Path, kind: str) -> Any:
    return json.loads(record.read_text(encoding="utf-8").replace(*CORRECTED_EXAMPLE))[kind]


def _without_actions(plan: Any) -> Any:
    """Return a plan without the scripts and hashes of predefined actions, and without their defaulted parameters."""
    match plan:
        case {"action": action, "parameters": parameters} if action in predefined_actions():
            given = [one for one in parameters if one["origin"] != f"with of action {action}"]
            return {key: one for key, one in plan.items() if key != "script"} | {"parameters": given}
        case {"name": name, "sha256": _} if name in predefined_actions():
            return {key: one for key, one in plan.items() if key != "sha256"}
        case dict():
            return {key: _without_actions(one) for key, one in plan.items()}
        case list():
            return [_without_actions(one) for one in plan]
        case _:
            return plan


def _holds(old: Any, new: Any) -> bool:
    """Return whether `new` contains all of `old`.

    It may have more keys, because newer keys appear only where they have a value.
    """
    match old:
        case dict():
            return isinstance(new, dict) and all(key in new and _holds(item, new[key]) for key, item in old.items())
        case list():
            return isinstance(new, list) and len(old) == len(new) and all(map(_holds, old, new, strict=True))
        case _:
            return bool(old == new)
