"""Diagnostics for tasks that would run at a different time than their author expects."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.source.parsing import Definition
from pistage.core.plans.plan import Task, When
from pistage.core.values.nodes import MapNode, Node, ScalarNode

#: Matches the start of a comparison, such as `.branch == …`, `not .tag in …` or `{{ .git.event != …`.
_LIKE_A_CONDITION: Final = re.compile(r"(?:not |\{\{ ?)?\.[^\W\d][\w.]*\s+(?:[=!]=|(?:not )?in\b)")


def check_indentation(definition: Definition) -> None:
    """Report a `needs` or `when` that is indented into the preceding `env` or `with`, where it has no effect."""
    names = {group.name for group in definition.groups}
    holders = [("env", group.settings.get("env")) for group in definition.groups]
    for step in (step for group in definition.groups for step in group.steps):
        holders += [("env", step.settings.get("env")), ("with", step.with_)]
    for label, holder in holders:
        for key in ("needs", "when"):
            if isinstance(holder, MapNode) and _is_own_key(key, holder.get(key), names, is_variable=label == "env"):
                if any(one.path == str(holder.keys[key].path) for one in definition.report.lint_report.findings):
                    continue  # `check_values` already reported this unreferenced name
                message = f"'{key}' is inside '{label}', where it has no effect"
                hint = f"indent it as far as '{label}'"
                definition.report.slip(holder.keys[key], "too-deep", message, hint, effect="")


def _is_own_key(key: str, value: Node | None, groups: set[str], *, is_variable: bool) -> bool:
    """Return whether a value looks meant for a task's or step's `needs` or `when`, not for a variable or parameter."""
    if not isinstance(value, ScalarNode):
        return False
    if key == "needs":
        return value.text in groups
    return _LIKE_A_CONDITION.match(value.text) is not None or (is_variable and value.text in set(When))


def check_when_has_needs(definition: Definition, tasks: Sequence[Task]) -> None:
    """Warn about tasks with `when: failure` or `when: always` but no `needs`, since they wait for no other task."""
    if len(tasks) == 1:
        return
    needed = {name for task in tasks for name in task.needs}
    when_of = {task.name: task.when for task in tasks if not task.needs}
    for group in definition.groups:
        when = when_of.get(group.name)
        waits_in_vain = when is When.FAILURE or (when is When.ALWAYS and group.name not in needed)
        if group.when is not None and waits_in_vain:
            effect = "never runs" if when is When.FAILURE else "starts immediately, in parallel with the others"
            message = f"'{group.name}' has 'when: {when}' and needs no other task, so it {effect}"
            definition.report.warn(group.when, "no-effect", message, "list the tasks to wait for in 'needs'")
