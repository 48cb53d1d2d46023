"""Formats the state of steps that are paused on failure ("held"), and the commands to debug or resume them."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.screen import stdio, terminal
from pistage.core.wording import actor_name

#: Printed after the message from `absent_agent`.
AGENT_RECONNECT_NOTE: Final = "the attempt is lost unless the agent reconnects before its lease expires"
_OUTCOMES: Final = {
    "resumed": "resumed",
    "failed": "left to fail",
    "expired": "the pause expired",
    "drained": "the pause ended because the agent is draining or stopping",
    "stopped": "the pause ended with the attempt",
}


def command_lines(title: str, task: str, server_hint: str = "") -> list[str]:
    """Return the lines that suggest `debug` and `resume` for a paused task. `title` is the title of its run."""
    what = shlex.quote(terminal.one_line(f"{title}/{task}"))
    return [
        with_project(f"to debug it: pistage debug {what}{server_hint}"),
        with_project(f"to run the step again: pistage resume {what} (--fail lets it fail now)"),
    ]


def outcome_text(outcome: str, by: str | None) -> str:
    """Describe how a pause ended, such as "resumed by ada"."""
    return terminal.one_line(_OUTCOMES.get(outcome, outcome) + (f" by {actor_name(by)}" if by else ""))


def held_text(hold: Mapping[str, Any]) -> str:
    """Describe a current pause, such as "paused for 29m10s more: the command ended with exit code 1"."""
    # The time elapsed since a deadline in the future is negative.
    left_s = -(stdio.elapsed_s({"started_at": hold["until"]}) or 0.0)
    return terminal.one_line(f"paused for {stdio.duration(left_s)} more: {hold['reason']}")


def absent_agent(task: Mapping[str, Any]) -> str:
    """Return "the agent NAME is not connected" if a running task's agent is disconnected, otherwise "".

    `task` is the task's entry in the API response that `pistage why` displays.
    """
    running = task.get("running") or {}
    if running.get("is_connected", True):  # older masters omit this field
        return ""
    return terminal.one_line(f"the agent {running['agent_name'] or running['agent_id']} is not connected")


def agent_wait_text(task: Mapping[str, Any]) -> str:
    """Describe how long a task waits for its disconnected agent. `task` is as for `absent_agent`."""
    until = task["running"].get("waits_until")
    if until is None:  # a master of the previous release does not tell
        return AGENT_RECONNECT_NOTE
    left_s = max(0.0, -(stdio.elapsed_s({"started_at": until}) or 0.0))
    return f"the task waits {stdio.duration(left_s)} more for it, and then the attempt is lost"


def notes_of_step(holds: Sequence[Mapping[str, Any]], step: str) -> Iterator[str]:
    """Yield notes on how a step's earlier debugging pauses ended, such as "resumed by ada".

    Identical notes are merged and counted.
    """
    of_step = [hold for hold in holds if hold["step"] == step]
    ended = [outcome_text(hold["outcome"], hold["by"]) for hold in of_step if hold["outcome"]]
    for text in dict.fromkeys(ended):
        yield text if ended.count(text) == 1 else f"{text} {ended.count(text)} times"


def held_tasks(run: Mapping[str, Any]) -> str:
    """List the paused tasks of a run in one line, or return "" if there are none."""
    names = run.get("held")
    return terminal.one_line(f"held: {', '.join(names)}") if names else ""
