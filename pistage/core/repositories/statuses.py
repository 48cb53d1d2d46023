"""The status of a commit at its forge: what the newest run of one of its files has come to."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePosixPath

from pistage.core.model import State
from pistage.core.plans.git import GitEvent, GitFacts


class StatusState(StrEnum):
    """Each forge has words of its own for these."""

    PENDING = "pending"
    RUNNING = "running"
    SUCCESS = "success"
    FAILURE = "failure"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitStatus:
    """A newer status replaces one of the same `commit` and `context`. `url` leads to the run, and may be ""."""

    commit: str
    context: str
    state: StatusState
    description: str
    url: str = ""
    ref: str = ""  # of the run


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStanding:
    """What the status of a run is made of."""

    number: int
    state: State
    reason: str = ""
    seconds: int | None = None  # from its start to its end; None if no task has started
    waits_for_approval: bool = False
    is_debugged: bool = False


def context_of(git: GitFacts) -> str:
    """The name of a file's status. Pushes and pull requests share it, so that a forge can require it of both."""
    name = f"Pistage/{PurePosixPath(git.file).stem}" if git.file else "Pistage"
    return f"{name} ({git.event})" if git.event in {GitEvent.TAG, GitEvent.SCHEDULE} else name


def rank_of(git: GitFacts) -> int:
    """Anybody can open a pull request with any commit. Its run must not hide one that had more rights."""
    if git.is_of_fork:
        return 0
    return 2 if git.branch and git.branch == git.default_branch else 1


def state_and_description(run: RunStanding) -> tuple[StatusState, str]:
    """What a status says of a run. That somebody had a shell in it comes first, since forges cut the text."""
    state, description = _standing(run)
    return state, f"Debugged in a shell: {description}" if run.is_debugged else description


def _standing(run: RunStanding) -> tuple[StatusState, str]:
    if not run.state.is_terminal:
        if run.waits_for_approval:
            return StatusState.PENDING, f"#{run.number} waits for an approval"
        is_running = run.state is State.RUNNING
        return (
            (StatusState.RUNNING, f"#{run.number} runs")
            if is_running
            else (StatusState.PENDING, f"#{run.number} waits")
        )
    if run.state is State.SUCCEEDED:
        how = "had nothing to do" if run.seconds is None else f"succeeded in {_duration(run.seconds)}"
        return StatusState.SUCCESS, f"#{run.number} {how}"
    said = " ".join(run.reason.split())
    if run.state is State.CANCELLED:
        return StatusState.CANCELLED, f"#{run.number} was cancelled: {said}".removesuffix(": ")
    return StatusState.FAILURE, f"#{run.number} failed: {said}"


def _duration(seconds: int) -> str:
    return f"{seconds} s" if seconds < 120 else f"{round(seconds / 60)} min"
