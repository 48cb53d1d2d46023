"""The overall CI state of a branch, tag or pull request. It is a success only if its latest commit has passed."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from pistage.core.model import State
from pistage.value import Frozen

_WORST_FIRST: Final = (State.FAILED, State.LOST, State.RUNNING, State.QUEUED, State.CANCELLED, State.SUCCEEDED)


class HeadRun(Frozen):
    """The newest run of one pipeline file on a branch, tag or pull request."""

    id: str
    file: str
    state: State
    is_current: bool  # the run is for the ref's latest commit, or `paths` relies on it for that commit
    is_scheduled: bool = False
    is_debugged: bool = False


class HeadState(Frozen, kw_only=False):
    """The overall CI result of a branch, tag or pull request.

    `summary` describes the result for users. If `state` is None, it explains why there is no result.
    """

    state: State | None
    summary: str


def state_of_all(states: Collection[str]) -> State | None:
    """Return the worst of the run states: failures first, then unfinished runs. Return None if there are no runs."""
    return next((state for state in _WORST_FIRST if state in states), None)


def head_state_of(runs: Sequence[HeadRun], due: Mapping[str, bool], *, is_lost: bool = False) -> HeadState:
    """Compute the overall CI result of a branch, tag or pull request from the newest run of each pipeline file.

    `due` maps each pipeline file to whether the ref's latest commit should have triggered that pipeline. If an expected
    run is missing, the result is not a success.
    """
    state = state_of_all([run.state for run in runs])
    current = [run for run in runs if run.is_current]
    if state is None:
        return HeadState(None, "no runs")
    if state is not State.SUCCEEDED:
        return HeadState(state, state if any(run.state is state for run in current) else f"{state} (older commit)")
    if is_lost:
        return HeadState(None, "unknown")
    asked = {run.file for run in runs if due.get(run.file, not run.is_scheduled)} | {file for file in due if due[file]}
    if not current or not asked <= {run.file for run in current if not run.is_scheduled}:
        return HeadState(None, "not run")
    return (
        HeadState(None, "succeeded (debugged)") if any(run.is_debugged for run in current) else HeadState(state, state)
    )
