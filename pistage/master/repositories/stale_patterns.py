"""Detects stale patterns in `paths` and `reuse.paths`.

A pattern is stale if it matched files when the task last passed, but matches none in the current commit. This usually
means that a directory has moved. A task that discovers its tests would then pass without running any, and a task with
`paths` would be skipped from then on.

Terms:

- A "pass" (`LastPass`) records a task's latest success: its commit, and the `patterns` that matched files in it.
- `key` names the pipeline key that has the patterns: `paths`, `on.paths` or `reuse.paths`.
- A pattern is "empty" if it matches no file.
- A "failure" is the error message with which a task must fail, or "" if it need not. `StalePatterns.failure` checks one
  list of patterns, `failures` checks all tasks, and `with_failures` writes the messages into the plan.

`checked_patterns` selects the patterns that can be stale at all. It leaves out `!` exclusions, which select no files,
and a `**` that no exclusion follows, which selects every file.

`on.paths` belongs to the pipeline file and not to a task, so it uses the placeholder `WHOLE_FILE` as its task's name.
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
    """Detects path patterns that have stopped matching files, for example because a directory has moved.

    A task's pattern is stale if it matches no file in the run's commit, but matched files when the task last passed.
    `passes` records the commits in which tasks last passed. The files of each such commit are listed at most once.
    """

    def __init__(
        self, list_earlier_files: ListEarlierFiles, git: GitFacts, passes: Sequence[LastPass], *, retry_of: str = ""
    ) -> None:
        self._list_earlier_files = list_earlier_files
        self._git = git
        self._passes = passes
        self._retry_of = retry_of  # the id of the run that this run retries, or "" if it is not a retry
        # The results of `list_earlier_files`, by its arguments.
        self._earlier: dict[tuple[str, str | None], CommitFiles | PistageError] = {}
        # A second result of `failures`: each task's patterns that do match files. The caller stores them in the plan.
        self.selecting: dict[str, tuple[str, ...]] = {}

    async def failure(self, key: str, task: str, patterns: Sequence[str], empty: Sequence[str]) -> str:
        """Return an error message if one of a task's path patterns has stopped matching files, otherwise "".

        `patterns` are all the task's patterns, and `empty` are those that match no file in the run's commit. An empty
        pattern is an error if it matched files in the commit where the task last passed. If that earlier commit cannot
        be read, the list of matching patterns that was recorded at the time is used instead.
        """
        empty_by_pass = passes_to_compare(self._usable_passes(key, task), task, empty)
        for last, empty_now in empty_by_pass.items():
            try:
                earlier_files = await self._files_at(last)
                empty_then = await asyncio.to_thread(earlier_files.empty_patterns, patterns)
            except PistageError as problem:
                stale = [one for one in empty_now if one in last.patterns]
                if failure := failure_for(key, task, stale, last):
                    return f"{failure}; the commits could not be compared: {_explained(key, problem)}"
            else:
                stale = [one for one in empty_now if one not in empty_then]
                if failure := failure_for(key, task, stale, last):
                    return failure
        return ""

    def failure_if_unknown(self, key: str, patterns: Sequence[str], problem: PistageError) -> str:
        """Return the error message with which a task fails when its path patterns could not be checked.

        The check detects stale patterns, which matched files when the task last passed but match none now. `problem` is
        the error that prevented the check.

        Returns "" if no pattern can be stale anyway, for example because no task has passed before.
        """
        if not self._passes or not checked_patterns(patterns):
            return ""
        return f"{key} could not be checked for stale patterns: {_explained(key, problem)}"

    async def failures(
        self, files: CommitFiles | PistageError, paths: Mapping[str, Sequence[Sequence[str]]]
    ) -> dict[str, str]:
        """Check each task's `paths` for stale patterns, which used to match files but no longer do.

        Return an error message for each task that must fail.

        `files` lists the files of the run's commit, or is the error that prevented listing them. `paths` maps each
        task to its lists of patterns. A matrix can have a list for each job, and a stale pattern in one of them fails
        the whole matrix.
        """
        found: dict[str, str] = {}  # each task's first error, or ""
        selecting: defaultdict[str, dict[str, None]] = defaultdict(dict)  # the inner dicts are ordered sets
        for task, lists in paths.items():
            key = "on.paths" if task == WHOLE_FILE else "paths"
            for patterns in lists:
                try:
                    empty = await asyncio.to_thread(_files_or_raise(files).empty_patterns, patterns)
                except PistageError as problem:
                    found[task] = found.get(task) or self.failure_if_unknown(key, patterns, problem)
                else:
                    selecting[task] |= dict.fromkeys(checked_patterns(patterns, without=empty))
                    found[task] = found.get(task) or await self.failure(key, task, patterns, empty)
        self.selecting = {task: tuple(patterns) for task, patterns in selecting.items()}
        return {task: failure for task, failure in found.items() if failure}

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
        if wanted not in self._earlier:
            self._earlier[wanted] = await load_files(self._list_earlier_files(*wanted))
        return _files_or_raise(self._earlier[wanted])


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
    found: dict[LastPass, list[str]] = {}
    for pattern in empty:
        last = next((one for one in candidates if pattern in one.patterns), candidates[0])
        found.setdefault(last, []).append(pattern)
    return found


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


def _explained(key: str, problem: PistageError) -> str:
    """Format the error that prevented a check of path patterns, with advice on how to repeat the check.

    For `reuse.paths`, a retry is enough. For `paths`, a new run is needed, because the result of the check is part of
    the plan, which a retry does not change.
    """
    again = "retry the run" if key == "reuse.paths" else "push again or start a new run"
    return shortened(str(problem), 300) + ("" if problem.code is Code.TOO_LARGE else f"; if this is temporary, {again}")
