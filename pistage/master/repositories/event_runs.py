"""Plans the runs for a repository event: one per matching pipeline file, or a failed run that explains the problem.

A `HeadMove` is the update of one ref, such as a branch or a pull request. Each pipeline file can give it an *outcome*:
a `FileRun`, or a `FileSkip`, which records that the commit needs no run of that file.

A push to a branch with an open pull request updates two refs, but usually gets one run per file. The pull request gets
a run of its own only if that would have a step that the run for the push lacks.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import NamedTuple

from pistage import wire
from pistage.core import limits
from pistage.core.commands import FileRun, HeadMove
from pistage.core.definition.source.event_matching import matches_ignoring_skip_ci
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import DIRECTORY, Commit
from pistage.core.repositories.ref_updates import FileSkip
from pistage.master.planning.commits import plan_file
from pistage.master.planning.planner import Planner
from pistage.master.repositories.path_filters import PathFilter
from pistage.master.repositories.pushed_changes import ChangeFinder
from pistage.value import Mutable, field, replace


class EventRate:
    """Rate limit on repository events, such as pushes, that create runs.

    The limit is per minute. Events from forks and events for tags are each counted separately from the others.
    """

    def __init__(self) -> None:
        # The times of the events of the last minute, by (is_of_fork, is_tag).
        self._times: defaultdict[tuple[bool, bool], deque[float]] = defaultdict(deque)

    def admits(self, *, is_of_fork: bool, is_tag: bool) -> bool:
        """Return whether one more repository event, such as a push, is within the per-minute rate limit.

        If so, the event is counted.
        """
        times = self._times[is_of_fork, is_tag]
        now = time.monotonic()
        while times and times[0] <= now - 60:
            times.popleft()
        if len(times) >= limits.EVENTS_A_MINUTE_MAX:
            return False
        times.append(now)
        return True


async def with_runs(
    planner: Planner,
    project: str,
    moves: Sequence[HeadMove],
    commits: Sequence[Commit],
    skipper: PathFilter | None = None,
    *,
    finder: ChangeFinder | None = None,
) -> list[HeadMove]:
    """Plan the runs for a repository event, such as a push.

    `moves` are the event's ref updates. They are returned with the planned runs attached. The reasons why files get no
    run are recorded on the first ref update.

    `commits` has the same commit once for each way in which it can trigger a run. For a push to a branch with an open
    pull request, that is the push and then the pull request.

    `skipper` applies the `paths` filters: it skips a task, or a whole file, that has already passed with the same
    files. If it is None, they are ignored. `finder` lists the files that the event changed. Without it, `changed`
    filters cannot be decided.

    Raises PistageError `unavailable` if a later retry may succeed.
    """
    outcomes_by_ref: defaultdict[str, list[FileRun | FileSkip]] = defaultdict(list)
    files = tuple(commits[0].pipelines)  # all items are the same commit, and so have the same files
    reasons = [] if files else [f"it has no file {DIRECTORY}/*.yaml"]
    for path in files:
        of_file = [replace(commit, git=replace(commit.git, file=path)) for commit in commits]
        if finder:
            of_file = [await finder.with_changes(commit) for commit in of_file]
        result = await _plan_file_for_refs(planner, project, of_file, skipper)
        for ref, outcome in result.outcomes:
            outcomes_by_ref[ref].append(outcome)
        if reason := result.reason_for_no_run:
            reasons.append(f"{path}: {reason}")
    moved = [_with_outcomes(replace(move, files=files), outcomes_by_ref[move.ref]) for move in moves]
    return [replace(moved[0], reason="; ".join(reasons)), *moved[1:]]


def for_version_4(moves: Sequence[HeadMove]) -> list[HeadMove]:
    """Downgrade ref updates for a cluster that still uses version 4 of the Raft command format.

    Each pipeline file has one status on the commit, and that version allows only one run per status. So only the first
    run of each file is retained. `skips` is cleared too.
    """
    first_run_by_file = {}
    for move in reversed(moves):  # an earlier update overwrites a later one
        for run in move.runs:
            file = run.plan.git.file if run.plan.git else None
            first_run_by_file[file] = run.run_id
    first_run_ids = set(first_run_by_file.values())
    downgraded = []
    for move in moves:
        runs = tuple(run for run in move.runs if run.run_id in first_run_ids)
        downgraded.append(replace(move, runs=runs, skips=None))
    return downgraded


def with_failed_runs(moves: Sequence[HeadMove], refusal: str) -> list[HeadMove]:
    """Make all runs that were planned for a repository event fail at once, with the message `refusal`.

    `moves` are the event's ref updates, each with its runs. Modified copies are returned.
    """
    return [
        replace(move, runs=tuple(replace(run, plan=run.plan.refused(refusal)) for run in move.runs)) for move in moves
    ]


def with_unreadable_run(moves: Sequence[HeadMove], git: GitFacts, refusal: str) -> list[HeadMove]:
    """Create one failed run to report that the pipeline files of a commit could not be read.

    The run fails with the message `refusal`. `moves` are the ref updates that led to the commit. They are returned with
    the run attached to the first.
    """
    # "pistages" is the name of the YAML dialect of pipeline files.
    plan = Plan(name=git.repository, dialect="pistages", tasks=(), refusal=refusal[: limits.REASON_CHARS_MAX], git=git)
    moves = [replace(move, files=(git.file,)) for move in moves]
    return [replace(moves[0], runs=(FileRun(run_id=wire.new_id(), plan=plan, source=""),)), *moves[1:]]


class _FileResult(Mutable):
    """What one pipeline file gives the refs of an event."""

    outcomes: list[tuple[str, FileRun | FileSkip]] = field(default_factory=list)  # each with its ref
    reasons: list[str] = field(default_factory=list)  # why some refs get no run

    @property
    def reason_for_no_run(self) -> str:
        """Return why no ref gets a run of the file, or "" if one does."""
        has_run = any(isinstance(outcome, FileRun) for _, outcome in self.outcomes)
        return "" if has_run else ", and ".join(dict.fromkeys(self.reasons))


class _PlannedPush(NamedTuple):
    plan: Plan  # before the `paths` filters
    outcome: FileRun | FileSkip  # after them


async def _plan_file_for_refs(
    planner: Planner, project: str, commits: Sequence[Commit], path_filter: PathFilter | None
) -> _FileResult:
    """Plan one pipeline file for each ref of an event. `commits` has one item per ref, and a push comes first."""
    result = _FileResult()
    push: _PlannedPush | None = None
    for commit in commits:
        ref = commit.git.ref
        planned = await plan_file(planner, commit, project)
        if isinstance(planned, str):  # the reason why the file gets no run
            result.reasons.append(planned)
            # A `FileSkip` says that the commit needs no run. That is untrue if only `[skip ci]` prevented the run.
            needs_run = await asyncio.to_thread(matches_ignoring_skip_ci, commit)
            if not needs_run:
                result.outcomes.append((ref, FileSkip(file=commit.git.file)))
            continue

        if push is not None and _covers(push.plan, planned.plan):
            # The pull request shares the outcome of the push, so it is skipped if the push was.
            if isinstance(push.outcome, FileSkip):
                result.outcomes.append((ref, push.outcome))
            continue

        # The `paths` filters may turn the run into a skip. The run for a push also serves the event's pull requests,
        # so the filters consider the earlier results on those refs too.
        is_push = commit.git.event is GitEvent.PUSH
        served_refs = [other.git.ref for other in commits[1:]] if is_push else []
        outcome: FileRun | FileSkip = planned
        reason = ""
        if path_filter is not None:
            outcome, reason = await path_filter.apply(planned, commit, served_refs)
        result.outcomes.append((ref, outcome))
        result.reasons.append(reason)
        if is_push:
            push = _PlannedPush(planned.plan, outcome)
    return result


def _covers(plan: Plan, other: Plan) -> bool:
    """Return whether `plan` runs every step of `other`.

    A plan with a `refusal` fails at once with that message, and is covered only by another such plan.
    """
    if other.refusal:
        return bool(plan.refusal)
    return other.selected_steps <= plan.selected_steps


def _with_outcomes(move: HeadMove, outcomes: Sequence[FileRun | FileSkip]) -> HeadMove:
    """Return the ref update with its planned runs and its skipped pipeline files attached.

    An update of a merge queue branch counts as both a push and a pull request event. A file is recorded as skipped only
    if neither event runs it.
    """
    runs = tuple(outcome for outcome in outcomes if isinstance(outcome, FileRun))
    running = {run.plan.git.file for run in runs if run.plan.git is not None}
    skips = tuple(outcome for outcome in outcomes if isinstance(outcome, FileSkip) and outcome.file not in running)
    return replace(move, runs=runs, skips=skips)
