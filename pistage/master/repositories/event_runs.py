"""Plans the runs for a repository event: one per matching pipeline file, or a failed run that explains the problem.

A `HeadMove` is the update of one ref, such as a branch or a pull request. Each pipeline file can give it an "outcome":
a `FileRun`, or a `FileSkip`, which records that the commit needs no run of that file. A "refused" plan has an error
message (`refusal`), with which its run fails at once.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence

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
from pistage.value import replace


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
            of_file = [await finder.with_changes(one) for one in of_file]
        if reason := await _plan(planner, project, of_file, skipper, outcomes_by_ref):
            reasons.append(f"{path}: {reason}")
    moved = [_with_outcomes(replace(move, files=files), outcomes_by_ref[move.ref]) for move in moves]
    return [replace(moved[0], reason="; ".join(reasons)), *moved[1:]]


def _with_outcomes(move: HeadMove, outcomes: Sequence[FileRun | FileSkip]) -> HeadMove:
    """Return the ref update with its planned runs and its skipped pipeline files attached.

    An update of a merge queue branch counts as both a push and a pull request event. A file is recorded as skipped only
    if neither event runs it.
    """
    runs = tuple(one for one in outcomes if isinstance(one, FileRun))
    running = {run.plan.git.file for run in runs if run.plan.git is not None}
    skips = tuple(one for one in outcomes if isinstance(one, FileSkip) and one.file not in running)
    return replace(move, runs=runs, skips=skips)


async def _plan(
    planner: Planner,
    project: str,
    commits: Sequence[Commit],
    skipper: PathFilter | None,
    outcomes_by_ref: Mapping[str, list[FileRun | FileSkip]],
) -> str:
    """Plan the run of one pipeline file for a repository event, such as a push.

    Returns "" if the file gets a run, otherwise the reason why not.

    An event can affect several refs, and `commits` has one item for each ref. `outcomes_by_ref` collects the results:
    either the planned run, or a record that the file was skipped.

    A pull request of a pushed branch gets no run of its own, unless that run would have more steps than the run for the
    push.
    """
    push: FileRun | None = None  # the run that was planned for the push, before the `paths` filters
    outcomes: list[FileRun | FileSkip] = []  # what the `paths` filters have made of each planned run of this file
    reasons = []
    for commit in commits:
        planned = await plan_file(planner, commit, project)
        outcomes_of_ref = outcomes_by_ref[commit.git.ref]  # appending to this list reports a result to the caller
        if isinstance(planned, str):  # the reason why the file gets no run
            reasons.append(planned)
            # A `FileSkip` says that the commit needs no run. That is untrue if only `[skip ci]` prevented the run.
            needs_run = await asyncio.to_thread(matches_ignoring_skip_ci, commit)
            if not needs_run:
                outcomes_of_ref.append(FileSkip(file=commit.git.file))
            continue

        if push is not None and _covers(push.plan, planned.plan):
            # The pull request shares the outcome of the push, so it is skipped if the push was.
            push_outcome = outcomes[0]  # the push comes first in `commits`
            if isinstance(push_outcome, FileSkip):
                outcomes_of_ref.append(push_outcome)
            continue

        served_refs: list[str] = []
        if commit.git.event is GitEvent.PUSH:
            push = planned
            served_refs = [one.git.ref for one in commits[1:]]  # its run also serves the pull requests that follow it
        # The `paths` filters may turn the run into a skip, and then give the reason. They also consider the earlier
        # results on `served_refs`.
        outcome, reason = (planned, "") if skipper is None else await skipper.apply(planned, commit, served_refs)
        outcomes.append(outcome)
        outcomes_of_ref.append(outcome)
        reasons.append(reason)
    if any(isinstance(one, FileRun) for one in outcomes):
        return ""
    return ", and ".join(dict.fromkeys(reasons))


def _covers(plan: Plan, other: Plan) -> bool:
    """Return whether `plan` runs every step of `other`. A refused plan is covered only by another refused plan."""
    if other.refusal:
        return bool(plan.refusal)
    return other.selected_steps <= plan.selected_steps


def for_version_4(moves: Sequence[HeadMove]) -> list[HeadMove]:
    """Downgrade ref updates for a cluster that still uses version 4 of the Raft command format.

    Each pipeline file has one status on the commit, and that version allows only one run per status. So only the first
    run of each file is retained. `skips` is cleared too.
    """
    first = {}
    for move in reversed(moves):  # an earlier update overwrites a later one
        for run in move.runs:
            file = run.plan.git.file if run.plan.git else None
            first[file] = run.run_id
    kept = set(first.values())
    downgraded = []
    for move in moves:
        runs = tuple(run for run in move.runs if run.run_id in kept)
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
