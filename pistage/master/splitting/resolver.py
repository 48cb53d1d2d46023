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
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.splits import SPLIT_NUMBER, Share
from pistage.core.plans.variants import task_of_job
from pistage.core.splitting.partition import divide, listing_of, units_of
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError
from pistage.master.consensus.due_work import DueWorkers
from pistage.master.consensus.replica import Replica
from pistage.master.planning.runtime_expressions import DueTask, groups_read, load_due_task, resolution_of
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.slots import RepositorySlots
from pistage.master.splitting.run_files import GitUnavailableError, SplitFileLister
from pistage.master.state.queries import split_queries, task_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

_RUNS_AT_ONCE: Final = 8  # per repository; further runs wait while these query Git
_GIT_PATIENCE_S: Final = 600.0
_GIT_RETRY_S: Final = 15.0


class _DueSplit(Frozen):
    """A task whose files are to be divided now, with what is needed of its run."""

    task: DueTask
    task_json: str
    plan_json: str
    pipeline: tuple[str, ...]  # (repository id, project, name), under which the timings of the files are stored
    repository: StoredRepository | None


class SplitResolver:
    """Creates the jobs of each task with `split` once its dependencies have finished. Run `serve` on the leader."""

    def __init__(self, replica: Replica, contents: ContentDigests) -> None:
        self._replica = replica
        self._contents = contents
        self._slots = RepositorySlots(replica, _RUNS_AT_ONCE)
        self._workers = DueWorkers(
            replica, self._due_runs, self._resolve_with_retries, waiting="test splitting is delayed"
        )

    async def serve(self) -> None:
        """Resolve tasks as they become due, until cancelled."""
        await self._workers.serve()

    async def resolve_due(self) -> bool:
        """Resolve one due task of each run, and return whether there was any. Simulations use this, not `serve`."""
        return any([await self._resolve(run_id) for run_id in await self._due_runs()])

    async def _due_runs(self) -> list[str]:
        async with self._replica.reader.single() as snapshot:
            return await task_queries.runs_due_to_split(snapshot)

    async def _resolve_with_retries(self, run_id: str) -> bool:
        """Resolve a run's next due task, and retry while its Git server is unavailable.

        No slot is held between tries. If the server is still unavailable after the deadline, the task fails.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + _GIT_PATIENCE_S
        while now() < deadline:
            try:
                return await self._resolve(run_id, will_retry=True)
            except GitUnavailableError as problem:
                log.warning("run=%s test splitting is delayed: %s", run_id, problem.message)
            await asyncio.sleep(_GIT_RETRY_S)
        return await self._resolve(run_id)

    async def _resolve(self, run_id: str, *, will_retry: bool = False) -> bool:
        """Create the jobs of a run's next due task, or fail that task. Return False if no task is due.

        With `will_retry`, an unavailable Git server raises `GitUnavailableError` instead of failing the task.
        """
        async with self._slots.hold(run_id):
            due = await self._load_due_split(run_id)
            if due is None:
                return False
            resolution = await asyncio.to_thread(resolution_of, due.task)  # its legs have no shares yet
            try:
                resolution = await self._add_shares(resolution, due)
            except PistageError as problem:
                if will_retry and isinstance(problem, GitUnavailableError):
                    raise
                resolution = _as_failure(resolution, problem.message[: limits.REASON_CHARS_MAX])
            except Exception as bug:  # an exception would stop this leader, and then each of its successors
                log.exception("run=%s cannot divide the files of task %d", run_id, resolution.position)
                resolution = _as_failure(resolution, f"its files could not be divided: {type(bug).__name__}")
        await self._replica.propose(ResolveTasks(resolutions=(resolution,)))
        return True

    async def _load_due_split(self, run_id: str) -> _DueSplit | None:
        async with self._replica.reader.snapshot() as snapshot:
            row = await task_queries.due_to_split(snapshot, run_id)
            run = await split_queries.run(snapshot, run_id)
            if row is None or run is None:
                return None
            dependencies_read = await asyncio.to_thread(groups_read, row["spec"])
            task = await load_due_task(snapshot, row, dependencies_read)
            plan_json, repository_id, project, pipeline_name = run
            repository = await repository_queries.with_id(snapshot, repository_id) if repository_id else None
        return _DueSplit(
            task=task,
            task_json=row["spec"],
            plan_json=plan_json,
            pipeline=(repository_id, project, pipeline_name),
            repository=repository,
        )

    async def _add_shares(self, resolution: Resolution, due: _DueSplit) -> Resolution:
        if not resolution.legs:
            return resolution
        git = codec.from_json(Plan, due.plan_json).git
        divider = _Divider(self._replica, SplitFileLister(self._contents, git, due.repository), due.pipeline)
        return await divider.with_shares(resolution, codec.from_json(Task, due.task_json))


class _Divider:
    """Divides the files of one task, separately for each combination of a surrounding matrix.

    A task with a matrix of two Python versions and a `split` into three jobs has six legs. Each version is one
    "combination", whose three jobs get all files between them.
    """

    def __init__(self, replica: Replica, lister: SplitFileLister, pipeline: tuple[str, ...]) -> None:
        self._replica = replica
        self._lister = lister
        self._pipeline = pipeline
        self._partitions: dict[str, tuple[int, ...]] = {}  # the partitions to store, by a digest of their inputs

    async def with_shares(self, resolution: Resolution, task: Task) -> Resolution:
        """Return `resolution` with a share in each job, skipping jobs without files. Raises PistageError."""
        shares: dict[str, Sequence[Share]] = {}  # by combination
        legs: list[Leg] = []
        size = 0
        for leg in resolution.legs:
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
        return replace(resolution, legs=tuple(legs), partitions=self._partitions)

    async def _shares(self, task: Task, title: str) -> list[Share]:
        """Divide the files of one combination, and return the share of each job. `title` names the combination."""
        assert task.split is not None and task.matrix is not None, "the planner has checked this"
        files = await self._lister.files_of(task)
        units = await asyncio.to_thread(units_of, task.split, files.paths)
        jobs = task.matrix.split_jobs
        inputs = [self._pipeline, title, files.checkout_digest, jobs, units]
        key = hashlib.sha256(json.dumps(inputs).encode()).hexdigest()
        async with self._replica.reader.snapshot() as snapshot:
            times_ms = await split_queries.times_ms(snapshot, self._pipeline, title)
            # A job's share is part of its reuse key, so a new partition would prevent reuse. While no file changes, the
            # stored partition is therefore kept, even if newer timings would give a better balance.
            may_reuse = task.reuse is not None and not task.reuse.is_fresh
            partition = await split_queries.partition(snapshot, key) if may_reuse else []
        if not partition:
            partition = await asyncio.to_thread(divide, units, times_ms, jobs)
        if task.reuse is not None:
            self._partitions[key] = tuple(partition)
        divided: list[list[str]] = [[] for _ in range(jobs)]
        for unit, number in zip(units, partition, strict=True):
            divided[number - 1].append(unit)
        listing = listing_of(files.paths)  # a digest, by which an agent detects that its workspace has other files
        # `max(partition)` is the number of jobs that have files, which is lower than `jobs` if there are too few files.
        return [Share(files=tuple(one), listing=listing, title=title, jobs=max(partition)) for one in divided]


def _as_failure(resolution: Resolution, reason: str) -> Resolution:
    return replace(resolution, legs=(), failure=reason)


def _with_share(values: Sequence[str], job: Task, share: Share) -> tuple[str, ...]:
    """Return a job's `values` with its share filled in. There is one value per runtime expression in `job.late`."""
    place = [expression.kind for expression in job.late].index(LateKind.SHARE)
    return (*values[:place], codec.to_json(Share, share), *values[place + 1 :])
