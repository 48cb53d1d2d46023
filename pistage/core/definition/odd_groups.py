"""Reports groups that would run at another time than their author thinks."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.definition.pistages import Definition, GroupSource
from pistage.core.plan import When
from pistage.core.values.nodes import MapNode, Node, ScalarNode

_LIKE_A_CONDITION: Final = re.compile(r"(?:not |\{\{ ?)?\.[^\W\d][\w.]*\s+(?:[=!]=|(?:not )?in\b)")


def check_indentation(definition: Definition) -> None:
    """Report a `needs` or `when` that has slid into the `env` or `with` above it, and so holds nothing back."""
    names = {group.name for group in definition.groups}
    holders = [("env", group.settings.get("env")) for group in definition.groups]
    for step in (step for group in definition.groups for step in group.steps):
        holders += [("env", step.settings.get("env")), ("with", step.with_)]
    for label, holder in holders:
        for key in ("needs", "when"):
            if isinstance(holder, MapNode) and _is_own_key(key, holder.get(key), names, is_variable=label == "env"):
                message = f"'{key}' stands inside of '{label}', where it holds nothing back"
                hint = f"indent it as far as '{label}'"
                definition.report.slip(holder.keys[key], "too-deep", message, hint, effect="")


def _is_own_key(key: str, value: Node | None, groups: set[str], *, is_variable: bool) -> bool:
    if not isinstance(value, ScalarNode):
        return False
    if key == "needs":
        return value.text in groups
    return _LIKE_A_CONDITION.match(value.text) is not None or (is_variable and value.text in set(When))


def check_that_it_waits(definition: Definition, group: GroupSource, when: When | None) -> None:
    """Warn of a group for a failure or for the end that needs no other: it does not wait for any."""
    if group.needs or when not in {When.FAILURE, When.ALWAYS} or len(definition.groups) == 1:
        return
    if when is When.ALWAYS and any(group.name == name.text for other in definition.groups for name in other.needs):
        return
    effect = "never runs" if when is When.FAILURE else "runs at once, beside the others"
    message = f"'{group.name}' has 'when: {when}' and needs no other group, so it {effect}"
    definition.report.warn(group.when or group.node, "no-effect", message, "name those that it waits for in 'needs'")
