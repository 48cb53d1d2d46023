"""The status of a commit at its forge: the worst that one of its files has come to, on the refs that ran it."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from enum import StrEnum
from pathlib import PurePosixPath
from typing import Final

from pistage.core import limits
from pistage.core.approvals import ApprovalState
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts
from pistage.core.repositories.approval_gates import CheckedTask, check_without_gates
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.values.lines import short_line
from pistage.value import Frozen, replace

TESTS_NAMED_MAX: Final = 3
_TEST_CHARS_MAX: Final = 60
_PREFIX: Final = "Pistage"
_PLACE_IN_FILE: Final = re.compile(r"\.pistage/[^\s:]+(:[0-9]+)?")


class StatusState(StrEnum):
    """Each forge has words of its own for these."""

    PENDING = "pending"
    RUNNING = "running"
    SUCCESS = "success"
    FAILURE = "failure"
    CANCELLED = "cancelled"


_WORST_FIRST: Final = (
    StatusState.FAILURE,
    StatusState.CANCELLED,
    StatusState.RUNNING,
    StatusState.PENDING,
    StatusState.SUCCESS,
)


class CommitStatus(Frozen):
    """A newer status replaces one of the same `commit` and `context`. `url` leads to the run, and may be ""."""

    commit: str
    context: str
    state: StatusState
    description: str
    url: str = ""
    ref: str = ""  # of the run


class RunStanding(Frozen):
    """What the status of a run is made of."""

    number: int
    state: State
    reason: str = ""
    seconds: int | None = None  # from its start to its end, without waits for approvals; None if no task has started
    waits_for_approval: bool = False
    is_debugged: bool = False
    repeats_blind_skip: bool = False  # it retries a run of release 0.3.0, whose `paths` relied on no result
    is_untrusted: bool = False
    success: str = ""  # what is said of a success, in place of its duration
    may_fail: bool = False  # of a deployment
    failed_tests: int = 0
    failed_test_names: tuple[str, ...] = ()  # of the first of them
    warnings: int = 0  # about its pipeline file

    def without_gates(self, tasks: Sequence[CheckedTask], failed_before: Collection[str]) -> RunStanding:
        """That of the check of a run with deployments."""
        if (found := check_without_gates(tasks, failed_before)) is None:
            return self
        seconds = (self.seconds or 0) if any(task.has_run for task in tasks) else None  # the run may not have ended
        return replace(
            self, state=found[0], reason=found[1], seconds=seconds, success="succeeded, not counting its deployment"
        )

    def of_deployments(self, tasks: Sequence[CheckedTask]) -> dict[str, RunStanding]:
        """By environment, that of each deployment whose turn has come: most commits are never deployed everywhere."""
        return {
            task.environment: replace(
                self,
                state=State.RUNNING if task.state == State.PENDING and task.has_run else State(task.state),  # a matrix
                reason=task.reason,
                waits_for_approval=task.approval == ApprovalState.WAITING,
                success="was deployed",
                may_fail=task.may_fail,
                failed_tests=0,
                warnings=0,
            )
            for task in tasks
            if task.environment and task.state != State.SKIPPED
            if task.approval or task.has_begun or task.has_failed or task.state == State.SUCCEEDED
        }


class RefStanding(Frozen):
    """The part that one ref has in a status."""

    ref: str
    run_id: str
    run: RunStanding | None  # None: it has not passed, and was removed
    is_at_head: bool  # the ref is still at the commit
    is_covered: bool = False  # it is of a fork, and the run of a trusted ref has all of its steps

    @property
    def is_abandoned(self) -> bool:
        """Whether its ref has gone elsewhere, and its run has ended without finding out anything about the commit."""
        if self.is_at_head or self.run is None:
            return False
        return self.run.state is State.CANCELLED or (self.run.state is State.FAILED and self.run.seconds is None)

    @property
    def state_and_description(self) -> tuple[StatusState, str]:
        if self.run is None:
            return StatusState.FAILURE, "its run has not passed, and was removed"
        return state_and_description(self.run)


def verdict_of(refs: Sequence[RefStanding]) -> tuple[StatusState, str, str]:
    """State and description of a status that these refs share, and the id of the run that decides it.

    The worst state counts. But anybody can open a pull request with any commit, so a fork's run counts only if it has
    steps that no trusted run has.
    """
    counted = [one for one in refs if not (one.is_abandoned or one.is_covered)] or refs
    newest_first = sorted(counted, key=lambda one: one.run_id, reverse=True)
    worst = min(newest_first, key=lambda one: _WORST_FIRST.index(one.state_and_description[0]))
    state, description = worst.state_and_description
    is_one_of_several = len(counted) > 1 and state is not StatusState.SUCCESS
    return state, f"On {ref_text(worst.ref)}: {description}" if is_one_of_several else description, worst.run_id


def context_of(git: GitFacts) -> str:
    """The name of a file's status. Pushes and pull requests share it, so that a forge can require it of both."""
    name = f"{_PREFIX}/{PurePosixPath(git.file).stem}" if git.file else _PREFIX
    return f"{name} ({git.event})" if git.event in {GitEvent.TAG, GitEvent.SCHEDULE, GitEvent.MANUAL} else name


def deployment_context(context: str, environment: str) -> str:
    """The name of a deployment's status. It begins unlike that of any check, so `Pistage*` does not match it either."""
    return f"Deploy to {environment}: {context}"


def in_scope(context: str, scope: str) -> str:
    """The name of a status of a repository with this scope. No file has a slash in its name, so none can take it."""
    if not scope:
        return context
    return f"{_PREFIX}/{scope}/{context.removeprefix(_PREFIX).removeprefix('/').lstrip()}"


def source_ref_of(git: GitFacts) -> str:
    """The ref whose pipeline at GitLab a run belongs to. A merge request shows that of its branch."""
    is_of_branch = git.event is GitEvent.PULL_REQUEST and not (git.is_of_fork or git.queue_branch)
    return BRANCHES + git.pull_request.branch if is_of_branch and git.pull_request is not None else git.ref


def rank_of(git: GitFacts) -> int:
    """How many rights a run has: 0 for a fork, 2 for the default branch."""
    if git.is_of_fork:
        return 0
    return 2 if git.branch and git.branch == git.default_branch else 1


def state_and_description(run: RunStanding) -> tuple[StatusState, str]:
    """What a status says of a run. With a shell in it, it proves nothing; that comes first, since forges cut texts."""
    state, description = _standing(run)
    if run.warnings:  # before the reason, because Git providers truncate descriptions
        count = f"over {limits.RUN_WARNINGS_MAX}" if run.warnings > limits.RUN_WARNINGS_MAX else run.warnings
        outcome, colon, reason = description.partition(": ")
        description = f"{outcome} ({count} warning{'s' * (run.warnings != 1)}){colon}{reason}"
    if run.is_debugged and state is StatusState.SUCCESS:
        state, description = StatusState.FAILURE, f"#{run.number} does not count as passed; retry the whole run"
    elif run.repeats_blind_skip and state is StatusState.SUCCESS:
        state, description = StatusState.FAILURE, f"#{run.number} skips a task without proof; push a new commit"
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
        return StatusState.SUCCESS, f"#{run.number} {run.success or how}"
    said = _for_strangers(run.reason) if run.is_untrusted else " ".join(run.reason.split())
    if run.state is State.CANCELLED:
        return StatusState.CANCELLED, f"#{run.number} was cancelled: {said}".removesuffix(": ")
    return StatusState.FAILURE, f"#{run.number} failed: {_failed_tests(run)}{said}"


def _failed_tests(run: RunStanding) -> str:
    """These come before the reason, since forges cut texts. A stranger does not get to write in the project's name."""
    if run.is_untrusted or not run.failed_tests:
        return ""
    names = [short_line(name, _TEST_CHARS_MAX) for name in run.failed_test_names[:TESTS_NAMED_MAX]]
    named = f" ({', '.join(names)}{', …' * (run.failed_tests > len(names))})" if names else ""
    return f"{run.failed_tests:,} test{'s' * (run.failed_tests != 1)}{named}; "


def _for_strangers(reason: str) -> str:
    """A reason may name anything of the project. Strangers get no more than a place in their own files."""
    place = _PLACE_IN_FILE.match(reason)
    return "members of the project can see why" if place is None else f"{place[0]}: `pistage lint` checks this file"


def _duration(seconds: int) -> str:
    return f"{seconds} s" if seconds < 120 else f"{round(seconds / 60)} min"
