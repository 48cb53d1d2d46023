"""Commit statuses that are reported to the Git provider.

Each pipeline file has one status per commit. The rules are those of `docs/concepts/checks.md`:

1. A run's result gives a state and a description, and a debugged run never passes (`state_and_description`).
2. If the commit ran on several refs, the worst result counts (`verdict_of`).
3. The status is named after the pipeline file and the event (`context_of`).
4. A deployment that needs approval is ignored until it has run (`RunStatusInputs.without_gates`), and each deployment
   has a status of its own (`RunStatusInputs.of_deployments`).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import StrEnum
from pathlib import PurePosixPath
from typing import Final

from pistage.core import limits
from pistage.core.approvals import ApprovalState
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts
from pistage.core.reason_sentences import paused_text, sentence_of
from pistage.core.reports.failure_summary import failures_text
from pistage.core.repositories.approval_gates import CheckedTask, check_without_gates
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.wording import place_in
from pistage.value import Frozen, replace

_PREFIX: Final = "Pistage"
_WITHHELD: Final = "members of the project can see why"


class StatusState(StrEnum):
    """The state of a commit status. Each Git provider has its own names for these."""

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
    """A commit status to send to the Git provider. It replaces an older status with the same `commit` and `context`.

    `url` links to the run, and may be "".
    """

    commit: str
    context: str
    state: StatusState
    description: str
    url: str = ""
    ref: str = ""  # the ref of the run


class RunStatusInputs(Frozen):
    """The details of a run from which its commit status is computed."""

    number: int
    state: State
    reason: str = ""
    seconds: int | None = None  # duration excluding approval waits; None if no task has started
    waits_for_approval: bool = False
    is_debugged: bool = False
    # In release 0.3.0, a `paths` filter could skip a task that had never passed. A retry of that run skips the task
    # again. This field is True only for those retries.
    repeats_blind_skip: bool = False
    is_untrusted: bool = False
    has_private_files: bool = False  # its pipeline calls files of a private repository
    success: str = ""  # text to show for a success instead of its duration
    may_fail: bool = False  # `may_fail` of a deployment task
    failed_tests: int = 0
    failed_test_names: tuple[str, ...] = ()  # names of the first few failed tests
    warnings: int = 0  # number of warnings about the pipeline file
    failed_tasks: int = 0
    failed_task_names: tuple[str, ...] = ()
    contradictions: tuple[str, ...] = ()  # problems, such as failed tests, in the reports of tasks that succeeded
    pauses: tuple[str, ...] = ()  # the kinds of pauses that hold a deployment back

    def without_gates(self, tasks: Sequence[CheckedTask], failed_before: Collection[str]) -> RunStatusInputs:
        """Return a copy of these run details whose result ignores deployments that lack an approval.

        The commit status shows this result, so that a tested commit passes even if it is never deployed. Only
        deployments that have not run are ignored. `failed_before` names the tasks that failed in earlier runs of the
        commit, which are never ignored.
        """
        result = check_without_gates(tasks, failed_before)
        if result is None:
            return self
        state, reason = result
        has_started = any(task.has_run for task in tasks)
        # An unfinished run has no `seconds` yet. Use 0 instead, because the copy may count as finished, and None would
        # then be read as "no task has started".
        seconds = (self.seconds or 0) if has_started else None
        return replace(
            self, state=state, reason=reason, seconds=seconds, success="succeeded, not counting its deployment"
        )

    def of_deployments(self, tasks: Sequence[CheckedTask]) -> dict[str, RunStatusInputs]:
        """Return the details for the run's additional commit statuses: one for each environment that it deploys to.

        An environment is included only once its deployment is paused, or has requested approval, started or ended.
        Others get no status, since most commits are never deployed everywhere.
        """
        deployments = {}
        for task in tasks:
            if task.environment and _has_own_status(task):
                deployments[task.environment] = self.of_deployment(task)
        return deployments

    def of_deployment(self, task: CheckedTask) -> RunStatusInputs:
        """Return the details for the commit status of one deployment. A skipped deployment counts as cancelled."""
        state = State(task.state)
        if state is State.SKIPPED:
            state = State.CANCELLED
        elif state is State.PENDING and task.has_run:  # a matrix task stays pending while its jobs run
            state = State.RUNNING
        return replace(
            self,
            state=state,
            reason=task.reason,
            waits_for_approval=task.approval == ApprovalState.WAITING,
            pauses=tuple(task.pauses.split()),
            success="was deployed",
            may_fail=task.may_fail,
            failed_tests=0,
            warnings=0,
        )


class RefStatusInputs(Frozen):
    """The run that one branch, tag or pull request has for a commit.

    If several refs ran the same commit, their runs are combined into one commit status.
    """

    ref: str
    run_id: str
    run: RunStatusInputs | None  # None if the run did not pass and has been removed
    is_at_head: bool  # the ref still points to the commit
    is_covered: bool = False  # the run is from a fork, and each of its steps is also in a run of a trusted ref

    @property
    def is_abandoned(self) -> bool:
        """Return whether this branch, tag or pull request will never produce a CI result for the commit.

        That is the case if the ref has moved to another commit, and the run for the old commit was cancelled or failed
        before it started.
        """
        if self.is_at_head or self.run is None:
            return False
        has_failed_to_start = self.run.state is State.FAILED and self.run.seconds is None
        return self.run.state is State.CANCELLED or has_failed_to_start

    @property
    def state_and_description(self) -> tuple[StatusState, str]:
        if self.run is None:
            return StatusState.FAILURE, "its run has not passed, and was removed"
        return state_and_description(self.run)


def state_and_description(run: RunStatusInputs) -> tuple[StatusState, str]:
    """Return the state and description of the commit status for one run.

    A run in which a debug shell was opened never counts as passed. Its description mentions the shell first, because
    Git providers truncate descriptions.
    """
    state, description = _result_of(run) if run.state.is_terminal else _progress_of(run)
    if run.contradictions and state is StatusState.SUCCESS and _may_show_details(run):
        description += f": {run.contradictions[0]}"
    description = _with_warning_count(description, run.warnings + len(run.contradictions))
    state, description = _fail_unproven_success(run, state, description)
    if run.is_debugged:
        description = f"Debugged in a shell: {description}"
    return state, description


def verdict_of(refs: Sequence[RefStatusInputs]) -> tuple[StatusState, str, str]:
    """Combine the runs of one commit on several branches, tags or pull requests into one commit status.

    The run with the worst state determines the status. Return the state, the description and the ID of that run.

    Anyone can open a pull request from a fork with any commit. A fork's run therefore counts only if it has steps that
    no trusted run has.
    """
    counted = [one for one in refs if _affects_status(one)] or refs  # if none counts, use them all
    newest_first = sorted(counted, key=lambda one: one.run_id, reverse=True)
    worst = min(newest_first, key=_severity_rank)  # among equally bad runs, this is the newest
    state, description = worst.state_and_description
    if len(counted) > 1 and state is not StatusState.SUCCESS:
        description = f"On {ref_text(worst.ref)}: {description}"
    return state, description, worst.run_id


def context_of(git: GitFacts) -> str:
    """Return the name under which a pipeline's commit status appears at the Git provider.

    The name is derived from the pipeline's file name. Runs for pushes and for pull requests use the same name, so that
    one required check covers both.
    """
    name = f"{_PREFIX}/{PurePosixPath(git.file).stem}" if git.file else _PREFIX
    if git.event in {GitEvent.TAG, GitEvent.SCHEDULE, GitEvent.MANUAL}:
        return f"{name} ({git.event})"
    return name


def deployment_context(context: str, environment: str) -> str:
    """Return the name of the commit status for a deployment.

    It starts with "Deploy to", so that a required-check pattern such as `Pistage*` does not match it.
    """
    return f"Deploy to {environment}: {context}"


def in_scope(context: str, scope: str) -> str:
    """Add `scope` to a commit status name, so that repositories with the same URL post separate statuses.

    For example, the `context` "Pistage/ci" becomes "Pistage/SCOPE/ci". Pipeline file names contain no slash, so the
    result can never equal a status name without a scope.
    """
    if not scope:
        return context
    rest = context.removeprefix(_PREFIX).removeprefix("/").lstrip()  # without a file, the name may be "Pistage (tag)"
    return f"{_PREFIX}/{scope}/{rest}"


def source_ref_of(git: GitFacts) -> str:
    """Return the Git ref under which a run's commit status must be posted to GitLab.

    For a merge request within the repository, this is its source branch, because GitLab shows that branch's statuses on
    the merge request. Otherwise it is the run's own ref.
    """
    if git.event is not GitEvent.PULL_REQUEST or git.pull_request is None:
        return git.ref
    if git.is_of_fork or git.queue_branch:  # a fork or a merge queue
        return git.ref
    return BRANCHES + git.pull_request.branch


def rank_of(git: GitFacts) -> int:
    """Return a run's trust level for setting a commit status: higher means more trusted.

    The level is 0 for a run from a fork, 2 for a run of the default branch, and 1 for any other run.
    """
    if git.is_of_fork:
        return 0
    return 2 if git.branch and git.branch == git.default_branch else 1


def duration_text(seconds: int) -> str:
    return f"{seconds} s" if seconds < 120 else f"{round(seconds / 60)} min"


def _progress_of(run: RunStatusInputs) -> tuple[StatusState, str]:
    """Return the state and description of an unfinished run."""
    if run.waits_for_approval or run.pauses:
        description = f"#{run.number} is waiting"
        if run.waits_for_approval:
            description += " for approval"
        if run.pauses:
            description += f": the environment is {paused_text(run.pauses)}"
        return StatusState.PENDING, description
    if run.state is State.RUNNING:
        return StatusState.RUNNING, f"#{run.number} is running"
    return StatusState.PENDING, f"#{run.number} is queued"


def _result_of(run: RunStatusInputs) -> tuple[StatusState, str]:
    """Return the state and description of a finished run."""
    if run.state is State.SUCCEEDED:
        default = "had nothing to do" if run.seconds is None else f"succeeded in {duration_text(run.seconds)}"
        return StatusState.SUCCESS, f"#{run.number} {run.success or default}"
    reason = _public_reason(run)
    if run.state is State.CANCELLED:
        return StatusState.CANCELLED, f"#{run.number} was cancelled: {reason}".removesuffix(": ")
    return StatusState.FAILURE, f"#{run.number} failed: {_failures(run)}{reason}"


def _fail_unproven_success(run: RunStatusInputs, state: StatusState, description: str) -> tuple[StatusState, str]:
    """Turn a success that proves nothing about the commit into a failure. Return any other result unchanged."""
    if run.is_debugged and state is StatusState.SUCCESS:
        return StatusState.FAILURE, f"#{run.number} does not count as passed; retry the whole run"
    if run.repeats_blind_skip and state is StatusState.SUCCESS:
        return StatusState.FAILURE, f"#{run.number} skips a task without proof; push a new commit"
    return state, description


def _public_reason(run: RunStatusInputs) -> str:
    """Return the reason of a failed or cancelled run, as far as readers at the Git provider may see it.

    The real reason may name any resource of the project. An untrusted run therefore reveals at most a position in the
    contributor's own pipeline files.
    """
    sentence = sentence_of(run.reason)
    if run.has_private_files:
        return _WITHHELD
    if run.is_untrusted:
        place = place_in(sentence)
        return f"{place}: `pistage lint` checks this file" if place else _WITHHELD
    return " ".join(sentence.split())


def _failures(run: RunStatusInputs) -> str:
    """Return the part of a commit status description that counts and names the failed tests and tasks, or "".

    It goes before the failure reason, because Git providers truncate descriptions.
    """
    text = failures_text(run.failed_tests, run.failed_test_names, run.failed_tasks, run.failed_task_names)
    return f"{text}; " if text and _may_show_details(run) else ""


def _may_show_details(run: RunStatusInputs) -> bool:
    """Return whether a description may quote text from the run, such as the names of its tests.

    An external contributor must not publish text in the project's name, and private files must stay private.
    """
    return not (run.is_untrusted or run.has_private_files)


def _with_warning_count(description: str, warnings: int) -> str:
    """Insert the number of warnings before the reason, because Git providers truncate descriptions."""
    if not warnings:
        return description
    count = f"over {limits.RUN_WARNINGS_MAX}" if warnings > limits.RUN_WARNINGS_MAX else warnings
    noun = "warning" if warnings == 1 else "warnings"
    outcome, colon, reason = description.partition(": ")
    return f"{outcome} ({count} {noun}){colon}{reason}"


def _affects_status(ref: RefStatusInputs) -> bool:
    return not (ref.is_abandoned or ref.is_covered)


def _severity_rank(ref: RefStatusInputs) -> int:
    """Return a sort key that puts the worst result first."""
    state, _ = ref.state_and_description
    return _WORST_FIRST.index(state)


def _has_own_status(deployment: CheckedTask) -> bool:
    """Return whether a deployment has progressed far enough for a commit status of its own."""
    if deployment.state == State.SKIPPED:
        return False
    if deployment.approval or deployment.pauses:
        return True
    return deployment.has_begun or deployment.has_failed or deployment.state == State.SUCCEEDED
