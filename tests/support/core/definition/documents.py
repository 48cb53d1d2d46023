"""Pipeline files for tests, including the original examples in `seeds`, and helpers to plan them with in-memory
actions.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import pytest

from pistage.core.definition import (
    Actions,
    ActionText,
    PlanningResult,
    build_plan,
)
from pistage.core.definition.templates.values import Number
from pistage.core.plans.plan import Plan, Step, Task
from pistage.errors import Code, PistageError
from pistage.importers.diagnostics import check_import
from pistage.predefined import examples, predefined_actions
from tests.support.paths import SEEDS


def seed(name: str) -> str:
    """Return a file from `seeds`, byte for byte."""
    file = next(SEEDS.glob(f"{name}.*"))
    return file.read_bytes().decode()


SLEEP = seed("sleep")


def sound() -> dict[str, str]:
    """Return all shipped examples and seed files, by name."""
    return {one.name: one.text for one in examples()} | {
        f"seed {file.stem}": seed(file.stem) for file in sorted(SEEDS.iterdir())
    }


def seed_actions() -> dict[str, str]:
    """Return the actions that the seed examples require."""
    return {
        "Clone Repo": seed("clone-repo"),
        "Clone Pistages": seed("clone-pistages"),
        "Clone Repo, Pistages if omitted": seed("clone-repo-or-pistages"),
        "Sleep": SLEEP,
    }


def library(texts: Mapping[str, str]) -> Actions:
    """Return an action lookup function for these sources."""
    return lambda name: ActionText(name=name, text=texts[name], version=1) if name in texts else None


def planned(
    text: str | bytes,
    actions: Mapping[str, str] | None = None,
    parameters: Mapping[str, object] | None = None,
    start_node: str | None = None,
) -> PlanningResult:
    return build_plan(
        text,
        actions=library(actions or {}),
        parameters=parameters or {},
        start_node=start_node,
        check_import=check_import,
    )


def planned_as_stored(
    text: str, actions: Mapping[str, str] | None = None, parameters: Mapping[str, object] | None = None
) -> PlanningResult:
    """Assert that `text` is rejected as a new file for exactly what a stored file is forgiven, and plan it as that."""
    stored = build_plan(text, actions=library(actions or {}), parameters=parameters, is_stored=True)
    errors = [one for one in refused(text, actions, parameters) if one["severity"] == "error"]
    assert {(one["code"], one["path"]) for one in errors} == {(one.code, one.path) for one in stored.forgiven}
    return stored


def plan_of(
    text: str | bytes, actions: Mapping[str, str] | None = None, parameters: Mapping[str, object] | None = None
) -> Plan:
    return planned(text, actions, parameters).plan


def shipped_plans() -> list[Plan]:
    """Return the plans of the examples and seed files that need no parameters."""
    actions = {**predefined_actions(), **seed_actions()}
    found = []
    for text in sound().values():
        with suppress(PistageError):
            found.append(plan_of(text, actions))
    return found


def only_task(text: str, actions: Mapping[str, str] | None = None, **parameters: object) -> Task:
    (task,) = plan_of(text, actions, parameters).tasks
    return task


def only_step(text: str, actions: Mapping[str, str] | None = None, **parameters: object) -> Step:
    (step,) = only_task(text, actions, **parameters).steps()
    return step


def script_of(run: str, **parameters: object) -> str | None:
    """Return the rendered script of `run`."""
    indented = "".join(f"  {line}\n" for line in run.split("\n"))
    script = only_step(f"name: a\nimage: alpine\nrun: |-\n{indented}", None, **parameters).script
    return script


def refused(
    text: str | bytes, actions: Mapping[str, str] | None = None, parameters: Mapping[str, object] | None = None
) -> list[dict[str, object]]:
    """Assert that `text` is rejected, and return the diagnostics."""
    with pytest.raises(PistageError) as caught:
        planned(text, actions, parameters)
    assert caught.value.code is Code.INVALID
    findings = caught.value.details["findings"]
    assert isinstance(findings, list)
    return findings


def runs(task: Task) -> list[tuple[str, str, str | None]]:
    """Return the image, context and script of each step of a task, in order."""
    return [(task.context_of(step).image, step.context, step.script) for step in task.steps()]


def plain(value: object) -> object:
    match value:
        case Number():
            return value.value
        case list():
            return [plain(item) for item in value]
        case _:
            return value
