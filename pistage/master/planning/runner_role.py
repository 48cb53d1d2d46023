"""What the role `runner` may submit: a registered action with values for its declared inputs, and nothing else."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from pistage.core.definition import ActionText, declared_inputs
from pistage.errors import Code, PistageError

_HINT: Final = "a runner starts registered actions with their declared inputs: pistage run NAME --with KEY=VALUE"


def needs_editor(what: str, hint: str = _HINT) -> PistageError:
    """The error for a runner who submits more than that."""
    return PistageError(Code.FORBIDDEN, f"{what} needs the role editor", hint=hint)


def hold_needs_editor() -> PistageError:
    """The error for a runner who asks that failed steps are held."""
    return needs_editor("holding a step that fails", "start it without --hold, or ask an editor")


def refuse_unless_for_runner(
    action: ActionText, parameters: Iterable[Mapping[str, Any]], start_nodes: Collection[str | None]
) -> None:
    """PistageError `forbidden` unless a runner may start runs of this action with each of these parameters."""
    if action.is_predefined:  # their inputs are commands, images and addresses
        raise needs_editor(f"the predefined action {action.name!r}")
    if any(node is not None for node in start_nodes):
        raise needs_editor("a start node")
    inputs = declared_inputs(action.text)
    declared = () if inputs is None else inputs.entries
    for given in parameters:
        for name, value in given.items():
            if name not in declared:
                known = f"its inputs: {', '.join(declared)}" if declared else "an editor can declare it under 'inputs'"
                raise needs_editor(f"{name[:100]!r} is not a declared input of {action.name!r}, so setting it", known)
            if isinstance(value, Mapping) and "from_secret" in value:
                raise needs_editor(f"naming a stored secret for {name!r}", "give the value itself")
