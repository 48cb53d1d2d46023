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
    task_names = {group.name for group in definition.groups}  # a group is a task as the file declares it
    for label, holder in _env_and_with_nodes(definition):
        if not isinstance(holder, MapNode):
            continue
        for key in ("needs", "when"):
            is_too_deep = _is_own_key(key, holder.get(key), task_names, is_variable=label == "env")
            if is_too_deep and not _is_already_reported(definition, holder.keys[key]):
                message = f"'{key}' is inside '{label}', where it has no effect"
                hint = f"indent it as far as '{label}'"
                definition.report.slip(holder.keys[key], "too-deep", message, hint, effect="")


def _env_and_with_nodes(definition: Definition) -> list[tuple[str, Node | None]]:
    """Return a (key, value) pair for the `env` of every task, and for the `env` and `with` of every step."""
    nodes: list[tuple[str, Node | None]] = [("env", group.settings.get("env")) for group in definition.groups]
    for group in definition.groups:
        for step in group.steps:
            nodes += [("env", step.settings.get("env")), ("with", step.with_)]
    return nodes


def _is_already_reported(definition: Definition, key: Node) -> bool:
    """Return whether there is a finding about `key`. `check_values` adds one for a name that nothing refers to."""
    return any(one.path == str(key.path) for one in definition.report.lint_report.findings)


def _is_own_key(key: str, value: Node | None, groups: set[str], *, is_variable: bool) -> bool:
    """Return whether an entry of `env` or `with` was probably meant as the `needs` or `when` of a task or step.

    Examples are `needs: build` if a task is called `build`, and `when: .branch == 'main'`. In `env`, a value such as
    `when: always` counts too.
    """
    if not isinstance(value, ScalarNode):
        return False
    if key == "needs":
        return value.text in groups
    return _LIKE_A_CONDITION.match(value.text) is not None or (is_variable and value.text in set(When))


def check_when_has_needs(definition: Definition, tasks: Sequence[Task]) -> None:
    """Report tasks with `when: failure` or `when: always` but no `needs`, since they wait for no other task."""
    if len(tasks) == 1:
        return
    needed = {name for task in tasks for name in task.needs}
    when_of = {task.name: task.when for task in tasks if not task.needs}
    for group in definition.groups:
        when = when_of.get(group.name)
        # There is no warning for `when: always` on a task that other tasks need.
        waits_in_vain = when is When.FAILURE or (when is When.ALWAYS and group.name not in needed)
        if group.when is not None and waits_in_vain:
            effect = "never runs" if when is When.FAILURE else "starts immediately, in parallel with the others"
            message = f"'{group.name}' has 'when: {when}' and needs no other task, so it {effect}"
            definition.report.slip(group.when, "no-effect", message, "list the tasks to wait for in 'needs'", effect="")
