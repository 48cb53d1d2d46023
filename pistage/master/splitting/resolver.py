"""Expands the tasks with `split` into matrix jobs, and gives each job its share of the files.

The shares are stored with the jobs, so neither new timings nor a retry can change them. These tasks do not pass through
`RuntimeExpressionResolver`, because listing a commit may wait for a Git server.

These terms are used:

- A leg is a matrix job. A resolution holds the legs of one task, or the reason why the task fails.
- A unit is a file, or a directory that goes to one job as a whole.
- A partition lists the job number of each unit, counting from 1. With (1, 2, 1), job 1 gets the first and third unit.
- A share is the list of units that one job gets.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
from collections.abc import Sequence
from typing import Final

from pistage.core import codec, limits
from pistage.core.commands import Leg, Resolution, ResolveTasks
from pistage.core.definition.readers.matrix import LegValues
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.paths.filters import expression_of_list
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.splits import SPLIT_NUMBER, Share
from pistage.core.plans.variants import task_of_job
from pistage.core.reuse.files import digest_of_files
from pistage.core.splitting.partition import divide, listing_of, matching_files, units_of
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError
from pistage.master.consensus.due_work import DueWorkers
from pistage.master.consensus.replica import Replica
from pistage.master.planning.runtime_expressions import groups_read, load_due_task, resolution_of
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.slots import RepositorySlots
from pistage.master.state.queries import split_queries, task_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import replace

log = logging.getLogger(__name__)

_RUNS_AT_ONCE: Final = 8  # per repository; further runs wait while these query Git
_GIT_PATIENCE_S: Final = 600.0
_GIT_RETRY_S: Final = 15.0


class _GitUnavailableError(PistageError):
    """The commit could not be fetched, but a later try may succeed."""


class SplitResolver:
    """Creates the jobs of each task with `split` once its dependencies have finished. Run `serve` on the leader."""

    def __init__(self, replica: Replica, contents: ContentDigests) -> None:
        self._replica = replica
        self._contents = contents
        self._slots = RepositorySlots(replica, _RUNS_AT_ONCE)
        self._workers = DueWorkers(replica, self._due, self._resolve_patiently, waiting="test splitting is delayed")

    async def serve(self) -> None:
        """Resolve tasks as they become due, until cancelled."""
        await self._workers.serve()

    async def resolve_due(self) -> bool:
        """Resolve one due task of each run, and return whether there was any. Simulations use this, not `serve`."""
        return any([await self._resolve(run_id) for run_id in await self._due()])

    async def _due(self) -> list[str]:
        async with self._replica.reader.single() as snapshot:
            return await task_queries.runs_due_to_split(snapshot)

    async def _resolve_patiently(self, run_id: str) -> bool:
        """Resolve a run's next due task, and retry while its Git server is unavailable.

        No slot is held between tries. If the server is still unavailable after the deadline, the task fails.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + _GIT_PATIENCE_S
        while now() < deadline:
            try:
                return await self._resolve(run_id, may_wait=True)
            except _GitUnavailableError as problem:
                log.warning("run=%s test splitting is delayed: %s", run_id, problem.message)
            await asyncio.sleep(_GIT_RETRY_S)
        return await self._resolve(run_id)

    async def _resolve(self, run_id: str, *, may_wait: bool = False) -> bool:
        """Create the jobs of a run's next due task, or fail that task. Return False if no task is due.

        With `may_wait`, an unavailable Git server raises `_GitUnavailableError` instead of failing the task.
        """
        async with self._slots.hold(run_id):
            async with self._replica.reader.snapshot() as snapshot:
                row = await task_queries.due_to_split(snapshot, run_id)
                run = await split_queries.run(snapshot, run_id)
                if row is None or run is None:
                    return False
                dependencies_read = await asyncio.to_thread(groups_read, row["spec"])
                due = await load_due_task(snapshot, row, dependencies_read)
                plan_json, repository_id, project, pipeline_name = run
                pipeline = (repository_id, project, pipeline_name)
                repository = await repository_queries.with_id(snapshot, repository_id) if repository_id else None
            resolution = await asyncio.to_thread(resolution_of, due)
            try:
                if resolution.legs:
                    git = codec.from_json(Plan, plan_json).git
                    divider = _Divider(self._replica, _Source(self._contents, git, repository), pipeline)
                    resolution = await divider.with_shares(resolution, codec.from_json(Task, row["spec"]))
            except PistageError as problem:
                if may_wait and isinstance(problem, _GitUnavailableError):
                    raise
                resolution = replace(resolution, legs=(), failure=problem.message[: limits.REASON_CHARS_MAX])
            except Exception as bug:  # an exception would stop this leader, and then each of its successors
                log.exception("run=%s cannot divide the files of task %d", run_id, resolution.position)
                resolution = replace(
                    resolution, legs=(), failure=f"its files could not be divided: {type(bug).__name__}"
                )
        await self._replica.propose(ResolveTasks(resolutions=(resolution,)))
        return True


class _Source:
    """The files of one run's commit or working tree."""

    def __init__(self, contents: ContentDigests, git: GitFacts | None, repository: StoredRepository | None) -> None:
        if git is None or (repository is None and git.event is not GitEvent.LOCAL):
            raise PistageError(Code.NOT_FOUND, "its files cannot be divided, because the run has no repository")
        self._contents = contents
        self._git = git
        self._repository = repository
        self._paths: list[str] = []  # caches the listing of an upload or a commit

    async def files_of(self, task: Task) -> tuple[list[str], str]:
        """Return the matching files of a job's checkout, and for `reuse` a digest of the whole checkout."""
        assert task.split is not None and task.checkout is not None, "the planner has checked this"
        # A task with `reuse` checks out only the files in `reuse.paths`, so no others can be divided.
        patterns = task.reuse.paths if task.reuse else task.split.patterns
        if self._git.remote is not None:  # a working tree that was uploaded with `pistage run --remote`
            paths, digest = await self._read_upload(self._git.remote.bundle, task)
        elif self._repository is None:  # a working tree on this machine
            has_submodules = task.checkout.has_submodules
            digests = await self._contents.of_tree(self._git.directory, patterns, has_submodules=has_submodules)
            paths = list(digests)
            digest = digest_of_files(sorted(digests), digests)
        else:
            paths, digest = await self._read_commit(self._repository, task)
        checked_out = filter(expression_of_list(patterns).fullmatch, paths)
        return await asyncio.to_thread(matching_files, task.split, checked_out), digest

    async def _read_upload(self, bundle: str, task: Task) -> tuple[list[str], str]:
        self._paths = self._paths or await self._contents.paths_in_upload(bundle)
        if task.reuse is None:
            return self._paths, ""
        [selected] = await self._contents.of_upload(bundle, [task.reuse.paths])
        return self._paths, selected.digest

    async def _read_commit(self, repository: StoredRepository, task: Task) -> tuple[list[str], str]:
        contents = self._contents
        commit = self._git.commit
        try:
            self._paths = self._paths or await contents.paths_in(repository, commit)
            digest = ""
            if task.reuse:
                [digest] = await contents.of_commit(repository, commit, [task.reuse.paths])
        except PistageError as problem:
            error = _GitUnavailableError if problem.code is Code.UNAVAILABLE else PistageError
            raise error(problem.code, f"the files of the commit are unknown: {problem.message}") from None
        return self._paths, digest


class _Divider:
    """Divides the files of one task, separately for each combination of a surrounding matrix."""

    def __init__(self, replica: Replica, source: _Source, pipeline: tuple[str, ...]) -> None:
        self._replica = replica
        self._source = source
        self._pipeline = pipeline
        self._partitions: dict[str, tuple[int, ...]] = {}

    async def with_shares(self, made: Resolution, task: Task) -> Resolution:
        """Return the resolution `made` with a share in each job, skipping jobs without files. Raises PistageError."""
        # A task can have both a `matrix` and a `split`. With two Python versions and three jobs, there are six legs.
        # The files are divided once for each version, which is a "combination" of the other matrix values.
        shares: dict[str, Sequence[Share]] = {}  # by combination
        legs: list[Leg] = []
        size = 0
        for leg in made.legs:
            if leg.skip_reason is not None:
                legs.append(leg)
                continue
            job = task_of_job(task, leg.variant)
            values = loads(leg.matrix)
            number = int(str(values.pop(SPLIT_NUMBER)))  # the job's number within its combination, counting from 1
            combination = repr(values)
            if combination not in shares:
                title = f"{task.name}:{LegValues(values=values).label}" if values else task.name
                shares[combination] = await self._shares(with_runtime_values(job, leg.values), title)
            share = shares[combination][number - 1]
            filled = _with_share(leg.values, job, share)
            size += sum(len(one.encode()) for one in filled)
            if size > limits.LATE_VALUES_BYTES_MAX:
                most = limits.LATE_VALUES_BYTES_MAX // limits.MIB
                raise PistageError(Code.TOO_LARGE, f"the file names of its jobs exceed {most} MiB: use several tasks")
            reason = None if share.files else "there are fewer files than jobs"
            legs.append(replace(leg, values=filled, skip_reason=reason))
        return replace(made, legs=tuple(legs), partitions=self._partitions)

    async def _shares(self, task: Task, title: str) -> list[Share]:
        """Divide the files of one combination, and return the share of each job. `title` names the combination."""
        assert task.split is not None and task.matrix is not None, "the planner has checked this"
        files, checkout_digest = await self._source.files_of(task)
        units = await asyncio.to_thread(units_of, task.split, files)
        jobs = task.matrix.split_jobs
        key = hashlib.sha256(json.dumps([self._pipeline, title, checkout_digest, jobs, units]).encode()).hexdigest()
        async with self._replica.reader.snapshot() as snapshot:
            times_ms = await split_queries.times_ms(snapshot, self._pipeline, title)
            # A job's share is part of its reuse key, so a new partition would prevent reuse. While no file changes, the
            # stored partition is therefore kept, even if newer timings would give a better balance.
            numbers = await split_queries.partition(snapshot, key) if task.reuse and not task.reuse.is_fresh else []
        if not numbers:
            numbers = await asyncio.to_thread(divide, units, times_ms, jobs)
        if task.reuse is not None:
            self._partitions[key] = tuple(numbers)
        divided: list[list[str]] = [[] for _ in range(jobs)]
        for unit, number in zip(units, numbers, strict=True):
            divided[number - 1].append(unit)
        listing = listing_of(files)  # a digest, by which an agent detects that its workspace has other files
        # `max(numbers)` is the number of jobs that have files, which is lower than `jobs` if there are too few files.
        return [Share(files=tuple(one), listing=listing, title=title, jobs=max(numbers)) for one in divided]


def _with_share(values: Sequence[str], job: Task, share: Share) -> tuple[str, ...]:
    """Return a job's `values` with its share filled in. There is one value per runtime expression in `job.late`."""
    place = [expression.kind for expression in job.late].index(LateKind.SHARE)
    return (*values[:place], codec.to_json(Share, share), *values[place + 1 :])
