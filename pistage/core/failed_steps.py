"""Finds the step that failed an attempt, from the stored results of the attempt and its steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Protocol

from pistage.core.model import State
from pistage.core.plans.plan import Block, FailureClass, Step, Task


class _Row(Protocol):
    def __getitem__(self, column: str, /) -> Any: ...


def first_failed_step_of(task: Task, attempt: _Row, steps: Mapping[str, _Row]) -> Step | None:
    """Return the step to show to users as the cause of a failed attempt. `steps` has the steps' results by step id.

    This is normally the result of `failed_step_of`. After a timeout, a step that failed earlier is preferred. For
    example, a step may fail while a background step never ends, so that the task times out. The earlier failure is then
    the cause, and the timeout only a consequence.
    """
    direct_cause = failed_step_of(task, attempt, steps)
    if direct_cause is None or attempt["failure"] != FailureClass.TIMEOUT:
        return direct_cause
    with_result = [step for step in _required_steps(task.body) if step.id in steps]
    failed = [step for step in with_result if steps[step.id]["state"] == State.FAILED]
    return min([direct_cause, *failed], key=lambda step: steps[step.id]["finished_at"])


def failed_step_of(task: Task, attempt: _Row, steps: Mapping[str, _Row]) -> Step | None:
    """Return the first step that failed with the same failure class and exit code as the attempt.

    Return None if the task failed outside its steps. A step with `may_fail` counts only if the task's timeout has
    stopped it. The state machine stores this step, so the result must not change between releases.
    """
    outcome = (State.FAILED, attempt["failure"], attempt["exit_code"])
    # The suspects are the steps with the same outcome as the attempt.
    end_of_suspect = {
        step_id: row["finished_at"]
        for step_id, row in steps.items()
        if (row["state"], row["failure"], row["exit_code"]) == outcome
    }
    required_suspects = [step for step in _required_steps(task.body) if step.id in end_of_suspect]
    if required_suspects:
        return min(required_suspects, key=lambda step: end_of_suspect[step.id])
    if attempt["failure"] != FailureClass.TIMEOUT:
        return None
    # Only steps with `may_fail` have timed out. The one that ended last is the one that the task's timeout stopped.
    optional_suspects = [step for step in task.steps() if step.id in end_of_suspect]
    return max(optional_suspects, key=lambda step: end_of_suspect[step.id], default=None)


def _required_steps(block: Block) -> Iterator[Step]:
    """Yield the steps whose failure fails the task: those without `may_fail` on themselves or an enclosing block."""
    for child in block.children:
        if child.may_fail:
            continue
        if isinstance(child, Block):
            yield from _required_steps(child)
        else:
            yield child
