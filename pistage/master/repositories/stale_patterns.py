"""Detects stale patterns in `paths` and `reuse.paths`.

A pattern is stale if it matched files when the task last passed, but matches none in the current commit. For example,
a task has `paths: [api/**]`, and a commit moves `api` to `server`. The task would be skipped from then on, or pass
without running any tests. It therefore fails instead, with a message that names the pattern.

The check has three steps:

1. Find the "empty" patterns, which match no file in the run's commit. Only `checked_patterns` count, so not exclusions.
2. Choose a "pass" to compare with. A `LastPass` records a task's latest success, with its commit.
3. List the files of that commit. An empty pattern that matches some of them is stale.

A "failure" is the message with which a task must fail, or "" if it need not. `key` names the pipeline key that has the
patterns. The key `on.paths` belongs to the pipeline file and not to a task, so its task name is `WHOLE_FILE`.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence

from pistage.core.plans.fingerprints import WHOLE_FILE
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.reuse.files import CommitFiles, checked_patterns
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError
from pistage.master.state.queries.repositories.result_queries import LastPass
from pistage.value import replace

#: Lists the files of a commit or, given a second commit, those of the merge base of the two.
ListEarlierFiles = Callable[[str, str | None], Awaitable[bytes]]


class StalePatterns:
    """Checks the patterns of one run against `passes`. The files of each earlier commit are listed at most once."""

    def __init__(
        self, list_earlier_files: ListEarlierFiles, git: GitFacts, passes: Sequence[LastPass], *, retry_of: str = ""
    ) -> None:
        self._list_earlier_files = list_earlier_files
        self._git = git
        self._passes = passes
        self._retry_of = retry_of  # the id of the run that this run retries, or "" if it is not a retry
        # The results of `list_earlier_files`, by its arguments.
        self._earlier_files: dict[tuple[str, str | None], CommitFiles | PistageError] = {}
        # A second result of `failures`: each task's patterns that do match files. The caller stores them in the plan.
        self.selecting: dict[str, tuple[str, ...]] = {}

    async def failure(self, key: str, task: str, patterns: Sequence[str], empty: Sequence[str]) -> str:
        """Return an error message if one of a task's path patterns has stopped matching files, otherwise "".

        `patterns` are all the task's patterns, and `empty` are those that match no file in the run's commit.
        """
        empty_by_pass = passes_to_compare(self._usable_passes(key, task), task, empty)
        for last_pass, empty_now in empty_by_pass.items():
            if message := await self._compare_with(last_pass, key, task, patterns, empty_now):
                return message
        return ""

    def failure_if_unknown(self, key: str, patterns: Sequence[str], problem: PistageError) -> str:
        """Return the failure for patterns that `problem` left unchecked, or "" if none of them can be stale."""
        if not self._passes or not checked_patterns(patterns):
            return ""
        return f"{key} could not be checked for stale patterns: {_with_advice(key, problem)}"

    async def failures(
        self, files: CommitFiles | PistageError, paths: Mapping[str, Sequence[Sequence[str]]]
    ) -> dict[str, str]:
        """Check the `paths` of all tasks, and return the failure of each task that must fail. Also set `selecting`.

        `files` lists the files of the run's commit, or is the error that prevented listing them. `paths` maps each
        task to its lists of patterns. A matrix can have a list for each job, and a stale pattern in one of them fails
        the whole matrix.
        """
        first_failures: dict[str, str] = {}  # by task
        selecting: defaultdict[str, dict[str, None]] = defaultdict(dict)  # the inner dicts are ordered sets
        for task, pattern_lists in paths.items():
            key = "on.paths" if task == WHOLE_FILE else "paths"
            for patterns in pattern_lists:
                try:
                    empty = await asyncio.to_thread(_files_or_raise(files).empty_patterns, patterns)
                except PistageError as problem:
                    first_failures[task] = first_failures.get(task) or self.failure_if_unknown(key, patterns, problem)
                else:
                    selecting[task] |= dict.fromkeys(checked_patterns(patterns, without=empty))
                    first_failures[task] = first_failures.get(task) or await self.failure(key, task, patterns, empty)
        self.selecting = {task: tuple(patterns) for task, patterns in selecting.items()}
        return {task: failure for task, failure in first_failures.items() if failure}

    async def _compare_with(
        self, last_pass: LastPass, key: str, task: str, patterns: Sequence[str], empty_now: Sequence[str]
    ) -> str:
        """Return the failure for the patterns in `empty_now` that matched files in the commit of `last_pass`."""
        try:
            earlier_files = await self._files_at(last_pass)
            empty_then = await asyncio.to_thread(earlier_files.empty_patterns, patterns)
        except PistageError as problem:
            # Fall back to the list of matching patterns that was recorded with the pass.
            stale = [pattern for pattern in empty_now if pattern in last_pass.patterns]
            message = failure_for(key, task, stale, last_pass)
            return f"{message}; the commits could not be compared: {_with_advice(key, problem)}" if message else ""
        stale = [pattern for pattern in empty_now if pattern not in empty_then]
        return failure_for(key, task, stale, last_pass)

    def _usable_passes(self, key: str, task: str) -> list[LastPass]:
        """Return the passes with which `task` may be compared.

        A task that has never passed may have been renamed, so it is normally compared with the pass of another task.

        A manual run records no pass, and neither does a scheduled run for `paths`. A task that runs only in these ways
        would never get a pass of its own, and another task's pass could fail it every time. So only its own counts.
        """
        event = self._git.event
        records_no_pass = event is GitEvent.MANUAL or (event is GitEvent.SCHEDULE and key == "paths")
        if records_no_pass:
            return [one for one in self._passes if one.task == task]
        return list(self._passes)

    async def _files_at(self, last: LastPass) -> CommitFiles:
        """List the files of the commit in which a task last passed, to compare with the files of this run.

        `last` records that commit. Raises PistageError if the files cannot be listed.

        This run's commit may be older than `last.commit`, or on another branch, and so may never have had the same
        files. In that case, the merge base of the two commits is listed instead.
        """
        retries_older_run = self._retry_of != "" and self._retry_of < last.run_id  # run ids sort by creation time
        may_be_older = self._git.event is GitEvent.MANUAL or retries_older_run
        uses_merge_base = last.ref != self._git.ref or may_be_older
        wanted = (last.commit, self._git.commit if uses_merge_base else None)
        if wanted not in self._earlier_files:
            self._earlier_files[wanted] = await load_files(self._list_earlier_files(*wanted))
        return _files_or_raise(self._earlier_files[wanted])


async def load_files(listing: Awaitable[bytes]) -> CommitFiles | PistageError:
    """Await `listing`, which lists the files of a Git commit, and parse the result.

    If it fails with PistageError, return that error instead of raising it.
    """
    try:
        return CommitFiles(await listing)
    except PistageError as problem:
        return problem


def passes_to_compare(passes: Sequence[LastPass], task: str, empty: Sequence[str]) -> dict[LastPass, list[str]]:
    """For each path pattern that matches no file, choose an earlier successful run to compare with.

    The comparison shows whether the pattern used to match files. `empty` lists the patterns, and `passes` has a record
    of the latest success of each task. The result groups the patterns by the chosen record.

    The record of `task` itself is used if it exists. Otherwise the task may have been renamed, so another task's record
    is used. A record in which the pattern matched files is preferred, because the latest record may come from an
    unrelated task that ran after the files were moved.
    """
    if not passes:
        return {}
    own = [one for one in passes if one.task == task]
    candidates = own[:1] or passes
    patterns_by_pass: dict[LastPass, list[str]] = {}
    for pattern in empty:
        chosen = next((candidate for candidate in candidates if pattern in candidate.patterns), candidates[0])
        patterns_by_pass.setdefault(chosen, []).append(pattern)
    return patterns_by_pass


def with_failures(plan: Plan, failures: Mapping[str, str]) -> Plan:
    """Return a copy of the plan in which the tasks named in `failures` fail with the given messages.

    The message becomes the task's `refusal`, which fails it without running it. An existing refusal is kept. A message
    under the key `WHOLE_FILE` applies to every other task.
    """
    of_file = failures.get(WHOLE_FILE, "")
    tasks = (one if one.refusal else replace(one, refusal=failures.get(one.name, of_file)) for one in plan.tasks)
    return replace(plan, tasks=tuple(tasks))


def failure_for(key: str, task: str, stale: Sequence[str], last: LastPass) -> str:
    """Format the error message for a task whose path patterns `stale` used to match files but no longer do.

    Return "" if there are no such patterns.
    """
    if not stale:
        return ""
    names = shortened(", ".join(f"'{one}'" for one in stale), 300)
    verb = "selects" if len(stale) == 1 else "select"
    # A pass without a ref ran in a local working tree, whose files may have differed from those of its commit.
    when = f" at {last.commit[:7]}" if last.ref else ""
    whose = "the task" if last.task == task else "another task"
    return (
        f"{names} in {key} {verb} no file, but did when {whose} last passed{when}: "
        "correct the pattern if the files have moved, or remove it"
    )


def _files_or_raise(files: CommitFiles | PistageError) -> CommitFiles:
    """Return a result of `load_files`, or raise it if it is an error."""
    if isinstance(files, PistageError):
        raise files.with_traceback(None)  # the same error is raised many times, and its traceback would keep growing
    return files


def _with_advice(key: str, problem: PistageError) -> str:
    """Format the error that prevented a check of path patterns, with advice on how to repeat the check.

    For `reuse.paths`, a retry is enough. For `paths`, a new run is needed, because the result of the check is part of
    the plan, which a retry does not change.
    """
    again = "retry the run" if key == "reuse.paths" else "push again or start a new run"
    return shortened(str(problem), 300) + ("" if problem.code is Code.TOO_LARGE else f"; if this is temporary, {again}")
