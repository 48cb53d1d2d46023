"""Plans the runs of an event of a repository: one for each file that asks for it, or a failed one that says why not."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import replace

from pistage import wire
from pistage.core import limits
from pistage.core.commands import FileRun, HeadMove
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import DIRECTORY, Commit
from pistage.master.planning.commits import plan_file
from pistage.master.planning.planner import Planner


class EventRate:
    """Counts the events of a repository that made runs in the last minute; those of forks and tags each apart."""

    def __init__(self) -> None:
        self._times: defaultdict[tuple[bool, bool], deque[float]] = defaultdict(deque)

    def admits(self, *, is_of_fork: bool, is_tag: bool) -> bool:
        """Count one more, unless the limit is reached."""
        times, now = self._times[is_of_fork, is_tag], time.monotonic()
        while times and times[0] <= now - 60:
            times.popleft()
        if len(times) >= limits.EVENTS_A_MINUTE_MAX:
            return False
        times.append(now)
        return True


async def with_runs(
    planner: Planner, project: str, moves: Sequence[HeadMove], commits: Sequence[Commit]
) -> list[HeadMove]:
    """The moves of an event with their runs. PistageError `unavailable` if a later try may succeed."""
    runs: list[list[FileRun]] = [[] for _ in moves]
    reasons = [] if commits[0].pipelines else [f"it has no file {DIRECTORY}/*.yaml"]
    for path in commits[0].pipelines:
        said = []
        for made, commit in zip(runs, commits, strict=True):
            planned = await plan_file(planner, replace(commit, git=replace(commit.git, file=path)), project)
            if isinstance(planned, FileRun):
                made.append(planned)
                break
            said.append(planned)
        else:
            reasons.append(f"{path}: {', and '.join(dict.fromkeys(said))}")
    files = tuple(commits[0].pipelines)
    moved = [replace(move, runs=tuple(made), files=files) for move, made in zip(moves, runs, strict=True)]
    return [replace(moved[0], reason="; ".join(reasons)), *moved[1:]]


def refused(moves: Sequence[HeadMove], refusal: str) -> list[HeadMove]:
    """The moves with failed runs in place of theirs."""
    return [
        replace(move, runs=tuple(replace(run, plan=run.plan.refused(refusal)) for run in move.runs)) for move in moves
    ]


def unread(moves: Sequence[HeadMove], git: GitFacts, refusal: str) -> list[HeadMove]:
    """The moves of a commit whose files cannot be read, with one failed run that stands for all of these."""
    plan = Plan(name=git.repository, dialect="pistages", tasks=(), refusal=refusal[: limits.REASON_CHARS_MAX], git=git)
    moves = [replace(move, files=(git.file,)) for move in moves]
    return [replace(moves[0], runs=(FileRun(run_id=wire.new_id(), plan=plan, source=""),)), *moves[1:]]
