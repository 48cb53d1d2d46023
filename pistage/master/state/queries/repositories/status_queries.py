"""Queries for the commit statuses that have yet to be posted to Git providers.

A row of `commit_status` ties one ref's run to a commit and a `context`, the name of the status at the provider. It is
"open" until `is_final` is set.

A "gate" is a deployment that lacks its approval. The run's own status ignores gates, so that a tested commit can pass
without being deployed. Each deployment can get a separate status instead.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from sqlite3 import Row
from typing import Final

from pistage.core.machine.commit_statuses import CHECKED_TASKS, HAS_DEPLOYMENTS, IS_AT_HEAD
from pistage.core.model import State
from pistage.core.repositories.approval_gates import CheckedTask
from pistage.core.repositories.statuses import RefStatusInputs, RunStatusInputs
from pistage.core.wording import UNCHANGED_IN_TEXT
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import problem_queries, run_queries
from pistage.value import Frozen, field, replace

# The FROM and WHERE clauses of the two queries below. The subquery finds the commits of the repository ?1 that have an
# open status. The clauses yield all status rows of those commits, even the final ones, each joined with its run.
_OF_OPEN_COMMITS: Final = """
FROM commit_status LEFT JOIN run ON run.id = run_id
WHERE commit_status.repository_id = ?1 AND commit_id IN (
  SELECT commit_id FROM commit_status INDEXED BY commit_status_open WHERE repository_id = ?1 AND is_final = 0)
"""
# Selects those rows. The first line has the columns of `commit_status`, and whether the ref still points to the commit.
# The rest describes the run, whose columns are NULL if it was deleted:
#
# - `idle_ms`: the time in which the run only waited for approvals.
# - `debugged`: not NULL if a user had a debug shell in the run.
# - `failed_before`: a JSON list of the tasks that failed in earlier runs of the commit.
# - `has_deployments`: the run is trusted and has deployments.
# - `warnings` and `has_private_files`: read from the run's plan.
# - `repeats_blind_skip`: in release 0.3.0, the `paths` filter could skip a task that had never passed. A retry of such
#   a run skips the task again, so its success is posted as a failure. Three conditions identify it: the run is a retry,
#   its plan lacks the `fingerprints` of later releases, and a task was skipped because none of its files had changed
#   (`UNCHANGED_IN_TEXT`).
# - `is_asking`: the run waits for an approval.
_OPEN: Final = f"""
SELECT run_id, commit_id, context, ref, source_ref, rank, posted, problem, is_final, {IS_AT_HEAD} AS is_at_head,
  number, state, reason, started_at, finished_at, idle_ms, debugged, is_untrusted, failed_before,
  {HAS_DEPLOYMENTS} AS has_deployments, json_array_length({run_queries.WARNINGS}) AS warnings,
  {run_queries.HAS_PRIVATE_FILES} AS has_private_files,
  retry_of IS NOT NULL AND COALESCE(json_array_length(plan, '$.fingerprints'), 0) = 0 AND EXISTS (
    SELECT 1 FROM task WHERE task.run_id = run.id AND task.state = 'skipped' AND {UNCHANGED_IN_TEXT}
  ) AS repeats_blind_skip,
  EXISTS (SELECT 1 FROM approval WHERE approval.run_id = run.id AND approval.state = 'waiting') AS is_asking
{_OF_OPEN_COMMITS} ORDER BY run_id
"""
# Selects those runs of the same rows that are retries.
_RETRIES: Final = f"SELECT run_id {_OF_OPEN_COMMITS} AND retry_of IS NOT NULL"


class OpenStatus(Frozen):
    """A commit status that is yet to be posted to the Git provider, with the state of the run behind it.

    Each instance covers one ref. If several refs point to the same commit, their instances are combined into one
    status. Two kinds of ref do not affect that status:

    - An "abandoned" ref has moved to another commit, and its run was cancelled, or failed before it started.
    - A "covered" ref is from a fork, and trusted runs of the commit have all the steps of its run.

    `posted` has a line for each status that was last posted: the run's own, then those of its deployments. `problem` is
    the error of the last attempt to post, or "".
    """

    run_id: str
    commit: str
    context: str  # the name of the status at the Git provider
    ref: str
    posted: str
    problem: str
    run: RunStatusInputs | None  # None if the run was deleted
    finished_at: int | None
    source_ref: str = ""  # a pull request's branch, unless that is in a fork; otherwise the same as `ref`
    is_final: bool = False  # the run's final result was posted, or the masters gave up posting it
    is_at_head: bool = True  # the ref still points to the commit
    is_of_fork: bool = False
    is_covered: bool = False
    #: The deployments that get a status, by environment. A deployment gets one as soon as it is paused, requests an
    #: approval, starts or ends.
    deployments: Mapping[str, RunStatusInputs] = field(default_factory=dict)
    #: All deployments by environment. Those that are not in `deployments` get a status only if one was posted earlier.
    all_deployments: Mapping[str, RunStatusInputs] = field(default_factory=dict)

    @property
    def has_ended(self) -> bool:
        return self.run is None or self.finished_at is not None

    @property
    def standing(self) -> RefStatusInputs:
        """Return what this ref contributes to the commit's combined status."""
        return RefStatusInputs(
            ref=self.ref, run_id=self.run_id, run=self.run, is_at_head=self.is_at_head, is_covered=self.is_covered
        )


async def open_statuses(snapshot: Snapshot, repository_id: str) -> list[OpenStatus]:
    """Load a repository's commit statuses whose final result is not yet posted to the Git provider.

    One commit status combines the runs of all refs that point to the commit. The list therefore has an item for each of
    those refs, including refs whose result was already posted. The oldest run comes first.
    """
    # `repeats_blind_skip` reads the tasks of retries. The tasks of a finished run may have been compacted, and
    # `of_runs` returns a view of the state in which they can be queried again.
    retry_ids = [run_id for (run_id,) in await snapshot.rows(_RETRIES, (repository_id,))]
    snapshot = await snapshot.of_runs(retry_ids)
    found: list[OpenStatus] = []
    for row in await snapshot.rows(_OPEN, (repository_id,)):
        status = await _with_deployments(snapshot, row, _status_of(row))
        found.append(await _with_problems(snapshot, status))
    await _mark_covered_forks(snapshot, found)
    return found


async def checked_tasks(snapshot: Snapshot, run: Row, run_id: str) -> tuple[list[CheckedTask], set[str]]:
    """Load a run's tasks in order to compute the commit status that is posted to the Git provider.

    The status ignores deployments that await approval (see `check_without_gates`), so the tasks matter only if the run
    has deployments.

    Return the tasks, and the names of the tasks that failed earlier for the same commit. Both are empty if the run has
    no deployments.
    """
    if not run["has_deployments"]:
        return [], set()
    with_details = await snapshot.of_runs([run_id])
    rows = await with_details.rows(CHECKED_TASKS, (run_id,))
    return [CheckedTask(*row) for row in rows], set(json.loads(run["failed_before"]))


async def _mark_covered_forks(snapshot: Snapshot, statuses: list[OpenStatus]) -> None:
    """Set `is_covered`, in place, for each fork's run whose steps are all in trusted runs of the same commit status."""
    trusted: defaultdict[tuple[str, str], list[str]] = defaultdict(list)  # run ids by commit and context
    for one in statuses:
        if not one.is_of_fork and one.run is not None and not one.standing.is_abandoned:
            trusted[one.commit, one.context].append(one.run_id)
    for at, one in enumerate(statuses):
        if not one.is_of_fork or one.run is None:
            continue
        if others := trusted[one.commit, one.context]:
            statuses[at] = replace(one, is_covered=await _is_covered(snapshot, one.run_id, others))


async def _with_problems(snapshot: Snapshot, status: OpenStatus) -> OpenStatus:
    """Add the failed tests, the failed tasks and the contradictions of a finished run to its status.

    A contradiction is a test report that disagrees with the success of its task.
    """
    run = status.run
    if run is None or not run.state.is_terminal:
        return status
    if run.state is not State.SUCCEEDED:
        counts = await problem_queries.failure_counts(snapshot, status.run_id)
        run = replace(run, failed_tests=counts.tests, failed_test_names=counts.test_names)
        run = replace(run, failed_tasks=counts.tasks, failed_task_names=counts.task_names)
    found = await problem_queries.contradictions(snapshot, status.run_id)
    contradictions = tuple(f"{one['task']}: {one['message']}" for one in found)
    return replace(status, run=replace(run, contradictions=contradictions))


async def _with_deployments(snapshot: Snapshot, row: Row, status: OpenStatus) -> OpenStatus:
    """Give a run's deployments their own statuses, and leave those that lack approval out of the run's status."""
    tasks, failed_before = await checked_tasks(snapshot, row, status.run_id)
    if status.run is None or not tasks:
        return status
    return replace(
        status,
        run=status.run.without_gates(tasks, failed_before),
        deployments=status.run.of_deployments(tasks),
        all_deployments={task.environment: status.run.of_deployment(task) for task in tasks if task.environment},
    )


async def _is_covered(snapshot: Snapshot, run_id: str, others: list[str]) -> bool:
    """Return whether the runs `others` together have all the steps of the run `run_id`."""
    left = (await run_queries.plan_of(snapshot, run_id)).selected_steps
    for other in others:
        left = left - (await run_queries.plan_of(snapshot, other)).selected_steps
        if not left:
            break
    return not left


def _status_of(row: Row) -> OpenStatus:
    return OpenStatus(
        run_id=row["run_id"],
        commit=row["commit_id"],
        context=row["context"],
        ref=row["ref"],
        posted=row["posted"],
        problem=row["problem"],
        run=None if row["state"] is None else _run_inputs_of(row),
        finished_at=row["finished_at"],
        source_ref=row["source_ref"],
        is_final=bool(row["is_final"]),
        is_at_head=bool(row["is_at_head"]),
        is_of_fork=row["rank"] == 0,  # the rank is 0 for a fork, 2 for the default branch, and otherwise 1
    )


def _run_inputs_of(row: Row) -> RunStatusInputs:
    started_at = row["started_at"]
    finished_at = row["finished_at"]
    return RunStatusInputs(
        number=row["number"],
        state=State(row["state"]),
        reason=row["reason"],
        seconds=round((finished_at - started_at - row["idle_ms"]) / 1000) if started_at and finished_at else None,
        waits_for_approval=bool(row["is_asking"]),
        is_debugged=row["debugged"] is not None,
        repeats_blind_skip=bool(row["repeats_blind_skip"]),
        is_untrusted=bool(row["is_untrusted"]),
        has_private_files=bool(row["has_private_files"]),
        warnings=row["warnings"],
    )
