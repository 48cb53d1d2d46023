"""Prints the changes to a pipeline's schedules and `after` rules when it is registered again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from pistage.cli.screen import stdio, terminal

if TYPE_CHECKING:
    from pistage.api_types.triggers import TriggerChange

_KINDS = {"schedule": "the schedule", "after": "the after rule"}


def print_changes(changes: Sequence[TriggerChange] | None, verb: str = "changed") -> None:
    """Print how registering a pipeline changes its triggers, such as schedules, grouped by trigger.

    `changes` is None if the pipeline is registered for the first time. Nothing is printed in that case.
    """
    if changes is None:
        return
    if not changes:
        stdio.print_message("already up to date: nothing changed")
    for kind, name in dict.fromkeys((one["kind"], one["name"]) for one in changes):
        stdio.print_message(terminal.one_line(f"{verb} {_KINDS.get(kind, kind)} {name}:"), fg="yellow")
        for one in changes:
            if (one["kind"], one["name"]) == (kind, name):
                stdio.print_message("  " + terminal.one_line(f"{one['field']}: {one['description']}"), fg="yellow")
