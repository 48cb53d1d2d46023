"""Restrictions of the `runner` role: it may only start registered actions, with values for their declared inputs."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from pistage.core.definition import ActionText, declared_inputs
from pistage.errors import Code, PistageError

_HINT: Final = (
    "the runner role can only start registered actions with their declared inputs: pistage run NAME --with KEY=VALUE"
)


def needs_editor(what: str, hint: str = _HINT) -> PistageError:
    """Return the `forbidden` error for an operation that needs the `editor` role."""
    return PistageError(Code.FORBIDDEN, f"{what} needs the role editor", hint=hint)


def hold_needs_editor() -> PistageError:
    """Return the error for using `--hold`, which pauses failed steps, without the `editor` role."""
    return needs_editor("pausing a failed step", "start it without --hold, or ask an editor")


def refuse_unless_for_runner(
    action: ActionText, parameters: Iterable[Mapping[str, Any]], start_nodes: Collection[str | None]
) -> None:
    """Check that a user with only the `runner` role may start this action, and raise PistageError `forbidden` if not.

    That role cannot start predefined actions, choose a start node, set undeclared inputs, or refer to stored secrets.
    `parameters` holds one set of inputs for each run.
    """
    if action.is_predefined:  # their inputs are commands, images and URLs
        raise needs_editor(f"the predefined action {action.name!r}")
    if any(node is not None for node in start_nodes):
        raise needs_editor("a start node")
    inputs = declared_inputs(action.text)
    declared = () if inputs is None else inputs.entries
    for run_parameters in parameters:
        for name, value in run_parameters.items():
            if name not in declared:
                hint = f"its inputs: {', '.join(declared)}" if declared else "an editor can declare it under 'inputs'"
                raise needs_editor(f"{name[:100]!r} is not a declared input of {action.name!r}, so setting it", hint)
            if isinstance(value, Mapping) and "from_secret" in value:
                raise needs_editor(f"naming a stored secret for {name!r}", "give the value itself")
