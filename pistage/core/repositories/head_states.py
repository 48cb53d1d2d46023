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
    # The run is for the ref's latest commit, or it stands in for that commit because a `paths` filter saw no change.
    is_current: bool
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
    run is missing, the result is not a success. Nor is it with `is_lost`, which means that the Git server denies access
    to the repository, so the ref may have newer commits.
    """
    state = state_of_all([run.state for run in runs])
    current = [run for run in runs if run.is_current]
    if state is None:
        return HeadState(None, "no runs")
    if state is not State.SUCCEEDED:
        is_of_latest_commit = any(run.state is state for run in current)
        return HeadState(state, state if is_of_latest_commit else f"{state} (older commit)")
    if is_lost:
        return HeadState(None, "unknown")
    passed_files = {run.file for run in current if not run.is_scheduled}
    missing_files = _expected_files(runs, due) - passed_files
    if not current or missing_files:
        return HeadState(None, "not run")
    is_debugged = any(run.is_debugged for run in current)
    if is_debugged:  # a debug shell could have changed the outcome, so the success does not count
        return HeadState(None, "succeeded (debugged)")
    return HeadState(state, summary=state)


def _expected_files(runs: Sequence[HeadRun], due: Mapping[str, bool]) -> set[str]:
    """Return the pipeline files that need a run of the latest commit.

    A file that `due` does not list needs one if it has had a run that was not scheduled.
    """
    unscheduled = {run.file for run in runs if not run.is_scheduled}
    return {file for file, is_due in due.items() if is_due} | (unscheduled - due.keys())
